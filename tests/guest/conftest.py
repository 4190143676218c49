"""One booted Debian guest for the whole suite, beside a lab with a stock registry and one native node.

The guest has what the other labs lack: systemd as PID 1, cgroup v2, AppArmor and reboots.
"""

import shutil
from pathlib import Path

import pytest

from guest import containerd, disk
from guest.qemu import QEMU, Guest
from kubelab.programs import ProgramMissingError, program
from lab.absent import not_run
from lab.built import image_archive
from lab.cluster import Lab, missing_for_lab
from lab.containerd import NEWEST, OLDEST, Containerd, ContainerdMissingError, containerd_build
from lab.stock_registry import SYSTEM_CAS


@pytest.fixture(scope="session")
def files():
    """What the guest needs from the host, by its path there."""
    if reason := missing_for_lab():
        not_run(reason)
    if not (shutil.which(QEMU) and disk.DEBIAN.exists()):
        not_run("QEMU or the guest's root is missing: scripts/test guest installs them")
    try:
        tools = [program("k3s").parent, program("pause").parent]
        newest = containerd_build(NEWEST).daemon.parent
    except (ProgramMissingError, ContainerdMissingError) as error:
        not_run(str(error))
    return {
        Path("/opt/newest"): newest,
        **{disk.CHECKOUT / ".tools" / one.name: one for one in tools},
    }


@pytest.fixture(scope="session")
def lab(files):
    with Lab(nodes=1, containerd=OLDEST, is_stock=True) as lab:
        yield lab


@pytest.fixture(scope="session")
def imported(lab):
    native = Containerd(lab.build, lab.outsider, lab.directory, lab.directory)
    try:
        native.start()
        native.ctr("images", "import", str(image_archive()))
    finally:
        native.stop()
    return native.root


@pytest.fixture(scope="session")
def booted(lab, files, imported):
    with Guest(lab.network, disk.build(lab.directory, files | {containerd.IMPORTED: imported})) as guest:
        guest.write("/etc/hosts", lab.registry.hosts_file.read_text())
        guest.write(str(SYSTEM_CAS), lab.registry.authority.read_text())
        yield guest


@pytest.fixture
def guest(booted):
    yield booted
    print(booted.run("journalctl --no-pager --lines=80"))  # pytest shows this after a failure


@pytest.fixture
def peer(lab, guest):
    """The native node, with a new mirror. The guest has its key."""
    lab.reset()
    lab.start_nodes()
    guest.write("/etc/spegel-gossip/key", lab.key.read_text())
    guest.run("chmod -R go= /etc/spegel-gossip")
    return lab.nodes[0]
