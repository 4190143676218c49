"""Whether this node is ready to be containerd's mirror, and what is wrong with it, seen from above.

Alone is ready: a cluster of one is a whole cluster, and a node that waited for others
to become ready could never be the first. containerd being down is no reason either,
as long as what it held can be read from disk.

Rooms that judge themselves add their own findings.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

import trio

from spegel_gossip.config import NodeConfig
from spegel_gossip.config.values import Store
from spegel_gossip.diagnostics.doctor import machine
from spegel_gossip.hosts.files import why_unasked
from spegel_gossip.membership.gossip.joining import SeedFailure
from spegel_gossip.registry.mirror import LastPulls
from spegel_gossip.stores.containerd.hosts_check import ConfigurationFollower
from spegel_gossip.stores.content import ContentStore
from spegel_gossip.util.findings import Check, Finding, Level, some_of
from spegel_gossip.util.health import Health

SEED_PATIENCE = 1.0
"""Seconds after the start for which a seed is waited for before the node is ready without one."""

MAX_REMEDIES = 3
"""Seeds for which a finding says what to do."""

POOR_HEALTH = 3
"""Lifeguard's score above which this node is starved, and not just late once."""

FREEZE_MEMORY = 900.0
"""Seconds for which a node that was held up says so."""


@dataclass(slots=True, kw_only=True)
class Readiness:
    """Judges the node's health from its parts' state, each time it is asked."""

    store: ContentStore
    needs_seed: Callable[[], bool]
    """Whether the settings name anybody else."""

    has_company: Callable[[], bool]
    """Whether a seed was reached, or another member is known."""

    remembered: Sequence[str]
    """Where others were before this node was restarted, if the settings do not name all."""

    seed_failures: Callable[[], Sequence[SeedFailure]]
    concerns: Sequence[str]
    """What was found wrong at the start and does not mend itself."""

    _listening_at: float | None = field(default=None, init=False)
    _is_stopping: bool = field(default=False, init=False)

    def listening(self, now: float) -> None:
        """Note that every listener is open."""
        self._listening_at = now

    def stopping(self) -> None:
        """Note that the node is on its way out: containerd should go elsewhere."""
        self._is_stopping = True

    def check(self) -> Health:
        """Return the health at this moment."""
        if self._is_stopping:
            return Health(is_ready=False, reasons=("shutting down",))
        if self._listening_at is None:
            return Health(is_ready=False, reasons=("starting: the listeners are not open yet",))
        reasons: list[str] = []
        is_ready = True
        availability = self.store.availability()
        if availability.reason:
            reasons.append(availability.reason)
            is_ready = availability.is_readable
        loneliness = self._loneliness()
        if loneliness is not None:
            if trio.current_time() < self._listening_at + SEED_PATIENCE:
                is_ready = False
            reasons.append(f"{loneliness.summary}: this node serves what it has and goes on trying")
        return Health(is_ready=is_ready, reasons=(*reasons, *self.concerns))

    def findings(self) -> Iterator[Finding]:
        """Yield how it stands with the seeds."""
        summary = (
            "another node was found" if self.has_company() else "this node is alone: no seed names another"
        )
        yield self._loneliness() or Check.SEEDS.ok(summary)

    def _loneliness(self) -> Finding | None:
        """Return who should be there and is not; None where all is well."""
        if self.has_company():
            return None
        if self.needs_seed():
            failures = self.seed_failures()
            reasons = [f"{one.seed}: {one.reason}" for one in failures]
            remedies = list(dict.fromkeys(one.remedy for one in failures[:MAX_REMEDIES]))
            return Check.SEEDS.fail(
                f"no seed reached ({some_of(reasons)})" if reasons else "no seed reached yet",
                "; ".join(remedies) or "wait a moment, or look whether the seeds run",
            )
        if not self.remembered:
            return None
        return Check.SEEDS.warn(
            f"this node is alone: nobody answers at {some_of(self.remembered)}, where others were",
            "look whether they run; if they were taken away for good, do nothing",
        )


@dataclass(frozen=True, slots=True)
class MirrorUse:
    """Whether containerd asks this mirror."""

    _config: NodeConfig
    _configuration: ConfigurationFollower

    def findings(self) -> Iterator[Finding]:
        """Yield what is so for all registries."""
        found = list(self._configuration.findings())
        yield from found
        if self._config.write_hosts or any(one.check is Check.HOSTS_READ for one in found):
            return
        # A few small files: those who change them want to see at once that it helped.
        if (unasked := why_unasked(self._configuration.directories, self._config.mirror)) is not None:
            yield unasked

    @property
    def keeps_layers(self) -> bool:
        """Whether a layer that came is still here."""
        found = self._configuration.findings()
        return not any(one.check is Check.LAYERS_KEPT and one.level is Level.FAIL for one in found)

    async def obstacle(self, registry: str) -> Finding | None:
        """Return why containerd does not ask for images of a registry; None if it does, or nobody knows."""
        for finding in self.findings():
            if finding.check is Check.HOSTS_READ and finding.level is not Level.OK:
                return finding
        directories = self._configuration.directories
        return await trio.to_thread.run_sync(why_unasked, directories, self._config.mirror, registry)


def unanswered(pulls: LastPulls, store: ContentStore) -> Iterator[Finding]:
    """Yield which images containerd wanted, and got from nowhere."""
    # Of an image that is here, containerd asks no more than what its tag names.
    names = [str(name) for name in pulls.unanswered() if name not in store.tags()]
    if names:
        yield Check.IMAGE.warn(
            f"containerd asked for {some_of(names)} in vain",
            f"`spegel-gossip doctor {names[0]}` says what the registry answers",
        )


class NodeChecks:
    """The checks that no single room can make."""

    def __init__(self, config: NodeConfig, store: ContentStore, local_health: Callable[[], int]) -> None:
        """Take the settings, what this node holds, and Lifeguard's score of it at any moment."""
        self._config = config
        self._store = store
        self._local_health = local_health
        self._froze_at = -FREEZE_MEMORY
        self._froze_for = 0.0

    def froze(self, seconds: float) -> None:
        """Take in that this process was not run for a while."""
        self._froze_at, self._froze_for = trio.current_time(), seconds

    def findings(self) -> Iterator[Finding]:
        """Return what is so now."""
        yield self._content()
        yield machine.state_dir(self._config.state_dir)
        yield self._node()
        yield self._plaintext()

    def _content(self) -> Finding:
        kind = "containerd" if self._config.store is Store.CONTAINERD else "the image layout"
        availability = self._store.availability()
        if not availability.reason:
            if self._config.store is Store.CONTAINERD and (
                full := machine.full_disk(self._config.containerd_root)
            ):
                return full
            name = f"{kind} {availability.version}".strip()
            return Check.CONTAINERD.ok(f"{name} answers, and its content can be read")
        level = Level.WARN if availability.is_connected and availability.is_readable else Level.FAIL
        return machine.complaint(Check.CONTAINERD, availability.reason, level=level)

    def _node(self) -> Finding:
        age = trio.current_time() - self._froze_at
        if age < FREEZE_MEMORY:
            return Check.NODE.warn(
                f"this process was not run for {self._froze_for:.0f} s, {age:.0f} s ago; "
                "others may take it for dead",
                "look for a paused machine or container, or one without processor time",
            )
        if self._local_health() > POOR_HEALTH:
            return Check.NODE.warn(
                "this node misses answers that others get",
                f"give it more processor time ({os.cpu_count()} cores here), or look at its network",
            )
        return Check.NODE.ok("the node runs, and on time")

    def _plaintext(self) -> Finding:
        if not self._config.plaintext:
            return Check.PLAINTEXT.ok("peers need the cluster's key")
        return Check.PLAINTEXT.warn(
            "whoever reaches the peer port is believed, because of --plaintext",
            plaintext_remedy(self._config),
        )


def plaintext_remedy(config: NodeConfig) -> str:
    """Return the next step of a node that runs in plaintext towards a cluster with a key."""
    if config.cluster_key_file is None:
        return "give --cluster-key-file to all nodes"
    return "once all nodes have the key, take --plaintext away from them"
