"""The demo as a newcomer starts it: processes on loopback addresses, no root, no network namespace."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.process import Process, wait_until
from lab.urls import read_url

DEMO = [sys.executable, "-c", "from spegel_gossip.cli.main import main; main()", "demo"]
SMALL = ["--nodes", "3", "--size", "12"]
WAIT_TIMEOUT = 110.0
ON_A_SMALL_DISK = 'mount -t tmpfs -o size=64m tmpfs "$0" && exec "$@"'


@pytest.fixture
def folder(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    # pytest's temporary paths are too long for a Unix socket.
    import tempfile

    with tempfile.TemporaryDirectory(prefix="demo-") as name:
        (Path(name) / "tmp").mkdir()
        monkeypatch.setenv("TMPDIR", str(Path(name) / "tmp"))
        yield Path(name)


def left_behind(folder: Path) -> list[Path]:
    return sorted((folder / "tmp").iterdir())


def processes_of(folder: Path) -> dict[int, str]:
    """Return the demo's processes, which all have `folder` in their arguments."""
    found = {}
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            command = path.read_bytes().replace(b"\0", b" ").decode(errors="replace")
        except OSError:
            continue
        if str(folder / "tmp") in command:
            found[int(path.parent.name)] = command
    return found


def wait_for_process(folder: Path, name: str) -> int:
    pids = []

    def has_one_match() -> bool:
        """A starting node's child has the node's arguments until the child calls `exec`."""
        nonlocal pids
        pids = [pid for pid, command in processes_of(folder).items() if f"--node-name {name} " in command]
        return len(pids) == 1

    wait_until(has_one_match, what=f"{name} to start")
    return pids[0]


def start(folder: Path, *arguments: str) -> Process:
    return Process([*DEMO, *SMALL, *arguments], log=folder / "out")


def wait_for(words: str, demo: Process) -> None:
    wait_until(
        lambda: words in demo.log.read_text(),
        what=words,
        timeout=WAIT_TIMEOUT,
        logs=[demo.log],
        still_possible=demo.is_running,
    )


@pytest.mark.matrix  # the suite newest-python and the test of --keep also run the whole demo
def test_the_demo_passes_its_checks_and_cleans_up(folder: Path) -> None:
    done = subprocess.run(
        [*DEMO, *SMALL, "--seed", "4"], capture_output=True, text=True, timeout=WAIT_TIMEOUT, check=False
    )

    assert done.returncode == 0, done.stdout + done.stderr
    steps = [line for line in done.stdout.splitlines() if "/5 " in line]
    assert len(steps) == 5
    assert re.search("the registry sent 1[0-9] MB for 3 nodes: each blob once", done.stdout)
    assert re.search("The registry sent 1[0-9] MB for 3 nodes that pulled in the same second", done.stdout)
    assert f"All {done.stdout.count(' ok: ')} checks passed" in done.stdout
    assert "\x1b" not in done.stdout
    assert done.stderr == ""
    assert left_behind(folder) == []
    assert processes_of(folder) == {}


@pytest.mark.parametrize(
    ("number", "code"),
    [
        (signal.SIGINT, 130),
        pytest.param(signal.SIGTERM, 143, marks=pytest.mark.matrix),
        pytest.param(signal.SIGHUP, 129, marks=pytest.mark.matrix),
    ],
)
def test_an_interrupted_demo_stops_its_processes_and_cleans_up(
    folder: Path, number: signal.Signals, code: int
) -> None:
    demo = start(folder, "--size", "200")
    wait_for("2/5", demo)
    wait_until(
        lambda: any(folder.glob("tmp/*/node-?/layout/ingest/*/data")), what="a pull", timeout=WAIT_TIMEOUT
    )

    demo.signal(number)

    assert demo.wait() == code
    assert demo.log.read_text().endswith("\ninterrupted: all processes stopped and files removed\n")
    assert left_behind(folder) == []
    assert processes_of(folder) == {}


def test_a_killed_demo_leaves_no_process_and_the_next_run_removes_its_folder(folder: Path) -> None:
    demo = start(folder)
    wait_for("the registry has the image", demo)
    assert processes_of(folder)

    demo.kill()

    wait_until(lambda: not processes_of(folder), what="its processes to end")
    (left,) = left_behind(folder)
    own = folder / "tmp/spegel-gossip-demo-talk/notes.txt"
    own.parent.mkdir()
    own.touch()
    demo = start(folder)
    wait_until(lambda: not left.exists(), what="its folder to go", still_possible=demo.is_running)
    demo.signal(signal.SIGINT)
    demo.wait()
    assert own.exists()


def test_a_failed_check_is_reported_with_the_logs(folder: Path) -> None:
    demo = start(folder)
    node = wait_for_process(folder, "node-1")
    os.kill(node, signal.SIGSTOP)  # The pulls start only once all nodes have joined.
    try:
        wait_for("the registry has the image", demo)
        os.kill(wait_for_process(folder, "registry"), signal.SIGKILL)
    finally:
        os.kill(node, signal.SIGCONT)

    assert demo.wait(WAIT_TIMEOUT) == 1
    told = demo.log.read_text()
    assert "Check failed: " in told
    assert "process:  registry was killed by signal 9" in told
    (logs,) = left_behind(folder)
    assert f"logs:     {logs}" in told
    assert {path.suffix for path in logs.iterdir()} == {".log"}
    assert len(list(logs.glob("node-?.log"))) == 3
    assert processes_of(folder) == {}


def test_a_node_ignores_source_in_the_working_directory_and_its_error_is_shown(folder: Path) -> None:
    (folder / "spegel_gossip").mkdir()
    (folder / "spegel_gossip/__init__.py").write_text("raise ImportError('an unbuilt clone')")
    # Only the demo's nodes get a flag that does not exist.
    program = (
        "from spegel_gossip.cli.demo.cluster import Cluster; start = Cluster.start;"
        "Cluster.start = lambda self, node, *_, **__: start(self, node, flags=['--no-such-flag']);"
    )

    done = subprocess.run(
        [sys.executable, "-P", "-c", program + DEMO[2], "demo", *SMALL],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT,
        check=False,
    )

    assert done.returncode == 1
    assert re.search(r"process:  \S+ exited with status 2\n.*--no-such-flag", done.stderr, re.DOTALL)


def test_a_demo_that_is_kept_running_can_be_queried_until_ctrl_c(folder: Path) -> None:
    demo = start(folder, "--keep")
    wait_for("Ctrl-C here removes it all", demo)
    (where,) = left_behind(folder)

    asked = subprocess.run(
        [*DEMO[:-1], "members", "--state-dir", str(where / "node-4")],
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT,
        check=True,
    )
    (url,) = re.findall(r"Its page: (\S+)", demo.log.read_text())
    assert read_url(url).endswith(b"</html>\n")
    assert b"demo/app" in read_url(f"{url}api/images.json")
    demo.signal(signal.SIGINT)

    assert asked.stdout.count("alive") == 3
    assert demo.wait() == 0
    assert left_behind(folder) == []
    assert processes_of(folder) == {}


def test_insufficient_disk_space_is_reported_before_anything_starts(folder: Path) -> None:
    # Mount a dedicated file system, because the size of this machine's disks is unknown.
    as_root = [] if os.geteuid() == 0 else ["--map-root-user"]
    small = ["unshare", *as_root, "--mount", "sh", "-c", ON_A_SMALL_DISK, str(folder / "tmp")]
    done = subprocess.run(
        [*small, *DEMO],
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT,
        check=False,
    )

    assert done.returncode == 1
    assert "are needed" in done.stderr
    assert str(folder / "tmp") in done.stderr
