"""`doctor --cluster`, `images` and the page's polls at 1,000 members and 10,000 images.

The members are real peer servers on loopback with prepared reports. They share one process, and so one core,
with the node that collects. The commands run as processes of their own.
"""

from __future__ import annotations

import sys
import tempfile
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median

import trio

from benchmarks.harness import Bench, run
from fakes.reporting_members import ReportingMembers, held_image
from spegel_gossip.diagnostics.admin.server import AdminServer
from spegel_gossip.diagnostics.cluster.reports import ReportedFinding, StatusReport
from spegel_gossip.diagnostics.cluster.view import ClusterView
from spegel_gossip.interfaces.messages import encode
from spegel_gossip.node.listeners import raise_open_file_limit
from spegel_gossip.util.findings import Check

MEMBERS = 1_000
FROZEN = 100
IMAGES = 10_000
IMAGES_PER_MEMBER = 100
VIEWING_SECONDS = 9.0
MAX_DOCTOR_SECONDS = 5.0
PROGRAM = Path(sys.executable).with_name("spegel-gossip")


async def measure(bench: Bench) -> None:
    raise_open_file_limit()
    with ExitStack() as stack:
        socket = Path(stack.enter_context(tempfile.TemporaryDirectory()), "admin.sock")
        async with trio.open_nursery() as nursery:
            cluster = ReportingMembers(nursery, stack)
            await _populate(cluster)
            view = cluster.view()
            routes = {"/cluster/findings": view.findings, "/cluster/images": view.images}
            await nursery.start(AdminServer(socket, routes).run)
            healthy = await _time(bench, "doctor, healthy", socket, "doctor", "--cluster")
            await _time(bench, "images", socket, "images")
            for viewers in (1, 16):
                bench.figure(f"peer requests, {viewers} viewers", await _count_requests(cluster, viewers))
            await _break(cluster)
            broken = await _time(bench, "doctor, broken", socket, "doctor", "--cluster", exit_code=1)
            bench.at_most("doctor --cluster, s", max(healthy, broken), MAX_DOCTOR_SECONDS)
            nursery.cancel_scope.cancel()


async def _populate(cluster: ReportingMembers) -> None:
    status = encode(StatusReport(tuple(ReportedFinding(check.value, "ok") for check in Check)))
    for number in range(MEMBERS):
        first = number * IMAGES // MEMBERS
        images = [held_image((first + offset) % IMAGES) for offset in range(IMAGES_PER_MEMBER)]
        await cluster.add(f"node-{number}", zone="abc"[number % 3], status=status, images=encode(images))


async def _break(cluster: ReportingMembers) -> None:
    """Give every member a finding of its own, and freeze the members that are asked last."""
    del cluster.members[-FROZEN:]
    for member in cluster.members:
        finding = ReportedFinding("peer-tcp", "fail", "", f"{member.address} is blocked", "open the port")
        member.status = encode(StatusReport((finding,)))
    for number in range(FROZEN):
        await cluster.add(f"frozen-{number}", is_frozen=True)


async def _time(bench: Bench, label: str, socket: Path, *arguments: str, exit_code: int = 0) -> float:
    seconds = []
    for _ in range(bench.rounds):
        started_at = time.monotonic()
        command = [str(PROGRAM), *arguments, f"--admin-socket={socket}"]
        done = await trio.run_process(command, capture_stdout=True, capture_stderr=True, check=False)
        seconds.append(time.monotonic() - started_at)
        if done.returncode != exit_code or b"warning:" in done.stderr:
            raise RuntimeError(f"{label}: {done.stdout[-2000:]!r} {done.stderr!r}")
    bench.figure(f"{label}, s", seconds)
    bench.figure(f"{label}, lines", len(done.stdout.splitlines()))
    return median(seconds)


async def _count_requests(cluster: ReportingMembers, viewers: int) -> int:
    async def watch(view: ClusterView, until: float) -> None:
        while trio.current_time() < until:
            await view.page_overview({})
            await trio.sleep(1)

    before, view = sum(member.requests for member in cluster.members), cluster.view()
    until = trio.current_time() + VIEWING_SECONDS
    async with trio.open_nursery() as nursery:
        for _ in range(viewers):
            nursery.start_soon(watch, view, until)
            await trio.sleep(1 / viewers)
    return sum(member.requests for member in cluster.members) - before


if __name__ == "__main__":
    run("cluster_view", __doc__ or "", lambda bench: bench.run_part("commands", partial(trio.run, measure)))
