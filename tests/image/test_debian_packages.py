"""The build's downloads from a Debian mirror on loopback, mostly on a host without apt."""

import hashlib
import lzma
import ssl
import threading
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler

import pytest

from imagebuild import MACHINES, BuildError, archives, lock, system
from integration.net.wire.certificates import Authority
from lab.ports import free_port


def publish(root, suite, version):
    """Make this the suite's only version of libssl3, and return its file, which holds the version."""
    suffix = archives.SUITES[suite]
    path = f"pool/{'updates/' if suffix else ''}main/libssl3_{version}.deb"
    digest = hashlib.sha256(version.encode()).hexdigest()
    index = (
        f"Package: libssl3\nVersion: {version}\nFilename: {path}\nSHA256: {digest}\n\nPackage: libssl3-x\n"
    )
    files = {
        f"dists/{suite}/main/binary-arm64/Packages.xz": lzma.compress(index.encode()),
        path: version.encode(),
    }
    for name, content in files.items():
        file = root / f"debian{suffix}" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)
    return file


@pytest.fixture
def archive(tmp_path, monkeypatch):
    for suite, version in zip(archives.SUITES, ("3.9-1", "3.10-1~deb12u1", "3.10-1"), strict=True):
        publish(tmp_path, suite, version)
    with HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        monkeypatch.setenv("DEBIAN_MIRROR", f"http://127.0.0.1:{server.server_port}/debian/")
        monkeypatch.setenv("PATH", "")
        yield archives.open_archive("arm64", tmp_path)
        server.shutdown()


@pytest.fixture
def locked(archive, tmp_path):
    lock.write_lock(lock.newest(archive, ["libssl3"]), tmp_path / "lock")
    return lock.read_lock("arm64", tmp_path / "lock")


def test_the_locked_version_is_used_although_there_is_a_newer_one(archive, locked, tmp_path):
    publish(tmp_path, "bookworm", "3.11-1")

    assert lock.download(archive, locked) == {"libssl3": b"3.10-1"}


def test_a_changed_file_is_refused(archive, locked, tmp_path):
    publish(tmp_path, "bookworm-security", "3.10-1").write_text("changed")

    with pytest.raises(BuildError, match="does not match its hash"):
        lock.download(archive, locked)


def test_a_removed_package_gives_way_only_to_a_signed_successor(archive, locked, tmp_path):
    publish(tmp_path, "bookworm-security", "3.10-1").unlink()
    publish(tmp_path, "bookworm-security", "3.11-1")

    with pytest.raises(BuildError, match="scripts/make locks debian"):
        lock.download(archive, locked)
    archive.checks_signatures = True
    assert lock.download(archive, locked) == {"libssl3": b"3.11-1"}


def test_a_mirror_that_lacks_the_architecture_is_explained(archive):
    archive.architecture = "amd64"

    with pytest.raises(BuildError, match=r"no package index.*DEBIAN_MIRROR"):
        lock.newest(archive, ["libssl3"])


def test_a_refused_connection_is_reported_in_the_words_of_apt(tmp_path):
    with pytest.raises(BuildError, match=r"(?s)apt-get update.*Connection refused.*DEBIAN_MIRROR"):
        archives.AptArchive(f"http://127.0.0.1:{free_port()}/debian", "arm64", tmp_path)


def test_an_untrusted_certificate_is_reported_in_the_words_of_apt(tmp_path):
    files = Authority(tmp_path).issue("mirror", "127.0.0.1")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(files.certificate, files.key)
    with HTTPServer(("127.0.0.1", 0), SimpleHTTPRequestHandler) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            with pytest.raises(BuildError, match=r"(?si)apt-get update.*certificate.*DEBIAN_MIRROR"):
                archives.AptArchive(f"https://127.0.0.1:{server.server_port}/debian", "arm64", tmp_path)
        finally:
            server.shutdown()


@pytest.mark.parametrize("architecture", MACHINES)
def test_every_package_is_locked(architecture):
    assert {package.name for package in lock.read_lock(architecture)} == set(system.DEBIAN_PACKAGES)
