import json
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path

import pytest
import trio

from spegel_gossip.cli.main import run_cli
from spegel_gossip.diagnostics.admin.server import AdminServer
from spegel_gossip.diagnostics.admin.shapes import (
    DecisionShape,
    ExplainedOwnerShape,
    ExplainedPartShape,
    ExplainShape,
    PurgeShape,
)

OLD, NEW = "sha256:" + "aa" * 32, "sha256:" + "bb" * 32


def owner(
    name: str, *, state: str = "alive", young: bool = False, answered: bool = True
) -> ExplainedOwnerShape:
    return {
        "name": name,
        "state": state,
        "answered": answered,
        "young": young,
        "agrees": True,
    }


def part(role: str, decision: DecisionShape) -> ExplainedPartShape:
    return {
        "role": role,
        "digest": NEW,
        "size": 2048,
        "platform": "linux/amd64" if role == "manifest" else "",
        "owners": [
            owner("node-a"),
            owner("node-b", young=True),
            owner("node-c", state="suspect", answered=False),
        ],
        "holders": [
            {"name": f"node-{number}", "zone": "z", "kind": "complete", "state": "alive"}
            for number in range(6)
        ],
        "leases": [],
        "partials": [],
        "waiting": 0,
        "decision": decision,
    }


def arriving() -> ExplainedPartShape:
    shape = part("layer", {"source": "peer", "members": ["node-f"], "why": "node-f fetches it"})
    shape["holders"] = []
    shape["leases"] = [{"holder": "node-f", "offset": 3 << 20, "total": 8 << 20, "age": 2.04}]
    shape["partials"] = [
        {
            "name": "node-f",
            "zone": "z",
            "state": "alive",
            "offset": 3 << 20,
            "total": 8 << 20,
            "reads_from": "",
        },
        {
            "name": "node-r",
            "zone": "",
            "state": "suspect",
            "offset": 0,
            "total": 0,
            "reads_from": "node-f",
        },
    ]
    shape["waiting"] = 2
    return shape


EXPLAINED: ExplainShape = {
    "image": "nginx",
    "node": "node-a",
    "tag": {
        "name": "docker.io/library/nginx:latest",
        "policy": "fresh:30s",
        "digest": NEW,
        "observed_at": 5_000.0,
        "purged_at": 1.0,
        "namings": [
            {"digest": NEW, "observed_at": 5_000.0, "holders": ["node-b"]},
            {"digest": OLD, "observed_at": 1_000.0, "holders": ["node-c"]},
        ],
        "owners": [owner("node-b")],
        "holders": [],
        "decision": {
            "source": "upstream",
            "members": [],
            "why": "tag policy fresh:30s, seen 40 s ago: too old",
        },
    },
    "parts": [
        part("manifest", {"source": "local", "members": [], "why": "held here"}),
        part(
            "layer",
            {"source": "peer", "members": ["node-1", "node-2"], "why": "6 holders, the first of this zone"},
        ),
        part("layer", {"source": "upstream", "members": [], "why": "no member holds it"}),
    ],
}

Run = Callable[..., Awaitable[tuple[int, str]]]


@pytest.fixture
def asked() -> list[Mapping[str, str]]:
    return []


@pytest.fixture
async def run(
    tmp_path: Path,
    nursery: trio.Nursery,
    capsys: pytest.CaptureFixture[str],
    asked: list[Mapping[str, str]],
) -> Run:
    async def explain(query: Mapping[str, str]) -> ExplainShape:
        asked.append(query)
        return EXPLAINED

    async def purge(arguments: Mapping[str, str]) -> PurgeShape:
        asked.append(arguments)
        return {"tag": arguments["tag"], "at": 1.0, "members": 3, "told": 2}

    await nursery.start(AdminServer(tmp_path / "admin.sock", {"/explain": explain}, {"/purge": purge}).run)

    async def run_command(*arguments: str) -> tuple[int, str]:
        code = await trio.to_thread.run_sync(run_cli, [*arguments, "--state-dir", str(tmp_path)])
        captured = capsys.readouterr()
        return code, captured.out + captured.err

    return run_command


async def test_explain_shows_the_tag_its_conflict_and_the_source_of_each_blob(run: Run) -> None:
    _, out = await run("explain", "nginx")
    lines = out.splitlines()

    assert lines[0] == (
        "nginx on node-a: a pull gets 1 blob from this node, 1 blob from node-1, 1 blob from the registry; "
        "the registry resolves the image name"
    )
    assert lines[2] == f"tag docker.io/library/nginx:latest -> {NEW}"
    assert lines[3] == "  from upstream: tag policy fresh:30s, seen 40 s ago: too old"
    assert any("purged" in line for line in lines)
    assert any(f"on node-b the tag points to {NEW} (the newest digest)" in line for line in lines)
    assert any(f"on node-c the tag points to {OLD} (older by 1h6m)" in line for line in lines)
    # Digests are printed in full, so that they can be pasted into other commands.
    assert sum(line.split()[-3:-2] == [NEW] for line in lines) == 3
    assert f"manifest linux/amd64 {NEW}  2.0 kB" in lines
    assert "  from local: held here" in lines
    assert "  from node-1, node-2: 6 holders, the first of this zone" in lines
    assert "  from upstream: no member holds it" in lines
    (known, *_) = [line for line in lines if line.startswith("  nodes that have the blob")]
    assert "node-0 (z), node-1 (z), node-2 (z), node-3 (z) and 2 more" in known
    assert "node-b (new)" in known
    assert "node-c (suspect; no response)" in known


async def test_explain_shows_the_lease_holder_and_the_source_of_each_download(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(EXPLAINED, "parts", [arriving()])
    _, out = await run("explain", "nginx")
    assert out.splitlines()[-3:] == [
        (
            "  node-f (z) is downloading the blob: 3.1 MB of 8.4 MB "
            "from the registry (fetch lease held for 2.0 s)"
        ),
        "  node-r (suspect) is downloading the blob: 0 B from node-f",
        "  nodes waiting for a download source: 2",
    ]


async def test_explain_prints_json(run: Run, asked: list[Mapping[str, str]]) -> None:
    _, out = await run("explain", "nginx", "--json")
    assert json.loads(out) == EXPLAINED
    assert asked == [{"image": "nginx"}]


async def test_purge_sends_the_full_name_and_reports_acknowledgements(
    run: Run, asked: list[Mapping[str, str]]
) -> None:
    code, out = await run("purge", "nginx")
    assert code == 0
    assert "docker.io/library/nginx:latest purged: 2 of 3 members acknowledged" in out
    assert "once they are reachable" in out
    assert asked == [{"tag": "docker.io/library/nginx:latest"}]


@pytest.mark.parametrize("command", ["explain", "purge"])
async def test_an_invalid_image_is_rejected_before_the_node_is_queried(
    run: Run, asked: list[Mapping[str, str]], command: str
) -> None:
    code, out = await run(command, "NOT AN IMAGE")
    assert code == 2
    assert "give an image" in out
    assert asked == []
