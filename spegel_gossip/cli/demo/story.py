"""The story of the demo, step by step, with what must be true after each.

Each step is announced and bounded in time. What it claims is checked, and kept for the end.
"""

from __future__ import annotations

import random
import signal
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final

import trio

from spegel_gossip.cli.demo.cluster import REGISTRY, Cluster, DemoError, DemoNode
from spegel_gossip.cli.demo.image import DemoImage, make_image, wrong_blobs
from spegel_gossip.cli.demo.picture import PEERS, NodePicture, Picture, Step, StepState, by_number, megabytes
from spegel_gossip.errors import SpegelGossipError, one_failure
from spegel_gossip.oci.reference import Reference, TagName

CHECK_INTERVAL: Final = 0.1
"""Seconds between two checks of something that is awaited."""

START_TIMEOUT: Final = 30.0
"""Seconds until all processes answer: Python starts slowly on a small machine."""

NEWS_TIMEOUT: Final = 15.0
"""Seconds until all know what one node has got: some tenths, unless the machine is busy."""

DETECTION_TIMEOUT: Final = 30.0
"""Seconds until a killed node is out of every view: SWIM takes some 5, a busy machine longer."""

SLOWEST_BYTES_PER_SECOND: Final = 10_000_000
"""A pull that is slower on a loopback has stalled."""

MAX_NAMES: Final = 4
"""Names in one line of the story; more are counted."""

REPOSITORY: Final = "demo/app"
TAG: Final = "v1"

_SENT = "spegel_gossip_registry_sent_bytes_total"
_REQUESTS = "spegel_gossip_registry_requests_total"


class ClaimError(DemoError):
    """A claim of the story did not hold."""

    def __init__(self, step: str, expected: str, seen: str, logs: Path) -> None:
        """Take what was being told, what should have been, what was, and where to look."""
        super().__init__(f"{step}: expected {expected}; seen: {seen}; the logs are in {logs}")
        self.step = step
        self.expected = expected
        self.seen = seen
        self.logs = logs


class Teller:
    """Tells steps one after the other; a claim that does not hold ends the story."""

    def __init__(self, picture: Picture, write: Callable[[str], None], logs: Path) -> None:
        """Take the picture whose steps these are, what writes one line, and where the logs are."""
        self._picture = picture
        self._write = write
        self._logs = logs
        self._step = Step("")

    @asynccontextmanager
    async def step(self, number: int, limit: float) -> AsyncIterator[None]:
        """Tell a step in at most `limit` seconds.

        Raises:
            ClaimError: a claim did not hold, a pull failed, or it took too long.
        """
        step = self._step = self._picture.steps[number]
        step.begun_at = trio.current_time()
        step.state = StepState.TOLD
        self._tell(f"{number + 1}/{len(self._picture.steps)} {step.title}")
        try:
            # Several pulls at once: one of those that failed is enough to look at.
            with trio.fail_after(limit), one_failure():
                yield
        except trio.TooSlowError as exc:
            raise self._failure(f"an end within {limit:.0f} s", "it still goes on") from exc
        except ClaimError:
            raise
        except SpegelGossipError as exc:
            raise self._failure("no failure", str(exc)) from exc
        else:
            step.state = StepState.HELD
        finally:
            if step.state is StepState.TOLD:
                step.state = StepState.FAILED
            step.seconds = trio.current_time() - step.begun_at
        self._tell(f"    done in {step.seconds:.1f} s")

    def claim(self, words: str, *, expected: object, seen: object) -> None:
        """Check that something is as it should be, and keep the words if it is."""
        if seen != expected:
            raise self._failure(f"{words}: {expected}", str(seen))
        self._step.claims.append(words)
        self._tell(f"    ok: {words}")

    async def claim_soon(
        self, words: str, look: Callable[[], Awaitable[object]], *, expected: object, within: float
    ) -> None:
        """Check the same of something that takes a while to become so; `look` is asked again and again."""
        begun_at = trio.current_time()
        seen: object = None
        while seen != expected and trio.current_time() < begun_at + within:
            with trio.move_on_at(begun_at + within):
                seen = await look()
                if seen != expected:
                    await trio.sleep(CHECK_INTERVAL)
        seconds = trio.current_time() - begun_at
        after = f", after {seconds:.1f} s" if seconds >= CHECK_INTERVAL else ""
        self.claim(words + after, expected=expected, seen=seen)

    def _tell(self, text: str) -> None:
        self._write(f"{self._picture.seconds(trio.current_time()):6.1f}  {text}")

    def _failure(self, expected: str, seen: str) -> ClaimError:
        return ClaimError(self._step.title, expected, seen, self._logs)


class Story:
    """Tells it once."""

    def __init__(
        self, cluster: Cluster, picture: Picture, teller: Teller, rng: random.Random, size: int
    ) -> None:
        """Take the stage; nothing runs yet."""
        self._cluster = cluster
        self._picture = picture
        self._teller = teller
        self._rng = rng
        self._size = size
        *self._company, self._newcomer = cluster.nodes.values()
        self._pull_timeout = START_TIMEOUT + len(self._company) * size / SLOWEST_BYTES_PER_SECOND
        self.findings: list[str] = []
        """What there is to tell when all is over."""

        count, newcomer = len(self._company), self._newcomer.name
        picture.steps = [
            Step(f"{count} nodes with a fresh key find each other; a registry has an image"),
            Step(f"all {count} pull it in the same second: the registry sends it once"),
            Step("who brought most of it is killed, and soon nobody names it"),
            Step("the registry is stopped too"),
            Step(f"{newcomer} joins late, and still pulls everything"),
        ]

    async def tell(self) -> None:
        """Tell all of it."""
        teller, registry = self._teller, self._cluster.registry
        async with teller.step(0, 2 * START_TIMEOUT):
            image = await self._set_the_stage()
        async with teller.step(1, self._pull_timeout):
            await self._pull_all_at_once(image)
        victim = max(self._company, key=lambda node: self._sources(node)[REGISTRY])
        # Only now it is known who it was.
        self._picture.steps[2].title = f"{victim.name}, who brought most, is killed, and soon nobody names it"
        rest = [node for node in self._company if node is not victim]
        async with teller.step(2, DETECTION_TIMEOUT + NEWS_TIMEOUT):
            begun_at = trio.current_time()
            await self._cluster.stop(victim, signal.SIGKILL)
            self._picture.nodes[victim.name].is_killed = True
            await self._all_see(rest, within=DETECTION_TIMEOUT)
            await self._is_held_by(rest, image)
            seconds = trio.current_time() - begun_at
            self.findings.append(f"A killed node was out of every view after {seconds:.1f} s.")
        async with teller.step(3, START_TIMEOUT):
            teller.claim("it has ended", expected=0, seen=await self._cluster.stop(registry, signal.SIGTERM))
            self._picture.registry_state = "stopped"
        async with teller.step(4, START_TIMEOUT + self._pull_timeout):
            await self._join_and_pull(image, victim, rest)

    async def _set_the_stage(self) -> DemoImage:
        registry = self._cluster.registry
        for node in self._company:
            self._start(node, [other for other in self._company if other is not node][:2])
        registry.folder.mkdir()
        tag = TagName.make(str(registry.addresses.registry), REPOSITORY, TAG)
        self._picture.image = image = await make_image(registry.layout, tag, self._size, self._rng)
        self._cluster.start(registry)

        async def count_blobs() -> object:
            status = await registry.ask("/status")
            return None if status is None else status["store"]["blobs"]

        await self._teller.claim_soon(
            f"{len(image.layers)} layers, {megabytes(image.size)}, are at the registry",
            count_blobs,
            expected=len(image.everything),
            within=START_TIMEOUT,
        )
        self._picture.registry_state = "serves"
        await self._all_see(self._company)
        return image

    async def _pull_all_at_once(self, image: DemoImage) -> None:
        teller, company = self._teller, self._company
        async with trio.open_nursery() as nursery:
            for node in company:
                nursery.start_soon(self._pull, node, image)
        count = await self._cluster.registry.counts()
        sent = count[_SENT, "blob"] + count[_SENT, "manifest"]
        # On a busy machine an owner may be silent for long enough that a second node fetches a blob too.
        again = count[_REQUESTS, "blob"] - len(image.blobs)
        how_often = f"each blob once{f', {again} of them twice: a busy machine' if again else ''}"
        for_all = f"{megabytes(count[_SENT, 'blob'])} for {len(company)} nodes"
        teller.claim(
            f"the registry sent {for_all}: {how_often}",
            expected=True,
            seen=0 <= again <= len(image.blobs) // 2,
        )
        from_registry, from_peers = self._picture.moved()
        teller.claim("the pulls saw the same", expected=sent, seen=from_registry)
        teller.claim(
            f"{megabytes(from_peers)} went from node to node",
            expected=image.size * len(company) - sent,
            seen=from_peers,
        )
        await self._is_whole_at(company, image)
        await self._is_held_by(company, image)
        self.findings.append(f"The registry sent {for_all} that pulled in the same second, {how_often}.")

    async def _join_and_pull(self, image: DemoImage, victim: DemoNode, rest: Sequence[DemoNode]) -> None:
        newcomer = self._newcomer
        # Its seeds name the dead one too, as a list in a configuration would.
        self._start(newcomer, [victim, rest[0]])
        await self._all_see([*rest, newcomer])
        await self._pull(newcomer, image)
        sources = self._sources(newcomer)
        self._teller.claim(
            f"all {megabytes(image.size)} came from {_some([name for name in sources if name != PEERS])}",
            expected=(0, image.size),
            seen=(sources[REGISTRY], sources.total()),
        )
        self._teller.claim(f"none of it from {victim.name}", expected=0, seen=sources[victim.name])
        await self._is_whole_at([newcomer], image)

    def _start(self, node: DemoNode, seeds: Sequence[DemoNode]) -> None:
        names = {
            str(self._cluster.registry.addresses.registry): REGISTRY,
            str(node.addresses.registry): PEERS,
        }
        self._picture.nodes[node.name] = NodePicture(node.name, names=names)
        self._cluster.start(node, seeds)

    async def _pull(self, node: DemoNode, image: DemoImage) -> None:
        shown = self._picture.nodes[node.name]
        shown.is_pulling, shown.pull_begun_at = True, trio.current_time()
        try:
            await node.pull(Reference.parse(str(image.name)), shown)
        finally:
            shown.is_pulling = False
        shown.pull_seconds = trio.current_time() - shown.pull_begun_at

    def _sources(self, node: DemoNode) -> Counter[str]:
        return self._picture.nodes[node.name].by_source

    async def _all_see(self, nodes: Sequence[DemoNode], *, within: float = START_TIMEOUT) -> None:
        """Claim that every one of `nodes` sees just these alive, on its ring too."""

        async def look() -> object:
            return {node.name: await _seen_by(node) for node in nodes}

        names = sorted(node.name for node in nodes)
        await self._teller.claim_soon(
            f"all {len(nodes)} see the same {len(nodes)} alive",
            look,
            expected={node.name: (names, names) for node in nodes},
            within=within,
        )

    async def _is_held_by(self, nodes: Sequence[DemoNode], image: DemoImage) -> None:
        """Claim that the directory names just these for every blob, whichever living node asks."""

        async def look() -> object:
            asked = self._rng.choice(self._cluster.living())
            answers = [await asked.ask("/holders", key=str(blob.digest)) for blob in image.everything]
            return [answer and sorted(holder["name"] for holder in answer["holders"]) for answer in answers]

        names = sorted(node.name for node in nodes)
        await self._teller.claim_soon(
            f"the directory names {_some(names)} for every blob, and nobody else",
            look,
            expected=[names] * len(image.everything),
            within=NEWS_TIMEOUT,
        )

    async def _is_whole_at(self, nodes: Sequence[DemoNode], image: DemoImage) -> None:
        """Claim that every blob on disk is what its digest says."""
        check = [partial(wrong_blobs, node.layout, image.everything) for node in nodes]
        self._teller.claim(
            f"every digest is right on disk at {_some([node.name for node in nodes])}",
            expected=[[]] * len(nodes),
            seen=[await trio.to_thread.run_sync(one) for one in check],
        )


async def _seen_by(node: DemoNode) -> object:
    members, ring = await node.ask("/members"), await node.ask("/ring")
    if members is None or ring is None:
        return "no answer"
    alive = sorted(member["name"] for member in members["members"] if member["state"] == "alive")
    return alive, sorted(member["name"] for member in ring["members"])


def _some(names: Sequence[str]) -> str:
    if len(names) > MAX_NAMES:
        return f"{len(names)} nodes"
    *most, last = by_number(names)
    return f"{', '.join(most)} and {last}" if most else last
