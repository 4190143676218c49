"""The output of `top`, and its behaviour while the node restarts."""

import io
import os
import pty
import signal
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import cast

import trio
from rich.console import Console

from spegel_gossip.cli import top
from spegel_gossip.cli.main import INTERRUPTED, run_cli
from spegel_gossip.diagnostics.admin.server import AdminServer
from spegel_gossip.diagnostics.admin.shapes import ActivityShape, StatusShape

MIB = 1 << 20
STATUS = cast(
    "StatusShape",
    {
        "node": "node-a",
        "ready": True,
        "uptime_s": 90.0,
        "members": {"alive": 3, "dead": 0},
        "findings": [
            {"check": "clock", "level": "ok", "summary": "the clocks agree", "remedy": "", "age_s": None},
            {
                "check": "peer-tcp",
                "level": "fail",
                "summary": "\x1b[2Jnode-b answers UDP but not TCP",
                "remedy": "open TCP 21501",
                "age_s": None,
            },
        ],
    },
)


def activity(offset: int) -> ActivityShape:
    return {
        "moving": [
            {
                "digest": "sha256:" + "ab" * 32,
                "origin": "node",
                "source": "node-c",
                "target": "node-a",
                "offset": offset,
                "total": 40 * MIB,
            }
        ],
        "more": 2,
        "saved": {"seconds": 60.0, "upstream": MIB, "peers": 3 * MIB},
        "answers": {},
    }


def drawn(frame: top.Frame, offset: int, now: float, status: StatusShape = STATUS) -> str:
    console = Console(file=io.StringIO(), width=120)
    console.print(frame.draw(status, activity(offset), now))
    assert isinstance(console.file, io.StringIO)
    return console.file.getvalue()


def test_problems_are_shown_above_transfers_and_their_rates() -> None:
    frame = top.Frame()
    first, second = drawn(frame, 10 * MIB, now=5.0), drawn(frame, 20 * MIB, now=7.0)

    assert first.splitlines()[1:3] == [r"\x1b[2Jnode-b answers UDP but not TCP", "  open TCP 21501"]
    assert "/s" not in first
    assert "21.0 MB of 41.9 MB" in second
    assert "5.2 MB/s" in second
    assert "the clocks agree" not in second


async def test_top_without_a_terminal_has_rates(tmp_path: Path, nursery, capsys, monkeypatch) -> None:
    offsets = iter([0, MIB])

    async def status(_query: Mapping[str, str]) -> StatusShape:
        return STATUS

    async def moving(_query: Mapping[str, str]) -> ActivityShape:
        return activity(next(offsets))

    monkeypatch.setattr(top, "INTERVAL", 0.01)
    await nursery.start(AdminServer(tmp_path / "admin.sock", {"/status": status, "/activity": moving}).run)

    assert await trio.to_thread.run_sync(run_cli, ["top", "--state-dir", str(tmp_path)]) == 0

    assert "B/s" in capsys.readouterr().out


async def test_top_survives_a_node_restart(tmp_path: Path) -> None:
    async def status(_query: Mapping[str, str]) -> StatusShape:
        return STATUS

    async def moving(_query: Mapping[str, str]) -> ActivityShape:
        return activity(0)

    ours, terminal = pty.openpty()
    program = Path(sys.executable).with_name("spegel-gossip")
    environment = {**os.environ, "TERM": "xterm", "COLUMNS": "500"}  # no line wraps

    async def shows(text: bytes) -> None:
        seen = b""
        while text not in seen:
            seen += await trio.to_thread.run_sync(os.read, ours, 65_536)

    command: subprocess.Popen[bytes] | None = None
    try:
        for _life in range(2):
            async with trio.open_nursery() as nursery:
                await nursery.start(
                    AdminServer(tmp_path / "admin.sock", {"/status": status, "/activity": moving}).run
                )
                if command is None:
                    # If the tests run in the background, the program would inherit an ignored SIGINT.
                    restore_sigint = ["env", "--default-signal=INT"]
                    argv = [*restore_sigint, str(program), "top", "--state-dir", str(tmp_path)]
                    command = subprocess.Popen(argv, stdin=terminal, stdout=terminal, env=environment)  # noqa: ASYNC220 - it returns at once
                await shows(b"node-a")
                nursery.cancel_scope.cancel()
            await shows(b"is the node running?")
        assert command is not None
        command.send_signal(signal.SIGINT)
        os.close(terminal)
        # The program exits only after its remaining output has been read.
        with suppress(OSError):  # the other end of the terminal was closed
            while await trio.to_thread.run_sync(os.read, ours, 65_536):
                pass
        assert await trio.to_thread.run_sync(command.wait) == INTERRUPTED
    finally:
        if command is not None:
            command.kill()
        os.close(ours)
