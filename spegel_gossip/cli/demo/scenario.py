"""The demo's scenario: a list of steps, each with a timeout and checks."""

import random
import signal
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import trio

from spegel_gossip.cli.demo.cluster import REGISTRY_LABEL, Cluster, DemoError, DemoNode
from spegel_gossip.cli.demo.image import DemoImage, invalid_blobs, make_image
from spegel_gossip.cli.demo.state import (
    DemoState,
    DemoStep,
    NodeState,
    StepState,
    by_number,
    megabytes,
    update_sources,
)
from spegel_gossip.errors import SpegelGossipError, one_failure
from spegel_gossip.oci.reference import Reference, TagName

CHECK_INTERVAL: Final = 0.1
"""Seconds between polls while the demo waits for a condition to become true."""

START_TIMEOUT: Final = 30.0
"""Seconds allowed for all processes to start. Python starts slowly on a small machine."""

ADVERTISE_TIMEOUT: Final = 15.0
"""Seconds allowed for the cluster to learn which nodes have a blob. This normally takes under a second."""

DETECTION_TIMEOUT: Final = 30.0
"""Seconds allowed to detect a killed node. SWIM needs about five seconds, or more on a busy machine."""

SLOWEST_BYTES_PER_SECOND: Final = 10_000_000
"""The lowest expected transfer rate over loopback, from which the pull timeout is calculated."""

MAX_NAMES_SHOWN: Final = 4
"""Maximum node names in one line. Longer lists are shown as a count."""

REPOSITORY: Final = "demo/app"
TAG: Final = "v1"

_SENT = "spegel_gossip_registry_sent_bytes_total"
_UPLOADED = "spegel_gossip_transfer_bytes_total", "sent"
_REQUESTS = "spegel_gossip_registry_requests_total"


class CheckError(DemoError):
    """A step of the demo failed, timed out or had an unexpected result."""

    def __init__(self, step: str, expected: str, seen: str, logs: Path, crash: str) -> None:
        super().__init__(f"{step}: expected {expected}; seen: {seen}; the logs are in {logs}")
        self.step = step
        self.expected = expected
        self.seen = seen
        self.logs = logs
        self.crash = crash


class StepRunner:
    """Runs the demo's steps and records the checks that pass. A failed check ends the demo."""

    def __init__(
        self, demo: DemoState, write: Callable[[str], None], logs: Path, crash: Callable[[], str]
    ) -> None:
        """Failures refer to the directory `logs`. `crash` returns a failed process's error, if any."""
        self._crash = crash
        self._demo = demo
        self._write = write
        self._logs = logs
        self._step = DemoStep("")

    @asynccontextmanager
    async def step(self, number: int, limit: float) -> AsyncIterator[None]:
        """Run the `async with` body as the demo step at index `number`, with a timeout of `limit` seconds.

        Raises:
            CheckError: a check or a pull failed, or the step timed out.
        """
        step = self._step = self._demo.steps[number]
        step.started_at = trio.current_time()
        step.state = StepState.RUNNING
        self._print(f"{number + 1}/{len(self._demo.steps)} {step.title}")
        try:
            # If several pulls fail, report the first.
            with trio.fail_after(limit), one_failure():
                yield
        except trio.TooSlowError as exc:
            raise self._failure(f"completion within {limit:.0f} s", "still running") from exc
        except CheckError:
            raise
        except SpegelGossipError as exc:
            raise self._failure("no failure", str(exc)) from exc
        else:
            step.state = StepState.PASSED
        finally:
            if step.state is StepState.RUNNING:
                step.state = StepState.FAILED
            step.seconds = trio.current_time() - step.started_at
        self._print(f"    done in {step.seconds:.1f} s")

    def check(self, description: str, *, expected: object, seen: object) -> None:
        """Check that `seen` equals `expected`, and record the check as passed."""
        if seen != expected:
            raise self._failure(f"{description}: {expected}", str(seen))
        self._step.checks.append(description)
        self._print(f"    ok: {description}")

    async def check_soon(
        self, description: str, poll: Callable[[], Awaitable[object]], *, expected: object, within: float
    ) -> None:
        """Call `poll` until it returns `expected`. Raise `CheckError` after `within` seconds."""
        started_at = trio.current_time()
        seen: object = None
        while seen != expected and trio.current_time() < started_at + within:
            with trio.move_on_at(started_at + within):
                seen = await poll()
                if seen != expected:
                    if self._crash():
                        raise self._failure(description, "a process has ended")
                    await trio.sleep(CHECK_INTERVAL)
        seconds = trio.current_time() - started_at
        after = f", after {seconds:.1f} s" if seconds >= CHECK_INTERVAL else ""
        self.check(description + after, expected=expected, seen=seen)

    def _print(self, text: str) -> None:
        self._write(f"{self._demo.seconds(trio.current_time()):6.1f}  {text}")

    def _failure(self, expected: str, seen: str) -> CheckError:
        return CheckError(self._step.title, expected, seen, self._logs, self._crash())


class Scenario:
    """Runs the demo's steps: form a cluster, pull an image, kill a node, stop the registry, add a node."""

    def __init__(
        self, cluster: Cluster, demo: DemoState, runner: StepRunner, rng: random.Random, size: int
    ) -> None:
        self._cluster = cluster
        self._demo = demo
        self._runner = runner
        self._rng = rng
        self._size = size
        *self._initial_nodes, self._newcomer = cluster.nodes.values()
        self._pull_timeout = START_TIMEOUT + len(self._initial_nodes) * size / SLOWEST_BYTES_PER_SECOND
        self.results: list[str] = []
        """Sentences that describe the demo's results, printed when the demo ends."""

        count, newcomer = len(self._initial_nodes), self._newcomer.name
        demo.steps = [
            DemoStep(f"{count} nodes form a cluster, and a registry starts with one image"),
            DemoStep(f"all {count} nodes pull the image together; the registry sends it once"),
            DemoStep("the node that fetched the most from the registry is killed"),
            DemoStep("the registry is stopped"),
            DemoStep(f"{newcomer} joins late and pulls the whole image from its peers"),
        ]

    async def run(self) -> None:
        runner, registry = self._runner, self._cluster.registry
        async with runner.step(0, 2 * START_TIMEOUT):
            image = await self._start_cluster()
        async with runner.step(1, self._pull_timeout):
            await self._pull_all_at_once(image)
        victim = max(self._initial_nodes, key=lambda node: self._sources(node)[REGISTRY_LABEL])
        # The victim is known only after the pulls.
        self._demo.steps[2].title = f"{victim.name}, which fetched the most from the registry, is killed"
        rest = [node for node in self._initial_nodes if node is not victim]
        async with runner.step(2, DETECTION_TIMEOUT + ADVERTISE_TIMEOUT):
            started_at = trio.current_time()
            await self._cluster.stop(victim, signal.SIGKILL)
            self._demo.nodes[victim.name].is_killed = True
            await self._check_members(rest, within=DETECTION_TIMEOUT)
            await self._check_holders(rest, image)
            seconds = trio.current_time() - started_at
            self.results.append(f"The killed node was removed from the cluster within {seconds:.1f} s.")
        async with runner.step(3, START_TIMEOUT):
            runner.check(
                "the registry exited", expected=0, seen=await self._cluster.stop(registry, signal.SIGTERM)
            )
            self._demo.registry_state = "stopped"
        async with runner.step(4, START_TIMEOUT + self._pull_timeout):
            await self._join_and_pull(image, victim, rest)

    async def _start_cluster(self) -> DemoImage:
        registry = self._cluster.registry
        for node in self._initial_nodes:
            self._start(node, [other for other in self._initial_nodes if other is not node][:2])
        registry.folder.mkdir()
        tag = TagName.make(str(registry.addresses.registry), REPOSITORY, TAG)
        image = await make_image(registry.layout, tag, self._size, self._rng)
        self._demo.size = sum(blob.size for blob in image.blobs)
        self._cluster.start(registry)

        async def count_blobs() -> object:
            status = await registry.query("/status")
            return None if status is None else status["store"]["blobs"]

        await self._runner.check_soon(
            f"the registry has the image ({len(image.layers)} layers, {megabytes(image.size)})",
            count_blobs,
            expected=len(image.descriptors),
            within=START_TIMEOUT,
        )
        self._demo.registry_state = "serves"
        await self._check_members(self._initial_nodes)
        return image

    async def _pull_all_at_once(self, image: DemoImage) -> None:
        runner, initial_nodes = self._runner, self._initial_nodes
        async with trio.open_nursery() as nursery:
            for node in initial_nodes:
                nursery.start_soon(self._pull, node, image)
        count = await self._cluster.registry.metrics()
        sent = count[_SENT, "blob"]
        # On a busy machine, the node that grants a blob's fetch lease may respond so late that a second node
        # also fetches the blob.
        again = count[_REQUESTS, "blob"] - len(image.blobs)
        how_often = (
            f"each blob once{f', {again} of them twice because the machine was busy' if again else ''}"
        )
        for_all = f"{megabytes(sent)} for {len(initial_nodes)} nodes"
        runner.check(
            f"the registry sent {for_all}: {how_often}",
            expected=True,
            seen=0 <= again <= len(image.blobs) // 2,
        )
        from_registry, from_peers = self._demo.traffic_totals()
        runner.check(
            "the nodes received as many bytes from the registry as it sent", expected=sent, seen=from_registry
        )
        runner.check(
            f"{megabytes(from_peers)} went from node to node",
            expected=self._demo.size * len(initial_nodes) - sent,
            seen=from_peers,
        )
        await self._check_senders(initial_nodes, initial_nodes, Counter())
        await self._check_digests(initial_nodes, image)
        await self._check_holders(initial_nodes, image)
        self.results.append(
            f"The registry sent {for_all} that pulled in the same second. It sent {how_often}."
        )

    async def _join_and_pull(self, image: DemoImage, victim: DemoNode, rest: Sequence[DemoNode]) -> None:
        newcomer = self._newcomer
        # Include the dead node in the seeds, as a static configuration would.
        self._start(newcomer, [victim, rest[0]])
        await self._check_members([*rest, newcomer])
        before = await _uploaded(rest)
        await self._pull(newcomer, image)
        sources = self._sources(newcomer)
        self._runner.check(
            f"all {megabytes(sources.total())} came from {_abbreviate(list(sources))}, and none from "
            f"{victim.name}, which was killed",
            expected=self._demo.size,
            seen=sum(sources[node.name] for node in rest),
        )
        await self._check_senders([newcomer], rest, before)
        await self._check_digests([newcomer], image)

    def _start(self, node: DemoNode, seeds: Sequence[DemoNode]) -> None:
        self._demo.nodes[node.name] = NodeState(node.name)
        self._cluster.start(node, seeds)

    async def _pull(self, node: DemoNode, image: DemoImage) -> None:
        shown, started_at = self._demo.nodes[node.name], trio.current_time()
        shown.is_pulling = True
        try:
            await node.pull(Reference.parse(str(image.name)))
            shown.pull_seconds = trio.current_time() - started_at
            # The node learns of the last bytes from its store, a moment after the pull has ended.
            with trio.move_on_after(ADVERTISE_TIMEOUT):
                while shown.by_source.total() < self._demo.size:
                    await trio.sleep(CHECK_INTERVAL)
                    await update_sources(node, shown)
        finally:
            shown.is_pulling = False

    async def _check_senders(
        self, readers: Sequence[DemoNode], senders: Sequence[DemoNode], before: Counter[str]
    ) -> None:
        """Check the readers' sources against what each sender has written to its sockets since `before`.

        A sender may have written more: a manifest, or a piece that another node delivered first.
        """
        credited = sum((self._sources(node) for node in readers), Counter[str]())
        del credited[REGISTRY_LABEL]

        async def poll() -> object:
            return dict(credited - (await _uploaded(senders) - before))

        await self._runner.check_soon(
            "each source's own counter confirms the bytes that are credited to it",
            poll,
            expected={},
            within=ADVERTISE_TIMEOUT,
        )

    def _sources(self, node: DemoNode) -> Counter[str]:
        return self._demo.nodes[node.name].by_source

    async def _check_members(self, nodes: Sequence[DemoNode], *, within: float = START_TIMEOUT) -> None:
        """Check that each of `nodes` lists exactly these nodes as live members and on its hash ring."""

        async def poll() -> object:
            return {node.name: await _seen_by(node) for node in nodes}

        names = sorted(node.name for node in nodes)
        await self._runner.check_soon(
            f"all {len(nodes)} nodes see the same {len(nodes)} live members",
            poll,
            expected={node.name: (names, names) for node in nodes},
            within=within,
        )

    async def _check_holders(self, nodes: Sequence[DemoNode], image: DemoImage) -> None:
        """Check that the cluster reports `nodes`, and no other node, as having each blob of the image."""

        async def poll() -> object:
            queried = self._rng.choice(self._cluster.running_nodes())
            responses = [await queried.query("/holders", key=str(blob.digest)) for blob in image.descriptors]
            return [
                response and sorted(holder["name"] for holder in response["holders"])
                for response in responses
            ]

        names = sorted(node.name for node in nodes)
        await self._runner.check_soon(
            f"the cluster reports that each blob is stored on {_abbreviate(names)}",
            poll,
            expected=[names] * len(image.descriptors),
            within=ADVERTISE_TIMEOUT,
        )

    async def _check_digests(self, nodes: Sequence[DemoNode], image: DemoImage) -> None:
        """Check that each of `nodes` has every blob of the image on disk, with the correct digest."""
        self._runner.check(
            f"all digests verified on {_abbreviate([node.name for node in nodes])}",
            expected=[[]] * len(nodes),
            seen=[
                await trio.to_thread.run_sync(invalid_blobs, node.layout, image.descriptors) for node in nodes
            ],
        )


async def _uploaded(nodes: Sequence[DemoNode]) -> Counter[str]:
    return Counter({node.name: (await node.metrics())[_UPLOADED] for node in nodes})


async def _seen_by(node: DemoNode) -> object:
    members, ring = await node.query("/members"), await node.query("/ring")
    if members is None or ring is None:
        return "no response"
    alive = sorted(member["name"] for member in members["members"] if member["state"] == "alive")
    return alive, sorted(member["name"] for member in ring["members"])


def _abbreviate(names: Sequence[str]) -> str:
    if len(names) > MAX_NAMES_SHOWN:
        return f"{len(names)} nodes"
    *most, last = by_number(names)
    return f"{', '.join(most)} and {last}" if most else last
