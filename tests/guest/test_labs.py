"""The other labs on cgroup v2, whichever version the host has."""

import shlex

from guest.qemu import PYTHON

# Without the repository's settings, which need the development tools.
PYTEST = f"{PYTHON} -m pytest -q --noconftest -c /dev/null --rootdir . --import-mode importlib --assert plain"
CGROUP_TESTS = f"{PYTEST} tests/e2e/harness/test_lab_cgroups.py"


def test_cgroups_work_on_a_host_with_systemd(guest):
    assert guest.run("stat --file-system --format=%T /sys/fs/cgroup") == "cgroup2fs"

    assert "2 passed" in guest.run(CGROUP_TESTS)


def test_cgroups_work_in_a_container(guest):
    """As in a job on GitHub, the tests start in the root of a cgroup namespace."""
    inside = f"umount /sys/fs/cgroup; mount -t cgroup2 cgroup2 /sys/fs/cgroup; {CGROUP_TESTS}"
    container = "systemd-run --scope --property=Delegate=yes unshare --cgroup --mount"

    assert "2 passed" in guest.run(f"{container} sh -ec {shlex.quote(inside)}")


def test_a_node_of_the_k3s_lab_runs_a_pod_under_its_memory_limit(guest):
    assert str(48 << 20) in guest.run(f"{PYTHON} -m guest.k3s_pod 48Mi").split()
