"""The check that precedes each start of Cilium. No test here starts an agent."""

from contextlib import ExitStack

import pytest

from kubelab.confinement import (
    CGROUP_MOUNT,
    CONFINED,
    NotConfinedError,
    check_confinement,
    prepare_confinement,
)
from kubelab.machine import BIN, Machine
from kubelab.programs import program
from lab.cgroups import Cgroup
from lab.network import Network

pytestmark = pytest.mark.only_on("cilium")


@pytest.fixture
def network():
    with Network() as network, ExitStack() as stack:
        stack.callback(Cgroup(network.prefix).delete)
        yield network


@pytest.fixture
def cgroup(network):
    return Cgroup(f"{network.prefix}/n1")


@pytest.fixture
def machine(network, cgroup, tmp_path):
    machine = Machine("n1", network.add("n1", 11, open_ports=[]), tmp_path, cgroup)
    try:
        machine.prepare({BIN / "pause": program("pause")})
        machine.begin_boot()
        machine.wait_booted()
        prepare_confinement(machine, cgroup)
        check_confinement(machine, cgroup, CONFINED)
        yield machine
    finally:
        machine.delete()


def test_a_mount_of_another_cgroup_is_refused(network, machine):
    with pytest.raises(NotConfinedError, match="not the machine's own cgroup"):
        check_confinement(machine, Cgroup(f"{network.prefix}/n2"), CONFINED)


@pytest.mark.parametrize("point", [CGROUP_MOUNT, "/sys/fs/bpf"])
def test_a_missing_mount_is_refused(machine, cgroup, point):
    machine.run("umount", point)

    with pytest.raises(NotConfinedError, match=f"{point} is not the machine's own"):
        check_confinement(machine, cgroup, CONFINED)


def test_writable_kernel_settings_are_refused(machine, cgroup):
    with pytest.raises(NotConfinedError, match=r"is not masked.*printk is writable; /sys/kernel is writable"):
        check_confinement(machine, cgroup, wrapper=())
