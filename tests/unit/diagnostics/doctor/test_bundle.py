import tarfile
from pathlib import Path

import pytest

from spegel_gossip.diagnostics.doctor.bundle import (
    MAX_FILES,
    BundleError,
    collect_host_files,
    redact,
    write_bundle,
)

KEPT = 'server = "https://registry.example.com"\nsize = 3\nlevel = "warn"'


@pytest.mark.parametrize(
    "text",
    [
        'password = "hunter2x"',
        "  password='hunter2x'",
        '"identitytoken": "hunter2x",',
        'Authorization = ["Basic hunter2x", "x"]',
        "authorization: Bearer hunter2x",
        "the registry said Bearer hunter2x",
        'proxy = "http://me:hunter2x@proxy:3128"',
        "X-Api-Key = 'hunter2x'",
        'auth = "hunter2x"',
        "https://blobs.example.com/a?X-Amz-Date=1&X-Amz-Signature=hunter2x",
        "-----BEGIN EC PRIVATE KEY-----\nhunter2x\n-----END EC PRIVATE KEY-----",
    ],
)
def test_secrets_are_redacted_in_any_format(text: str) -> None:
    shown = redact(f"{KEPT}\n{text}\n{KEPT}")

    assert "hunter2x" not in shown
    assert shown.startswith(KEPT)
    assert shown.endswith(KEPT)


def test_a_bundle_is_private_and_overwrites_no_file(tmp_path: Path) -> None:
    path = tmp_path / "report.tar.gz"
    write_bundle(path, {"log.txt": "a line", "files/etc/x.toml": 'token = "hunter2x"'})

    assert path.stat().st_mode & 0o777 == 0o600
    with tarfile.open(path) as archive:
        assert archive.getnames() == ["spegel-gossip/log.txt", "spegel-gossip/files/etc/x.toml"]
        secret = archive.extractfile("spegel-gossip/files/etc/x.toml")
        assert secret is not None
        assert b"hunter2x" not in secret.read()
    with pytest.raises(BundleError, match="exists"):
        write_bundle(path, {})


def test_containerds_configuration_is_found_where_a_pod_sees_it(tmp_path: Path) -> None:
    seen = tmp_path / "host" / "etc" / "containerd"
    seen.mkdir(parents=True)
    (seen / "config.toml").write_text("version = 3")
    elsewhere = tmp_path / "host" / "snap" / "args" / "containerd.toml"
    elsewhere.parent.mkdir(parents=True)
    elsewhere.write_text("version = 2")
    hosts = tmp_path / "certs.d" / "_default" / "hosts.toml"
    hosts.parent.mkdir(parents=True)
    hosts.write_text("# ours")

    found = dict(
        collect_host_files(
            [tmp_path / "certs.d", Path("/snap/args/certs.d")], roots=(tmp_path, tmp_path / "host")
        )
    )

    found.pop("journal.txt", None)
    assert found == {
        f"files{seen}/config.toml": "version = 3",
        f"files{elsewhere}": "version = 2",
        f"files{hosts}": "# ours",
    }


def test_old_logs_leave_room_for_the_hosts_files(tmp_path: Path) -> None:
    logs = tmp_path / "var" / "log" / "pods" / "x_spegel-gossip-1_y" / "node"
    logs.mkdir(parents=True)
    for number in range(MAX_FILES):
        (logs / f"{number}.log").touch()
    hosts = tmp_path / "certs.d" / "_default" / "hosts.toml"
    hosts.parent.mkdir(parents=True)
    hosts.touch()

    found = dict(collect_host_files([tmp_path / "certs.d"], roots=[tmp_path]))

    assert f"files{hosts}" in found
