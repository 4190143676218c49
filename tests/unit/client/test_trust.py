import os
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from lab.rights import needs_root
from spegel_gossip.client.trust import checked_tls_context, folders_of
from spegel_gossip.errors import ConfigError

COMPANY = "An authority of a company"


def authority() -> bytes:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, COMPANY)])
    now = datetime.now(UTC).replace(tzinfo=None)
    return (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), now)
        .not_valid_after(now + timedelta(days=1))
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
        .public_bytes(Encoding.PEM)
    )


@pytest.mark.parametrize(
    "save",
    [
        lambda pem: pem,
        lambda pem: b"\xef\xbb\xbf" + pem,
        lambda pem: pem.replace(b"\n", b"\r\n"),
        lambda pem: "# Főtanúsítvány\n".encode("iso8859-2") + pem + pem,
    ],
)
def test_a_pem_file_may_have_comments_a_mark_or_windows_line_endings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, save: Callable[[bytes], bytes]
) -> None:
    file = tmp_path / "company ca.crt"
    file.write_bytes(save(authority()))
    monkeypatch.setenv("SSL_CERT_FILE", str(file))

    assert COMPANY in str(checked_tls_context().get_ca_certs())


@pytest.mark.parametrize("content", [None, b"", b"-----BEGIN CERTIFICATE-----\n", b"<html></html>"])
def test_a_file_without_certificates_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, content: bytes | None
) -> None:
    file = tmp_path / "ca.crt"
    if content is not None:
        file.write_bytes(content)
    monkeypatch.setenv("SSL_CERT_FILE", str(file))

    with pytest.raises(ConfigError, match=r"SSL_CERT_FILE: .*ca\.crt"):
        checked_tls_context()


def test_per_registry_cas_are_read_from_docker_and_podman_directories(tmp_path: Path) -> None:
    folder = tmp_path / "certs.d" / "registry.example:5000"
    folder.mkdir(parents=True)
    (folder / "ca.crt").write_bytes(authority())
    parents = [str(tmp_path / "certs.d"), str(tmp_path / "missing")]

    assert folders_of("registry.example:5000", parents) == (folder,)
    assert COMPANY in str(checked_tls_context([folder]).get_ca_certs())
    for other in ("registry.example", "..", "", "../certs.d"):
        assert folders_of(other, parents) == ()


def test_a_certificate_without_its_key_is_reported(tmp_path: Path) -> None:
    (tmp_path / "client.cert").write_bytes(authority())

    with pytest.raises(ConfigError, match=r"client\.cert with the key client\.key"):
        checked_tls_context([tmp_path])


@needs_root
def test_an_inaccessible_docker_certs_directory_is_skipped(tmp_path: Path) -> None:
    (tmp_path / "certs.d" / "ghcr.io").mkdir(parents=True)
    tmp_path.chmod(0o700)
    os.seteuid(65_534)
    try:
        assert folders_of("ghcr.io", [str(tmp_path / "certs.d")]) == ()
    finally:
        os.seteuid(0)


def test_the_systems_bundle_is_trusted_wherever_pythons_openssl_looks(tmp_path, monkeypatch):
    (tmp_path / "bundle.crt").write_bytes(authority())
    monkeypatch.delenv("SSL_CERT_FILE", raising=False)
    bundles = (tmp_path / "missing.crt", tmp_path / "bundle.crt")
    monkeypatch.setattr("spegel_gossip.net.certificates.CA_BUNDLES", bundles)

    subjects = [one["subject"] for one in checked_tls_context().get_ca_certs()]

    assert ((("commonName", COMPANY),),) in subjects
