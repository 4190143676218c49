"""Cluster states for the status page. `python -m browser.scenes NAME PORT` serves one on loopback."""

import socket
import sys
import time
from collections.abc import Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any

import trio
from msgspec.structs import replace

from fakes.reporting_members import ReportingMembers, held_image
from spegel_gossip.diagnostics.cluster.reports import (
    NodeTraffic,
    PullProgress,
    ReportedFinding,
    SourceProgress,
    StatusReport,
)
from spegel_gossip.diagnostics.status.server import open_page_handler
from spegel_gossip.interfaces.messages import encode
from spegel_gossip.ledger.downloads import REGISTRY
from spegel_gossip.net.http.server import HttpServer
from spegel_gossip.node.listeners import listen
from spegel_gossip.swim.address import Address
from spegel_gossip.util.health import Health

MB = 1_000_000
LONG_NAME = "registry.example.com/a/rather/long/path/of/an/image:2026-12-18"
DIGEST = f"sha256:{'5e' * 32}"
HOSTILE_NAME = "<img src=x onerror=alert(1)>"
"""A name that another node might choose."""

PROBLEMS = [
    {
        "check": "hosts-read",
        "level": "fail",
        "summary": "containerd does not read /etc/containerd/certs.d: 3 images bypassed the mirror",
        "remedy": 'set config_path = "/etc/containerd/certs.d" and restart containerd',
        "age_s": 4000.0,
    },
    {
        "check": "peer-tcp",
        "level": "warn",
        "summary": f"{HOSTILE_NAME} answers UDP but not TCP at 10.0.3.7:21501",
        "remedy": "open TCP 21501 from this node to it",
        "age_s": None,
    },
]
PASSED = [{"check": "clock", "level": "ok", "summary": "the clocks agree", "remedy": "", "age_s": None}]
FINISHED = PullProgress(
    "registry.example/old:v1",
    "done",
    MB,
    (SourceProgress(REGISTRY, MB, MB, is_active=False),),
    60_000,
    4_000,
    4_200,
    digest=f"sha256:{'0d' * 32}",
)
WARNINGS = tuple(
    ReportedFinding(
        check, "warn", f"the {check} check has a long title " * 3, "what the node saw", "the remedy"
    )
    for check in ("clock", "copies", "disk", "layers-kept", "peer-udp", "registry")
)


def member(number: int, state: str = "alive", **other: object) -> dict[str, Any]:
    return {
        "name": f"node-{number}",
        "state": state,
        "incarnation": 1,
        "boot": 1,
        "zone": f"eu-central-1{'abc'[number % 3]}",
        "version": "0.1.0",
        "addresses": [f"10.0.{number // 250}.{number % 250}:21501"],
        "address": "",
        "rtt_ms": None if number == 1 else 0.4 + number % 7 / 10,
        "state_age_s": 3600.0 * number,
        "last_probe_age_s": None,
        "last_ack_age_s": None,
        "udp_blocked": False,
        "tcp_blocked": "",
        "suspected_by": [],
        "suspicion_left_s": None,
        "clock_offset_s": None,
        "is_self": number == 1,
        **other,
    }


def pull(number: int, seconds: float) -> PullProgress:
    """Node 1 reads from the registry, node 3 is slow, node 5 is warm, and the others read from many peers."""
    if number == 5:
        return PullProgress(LONG_NAME, "warm", 0, (), digest=DIGEST)
    seconds = min(seconds + 20, 99)
    sources = [REGISTRY] if number == 1 else [f"node-{other}" for other in range(1, number)]
    rate = (MB // 4 if number == 3 else 2 * MB) // len(sources)
    links = tuple(SourceProgress(source, int(seconds * rate), rate, is_active=True) for source in sources)
    return PullProgress(LONG_NAME, "pulling", 200 * MB, links, *[int(seconds * 1000)] * 3, digest=DIGEST)


async def start_members(scene: str, cluster: ReportingMembers) -> None:
    for number in range(1, {"empty": 1, "thousand": 60}.get(scene, 5) + 1):
        await cluster.add(f"node-{number}", zone=f"eu-central-1{'abc'[number % 3]}")
    if scene == "broken":
        cause = "containerd bypasses the mirror"
        report = StatusReport(
            (ReportedFinding("hosts-read", "fail", cause, HOSTILE_NAME, PROBLEMS[0]["remedy"]),),
            registries_down=("registry.example",),
            pulls=(
                PullProgress(
                    HOSTILE_NAME,
                    "stalled",
                    9 * MB,
                    (SourceProgress(HOSTILE_NAME, MB, 0, is_active=True),),
                    digest=DIGEST,
                ),
            ),
        )
        cluster.members[1].status = cluster.members[4].status = encode(report)
    elif scene == "gaps":
        # 30 of 40 images have no cover, and half of all are in use. Two covered images have a single copy.
        gaps = ["private"] * 20 + ["tag-policy"] * 10 + ["covered"] * 10
        images = [replace(held_image(n), gap=gap, is_in_use=n % 2 == 0) for n, gap in enumerate(gaps)]
        cluster.members[1].images, cluster.members[2].images = encode(images), encode(images[:-2])
        cluster.members[1].status = encode(StatusReport(registries_failing=("registry.example",)))
        cluster.members[2].status = encode(StatusReport(probe_age_ms=8_000))
    elif scene != "empty":
        images = [held_image(number) for number in range(10_000 if scene == "thousand" else 3)]
        cluster.members[1].images, cluster.members[2].images = encode(images), encode(images[:-1])


async def roll_out(cluster: ReportingMembers, scene: str) -> None:
    began_at = time.monotonic()
    findings = WARNINGS if scene == "warned" else ()
    finished = [
        replace(FINISHED, image=f"registry.example/old:v{n + 1}", digest=f"sha256:{n:02x}{'0d' * 31}")
        for n in range(12 if scene == "thousand" else 1)
    ]
    while True:
        for number, node in enumerate(cluster.members, start=1):
            pulls = (pull(number, time.monotonic() - began_at), *finished)
            traffic = NodeTraffic(node.name, 0, upstream=60 * MB, peers=420 * MB)
            node.status = encode(StatusReport(findings, traffic=(traffic,), pulls=pulls))
        await trio.sleep(0.5)


def snapshots(scene: str, began_at: float) -> dict[str, Any]:
    is_busy, is_broken = scene in {"busy", "thousand"}, scene == "broken"
    members = [member(number) for number in range(1, {"thousand": 1001, "empty": 2}.get(scene, 6))]
    if is_broken:
        members[2] = member(3, "dead", zone="")
        members[3] = member(4, tcp_blocked="it takes no connection", name=HOSTILE_NAME)
        members[4] = member(5, "suspect", suspected_by=["node-2"], version="0.0.9")
    return {
        "status": {
            "node": "node-1",
            "cluster": "prod",
            "version": "0.1.0",
            "ready": not is_broken,
            "reasons": [],
            "uptime_s": round(time.monotonic() - began_at + 90_000, 1),
            "findings": [*PROBLEMS, *PASSED] if is_broken else PASSED,
        },
        "activity": {
            "saved": {"seconds": 18_000.0, "upstream": 300 * MB, "peers": 2100 * MB if is_busy else 0},
            "answers": {"local": 800, "peer": 140, "miss": 60} if is_busy else {},
        },
        "members": {
            "cluster": "prod",
            "self": "node-1",
            "local_health": 0,
            "conflicts": [],
            "members": members,
        },
    }


async def run(scene: str, port: int) -> None:
    began_at = time.monotonic()

    async def take(name: str, _query: Mapping[str, str]) -> object:
        return snapshots(scene, began_at)[name]

    holders: list[dict[str, str]] = []

    async def find_holders(query: Mapping[str, str]) -> object:
        """Each request finds another holder."""
        holders.append({"name": f"node-{len(holders) + 1}", "zone": "", "kind": "complete"})
        return {"key": query["key"], "owners": [], "holders": holders, "partial": False}

    with ExitStack() as stack:
        async with trio.open_nursery() as nursery:
            cluster = ReportingMembers(nursery, stack)
            await start_members(scene, cluster)
            if scene == "broken":
                dead_seed = stack.enter_context(socket.socket())
                dead_seed.bind(("127.0.0.1", 0))
                cluster.seeds = [Address(*dead_seed.getsockname())]
            if scene in {"busy", "thousand", "warned"}:
                nursery.start_soon(roll_out, cluster, scene)
            view = cluster.view(min_copies=2 if scene == "thousand" else 1)
            routes = {name: partial(take, name) for name in snapshots(scene, began_at)}
            routes |= {
                "cluster": view.page_overview,
                "cluster-images": view.page_images,
                "holders": find_holders,
            }
            async with open_page_handler(health=lambda: Health(is_ready=True), snapshots=routes) as handler:
                await HttpServer(listen("PORT", Address("127.0.0.1", port)), handler).run()


if __name__ == "__main__":
    trio.run(run, sys.argv[1], int(sys.argv[2]))
