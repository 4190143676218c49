"""Files that root without capabilities cannot edit, as on kind. Each remedy is carried out."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount files and give them away")

THEIRS = '[host."http://kind-registry:5000"]\n'
WRITE = """
import sys
from dataclasses import replace
from spegel_gossip.errors import ConfigError
from spegel_gossip.pullpath.hosts.files import Address, ConfigPath, HostsConfig, write_hosts
directory = ConfigPath.parse(sys.argv[1])
config = HostsConfig(hosts_dir=directory, mirror=Address("127.0.0.1", 1), is_forwarded=True)
config = replace(config, certificate="PEM\\n-----BEGIN PRIVATE KEY-----\\n")
try:
    print(*(entry.obstacle or "" for entry in write_hosts(config)[1]))
except ConfigError as exc:
    print(exc)
"""


@pytest.fixture
def file(tmp_path):
    file = tmp_path / "localhost:5001" / "hosts.toml"
    file.parent.mkdir()
    file.write_text(THEIRS)
    file.chmod(0o644)
    os.chown(file, 1000, 1000)
    return file


def write(file, *capabilities, is_mounted=False):
    """Add the mirror with the rights of the chart's pod, and return the complaint."""
    argv = ["setpriv", "--inh-caps=-all", ",+".join(["--bounding-set=-all", *capabilities])]
    if is_mounted:
        argv = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" "$0" && exec "$@"', file, *argv]
    return subprocess.check_output([*argv, sys.executable, "-c", WRITE, file.parents[1]], text=True).strip()


@pytest.mark.parametrize(("mode", "folder_owner"), [(0o644, 0), (0o600, 0), (0o644, 1000)])
def test_another_owner_is_named_and_chown_helps(file, mode, folder_owner):
    file.chmod(mode)
    os.chown(file.parent, folder_owner, -1)

    complaint = write(file)

    assert f"{file.parent if folder_owner else file} belongs to uid 1000" in complaint
    assert "run as root" not in complaint
    assert file.read_text() == THEIRS
    for path in (file, file.parent):
        os.chown(path, 0, -1)
    assert write(file) == ""
    assert "127.0.0.1" in file.read_text()


@pytest.mark.parametrize("capabilities", [["dac_override"], ["dac_override", "chown"]])
def test_with_the_capability_the_file_is_edited_and_keeps_its_owner(file, capabilities):
    os.chown(file.parent, 1000, 1000)

    assert write(file, *capabilities) == ""

    assert "127.0.0.1" in file.read_text()
    # Without CHOWN, the file is rewritten in place, where a reader that has it open would see the key.
    has_key = "chown" in capabilities
    assert ("PRIVATE KEY" in file.read_text()) is has_key
    mode = 0o600 if has_key else 0o644
    assert (file.stat().st_uid, file.stat().st_gid, file.stat().st_mode & 0o777) == (1000, 1000, mode)


def test_a_read_only_folder_of_root_needs_chmod(file):
    file.parent.chmod(0o555)

    assert f"chmod u+rwX {file.parent}" in write(file)


def test_a_mounted_file_is_named_and_an_entry_by_hand_helps(file):
    if subprocess.run(["unshare", "--mount", "true"], check=False).returncode:
        pytest.skip("this container may not mount files")
    assert f"{file}: a mounted file cannot be replaced: copy" in write(file, is_mounted=True)

    file.write_text(f'[host."http://127.0.0.1:1"]\ncapabilities = ["pull", "resolve"]\n{THEIRS}')
    assert write(file, is_mounted=True) == ""
