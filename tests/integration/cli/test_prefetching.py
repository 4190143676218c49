import json
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path

import pytest
import trio

from spegel_gossip.cli.main import run_cli
from spegel_gossip.diagnostics.admin.server import AdminServer
from spegel_gossip.diagnostics.admin.shapes import PrefetchNodeShape, PrefetchShape

Run = Callable[..., Awaitable[tuple[int, str, str]]]
IMAGE = "docker.io/library/app:v1"
MIB = 1 << 20


def node(name: str, state: str, *, size: int = 0, upstream: int = 0, peers: int = 0) -> PrefetchNodeShape:
    return {
        "name": name,
        "zone": "",
        "state": state,
        "here": size,
        "total": size,
        "upstream": upstream,
        "peers": peers,
        "seconds": 1.5,
        "problem": "",
        "detail": "",
    }


def answer(*nodes: PrefetchNodeShape, ended: bool) -> PrefetchShape:
    return {"id": "ab", "image": IMAGE, "ended": ended, "nodes": list(nodes)}


class FakeNode:
    """A fake node that returns scripted responses."""

    def __init__(self) -> None:
        self.answers: list[PrefetchShape] = []
        self.arguments: Mapping[str, str] = {}

    async def begin(self, arguments: Mapping[str, str]) -> PrefetchShape:
        self.arguments = arguments
        return self.answers.pop(0)

    async def show(self, query: Mapping[str, str]) -> PrefetchShape:
        assert query == {"id": "ab"}
        return self.answers.pop(0)


@pytest.fixture
def running() -> FakeNode:
    return FakeNode()


@pytest.fixture
async def run(
    running: FakeNode, tmp_path: Path, nursery: trio.Nursery, capsys: pytest.CaptureFixture[str]
) -> Run:
    commands = {"/prefetch": running.begin}
    server = AdminServer(tmp_path / "admin.sock", {"/prefetch": running.show}, commands)
    await nursery.start(server.run)

    async def run_command(*arguments: str) -> tuple[int, str, str]:
        command = ["prefetch", *arguments, "--state-dir", str(tmp_path)]
        code = await trio.to_thread.run_sync(run_cli, command)
        return code, *capsys.readouterr()

    return run_command


async def test_prefetch_prints_a_line_per_node_and_a_summary(running: FakeNode, run: Run) -> None:
    done = node("a", "done", size=4 * MIB, upstream=4 * MIB)
    running.answers = [
        answer(node("a", "waiting"), node("b", "waiting"), ended=False),
        answer(done, node("b", "pulling", size=4 * MIB), ended=False),
        answer(done, node("b", "done", size=4 * MIB, peers=4 * MIB), ended=True),
    ]

    code, out, err = await run("app:v1", "--nodes", "2", "--at-once", "7")

    assert code == 0
    assert running.arguments == {"image": IMAGE, "nodes": "2", "at_once": "7"}
    assert err.splitlines() == [
        "a: 4.2 MB in 1.5 s, 4.2 MB from the registry, 0 B from nodes",
        "b: 4.2 MB in 1.5 s, 0 B from the registry, 4.2 MB from nodes",
    ]
    assert out == f"{IMAGE}: 2 of 2 nodes have it; 4.2 MB from the registry, 4.2 MB from other nodes\n"


async def test_a_failed_node_fails_the_command_with_a_remedy(running: FakeNode, run: Run) -> None:
    failed = node("b", "failed") | {"problem": "unauthorised", "detail": "401 \x1b[2J"}
    running.answers = [answer(node("a", "done"), failed, ended=True)]

    code, out, err = await run("app:v1")

    assert code == 1
    assert "1 of 2 nodes have it" in out
    assert "a: already present" in err
    assert "b: failed (unauthorised): 401" in err
    assert "--secret NAMESPACE/NAME" in err
    assert "\x1b" not in err


async def test_only_the_matching_logins_of_an_auth_file_reach_the_node(
    running: FakeNode, run: Run, tmp_path: Path
) -> None:
    auths = {
        "https://index.docker.io/v1/": {"username": "ada", "password": "hub"},
        "docker.io/library": {"identitytoken": "token"},
        "ghcr.io": {"username": "ada", "password": "other"},
    }
    (tmp_path / "auth.json").write_text(json.dumps({"auths": auths}), encoding="utf-16")
    running.answers = [answer(node("a", "done"), ended=True)]

    assert (await run("app:v1", f"--auth-file={tmp_path}/auth.json"))[0] == 0
    code, _, err = await run("quay.io/app:v1", f"--auth-file={tmp_path}/auth.json")

    logins = json.loads(running.arguments["logins"])
    assert [one["password"] or one["identity_token"] for one in logins] == ["token", "hub"]
    assert (code, "has no login for quay.io/app" in err) == (2, True)


async def test_a_node_that_bypasses_the_mirror_is_reported(running: FakeNode, run: Run) -> None:
    running.answers = [answer(node("a", "done", size=MIB), ended=True)]

    code, _, err = await run("app:v1")

    assert code == 0
    assert "1 of 1 nodes bypassed their mirror (a)" in err


async def test_json_output_is_the_final_response(running: FakeNode, run: Run) -> None:
    last = answer(node("a", "done"), ended=True)
    running.answers = [answer(node("a", "waiting"), ended=False), last]

    code, out, err = await run("app:v1", "--json")

    assert (code, err) == (0, "")
    assert json.loads(out) == last


async def test_prefetch_to_no_nodes_fails(running: FakeNode, run: Run) -> None:
    running.answers = [answer(ended=True)]

    assert (await run("app:v1", "--nodes", "zone"))[0] == 1
