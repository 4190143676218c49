"""Nodes as the status page may meet them. `python -m browser.scenes NAME PORT` serves one on loopback."""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping
from functools import partial
from typing import Any

import trio

from spegel_gossip.diagnostics.admin.shapes import MovingShape
from spegel_gossip.diagnostics.status.app import create_status_app
from spegel_gossip.net.http.quart import QuartHandler
from spegel_gossip.net.http.server import HttpServer
from spegel_gossip.node.listeners import listen
from spegel_gossip.swim.address import Address
from spegel_gossip.util.health import Health

MB = 1_000_000
SLY_NAME = "<img src=x onerror=alert(1)>"
"""What another node may call itself."""

WRONG = [
    {
        "check": "hosts-read",
        "level": "fail",
        "summary": "containerd does not read /etc/containerd/certs.d: 3 images came past the mirror",
        "remedy": 'set config_path = "/etc/containerd/certs.d" and restart containerd',
        "age_s": 4000.0,
    },
    {
        "check": "peer-tcp",
        "level": "warn",
        "summary": f"{SLY_NAME} answers UDP but not TCP at 10.0.3.7:29501",
        "remedy": "open TCP 29501 from this node to it",
        "age_s": None,
    },
]
WELL = [{"check": "clock", "level": "ok", "summary": "the clocks agree", "remedy": "", "age_s": None}]


def member(number: int, state: str = "alive", **other: object) -> dict[str, Any]:
    return {
        "name": f"node-{number}",
        "state": state,
        "incarnation": 1,
        "boot": 1,
        "zone": f"eu-central-1{'abc'[number % 3]}",
        "version": "0.1.0",
        "addresses": [f"10.0.{number // 250}.{number % 250}:29501"],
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


def on_its_way(*values: object) -> dict[str, Any]:
    return dict(zip(MovingShape.__annotations__, values, strict=True))


def moving(began_at: float) -> list[dict[str, Any]]:
    here = int(min(199 * MB, (time.monotonic() - began_at) * 8 * MB))
    blob, other = "sha256:" + "1f" * 32, "sha256:" + "a7" * 32
    return [
        on_its_way(blob, "registry", "", "node-3", here, 200 * MB),
        on_its_way(blob, "node", "node-3", "node-1", here // 2, 200 * MB),
        on_its_way(other, "node", "node-1", "node-2", None, 31 * MB),
        on_its_way(other, "waiting", "", "node-4", 0, 0),
    ]


def snapshots(scene: str, began_at: float) -> dict[str, Any]:
    is_busy, is_broken = scene in {"busy", "thousand"}, scene == "broken"
    members = [member(number) for number in range(1, {"thousand": 1001, "empty": 2}.get(scene, 6))]
    if is_broken:
        members[2] = member(3, "dead", zone="")
        members[3] = member(4, tcp_blocked="it takes no connection", name=SLY_NAME)
        members[4] = member(5, "suspect", suspected_by=["node-2"], version="0.0.9")
    names = [
        "docker.io/library/nginx:1.27",
        "registry.example.com/a/rather/long/path/of/an/image:2026-12-18",
    ]
    return {
        "status": {
            "node": "node-1",
            "cluster": "prod",
            "version": "0.1.0",
            "ready": not is_broken,
            "reasons": [],
            "uptime_s": round(time.monotonic() - began_at + 90_000, 1),
            "findings": [*WRONG, *WELL] if is_broken else WELL,
        },
        "activity": {
            "moving": moving(began_at) if is_busy else [],
            "more": 7 if scene == "thousand" else 0,
            "saved": {"seconds": 18_000.0, "upstream": 300 * MB, "peers": 2100 * MB if is_busy else 0},
            "answers": {"local": 800, "peer": 140, "miss": 60} if is_busy else {},
        },
        "images": {
            "images": [
                {"name": name, "digest": "sha256:" + "0" * 64, "size": 200 * MB, "nodes": len(members) - 2}
                for name in names
            ]
            if is_busy
            else [],
            "more": 0,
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

    names = snapshots(scene, began_at)
    app = create_status_app(
        health=lambda: Health(is_ready=True), snapshots={one: partial(take, one) for one in names}
    )
    quart = QuartHandler(app)
    await quart.serve_through(HttpServer(listen("PORT", Address("127.0.0.1", port)), quart))


if __name__ == "__main__":
    trio.run(run, sys.argv[1], int(sys.argv[2]))
