import pytest

from spegel_gossip.swarm.contention import CpuDelay
from spegel_gossip.transfer.cpu_delay import read_cpu_delay

V1, V2 = "2:cpu,cpuacct:/pods/mirror\n1:name=systemd:/\n0::/\n", "0::/pods/mirror\n"


def read(root, cgroup, files, schedstat="7000000000 3000000000 42\n"):
    own = {"proc/thread-self/schedstat": schedstat, "proc/thread-self/cgroup": cgroup}
    for name, text in (own | files).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return read_cpu_delay(f"{root}/proc", f"{root}/sys")


@pytest.mark.parametrize(
    ("cgroup", "files", "throttled"),
    [
        pytest.param(
            V1, {"sys/cpu/pods/mirror/cpu.stat": "nr_throttled 9\nthrottled_time 2000000000\n"}, 2, id="v1"
        ),
        pytest.param(V1, {"sys/cpu/cpu.stat": "throttled_time 2000000000\n"}, 2, id="v1 in a container"),
        pytest.param(V2, {"sys/pods/mirror/cpu.stat": "usage_usec 5\nthrottled_usec 2000000\n"}, 2, id="v2"),
        pytest.param("0::/\n", {"sys/cpu.stat": "throttled_usec 2000000\n"}, 2, id="v2 in a namespace"),
        pytest.param(V2, {"sys/pods/mirror/cpu.stat": "usage_usec 5\n"}, 0, id="no CPU controller"),
        pytest.param(V1, {"proc/stat": "cpu  1 2 3 150 50 6 7\ncpu0 1 2 3\n"}, 2, id="idle CPUs instead"),
        pytest.param(
            "0::/\n",
            {"sys/cpu.stat": "throttled_usec 0\n", "sys/cpu.stat.local": "throttled_usec 2000000\n"},
            2,
            id="an ancestor's limit",
        ),
    ],
)
def test_both_delays_are_read(tmp_path, cgroup, files, throttled):
    delay = read(tmp_path, cgroup, files)

    assert delay == pytest.approx(CpuDelay(3, throttled, sees_limit="proc/stat" not in files))


@pytest.mark.parametrize(
    ("cgroup", "files", "schedstat"),
    [
        pytest.param(V2, {}, "1 2 3", id="nothing to compare with"),
        pytest.param("1:memory:/\n", {"sys/cpu.stat": ""}, "1 2 3", id="no such cgroup"),
        pytest.param(V2, {"sys/cpu.stat": "throttled_usec many"}, "1 2 3", id="garbage"),
        pytest.param(V2, {"sys/cpu.stat": ""}, "", id="no scheduler statistics"),
    ],
)
def test_a_wait_that_may_be_due_to_a_limit_is_not_reported(tmp_path, cgroup, files, schedstat):
    assert read(tmp_path, cgroup, files, schedstat) is None
