"""Judges each pull of a scenario against the same pull without mirrors.

A pull may take longer with mirrors, and so meet a fault that it escapes without them. That excuses it only if
the fault began before the pull was late.
"""

import math
from dataclasses import dataclass

from simulation.cluster import Run, run
from simulation.content import release_of
from simulation.registry import Catalog
from simulation.scenario import (
    Corrupt,
    DeclareOutage,
    Import,
    NodeFault,
    Partition,
    Push,
    RegistryFault,
    Remove,
    Scenario,
)

RULES = WRONG, FAILED, LATE, NO_COVER, CRASHED = "wrong image", "failed", "late", "no outage cover", "crashed"

EXCEPTED = "late by a known exception"
"""Over the bound, but no further than docs/architecture.md admits. These pulls fail no search."""

SLACK = 3
"""A pull may take twice its time without mirrors, plus this many seconds."""

REQUEST_CPU_SECONDS = 0.01
"""What a mirror that is short of CPU may spend on each request, if only to respond with 404."""

SPREAD_SECONDS = 2
"""The time that news has to reach all nodes."""

TIMEOUT_MEMORY = 8.5
"""Seconds for which the cluster may resolve names after connections have timed out."""

PROBE_HESITATION = 1.5
"""If each response takes this many seconds, a probe cannot find out whether a registry has an image."""

TRIAL_BYTES = 16 << 20
"""What a cluster may spend on finding out how fast a registry is."""

CHECK_MEMORY = 10
"""Seconds for which a mirror relies on a good check of a registry."""

SHORT_PAUSE = 3
_INSTANT = 0.001
_OWN_RUNTIME = {"node dies", "containerd dies", "containerd hangs"}


@dataclass(frozen=True)
class Finding:
    rule: str
    circumstance: str
    text: str
    position: int | None = None
    """The pull's position in the scenario's events."""

    @property
    def kind(self):
        return f"{self.rule}: {self.circumstance}"


@dataclass
class Verdict:
    scenario: Scenario
    control: Run
    mirrored: Run
    findings: list

    def seconds(self, position):
        """Return the time of a pull without mirrors and with them, which is infinite if it fails."""
        start = self.scenario.events[position].at
        return tuple(_success_at(one.pulls[position]) - start for one in (self.control, self.mirrored))

    @property
    def copies(self):
        """How often the registries sent each blob that was pulled, on average."""
        return self.mirrored.registry_bytes / max(self.mirrored.needed_bytes, 1)

    def copies_of(self, image):
        """Return how often the registries sent the layers of an image."""
        parts = set(image.layers)
        return sum(self.mirrored.fetched[one] for one in parts) / sum(one.size for one in parts)


def judge(scenario):
    catalog = Catalog()
    control, mirrored = (run(scenario, catalog, has_mirrors=one) for one in (False, True))
    verdict = Verdict(scenario, control, mirrored, [])
    verdict.findings += findings_of(verdict, catalog)
    return verdict


def findings_of(verdict, catalog):
    crashes = {
        text.strip().splitlines()[-1][:80]: f"n{node}: {text}" for node, text in verdict.mirrored.crashes
    }
    yield from (Finding(CRASHED, *crash) for crash in crashes.items())
    for position in sorted(verdict.mirrored.pulls):
        yield from _Judge(verdict, catalog, position).findings()


def _success_at(attempts):
    return attempts[-1].ended_at if attempts[-1].digest else math.inf


def _overlap(event, start, end):
    return max(0, min(end, event.at + event.duration) - max(start, event.at))


class _Judge:
    def __init__(self, verdict, catalog, position):
        self._verdict, self._scenario, self._position = verdict, verdict.scenario, position
        self._pull = pull = self._scenario.events[position]
        self._control, self._attempts = verdict.control.pulls[position], verdict.mirrored.pulls[position]
        self._settings = dict(self._scenario.settings)
        self._policy = self._settings.get("resolve-policy", "").rpartition("=")[2]
        self._registry = pull.name.partition("/")[0]
        pushes = [*(Push(-math.inf, image) for image in self._scenario.images), *self._events(Push)]
        pushes = sorted((one for one in pushes if one.image.name == pull.name), key=lambda one: one.at)
        self._versions = [(one.at, catalog.build(one.image).root["digest"]) for one in pushes]
        self._imports = [
            (one.at, catalog.build(one.image).root["digest"])
            for one in self._events(Import)
            if one.image.name == pull.name
        ]
        self._is_private = any(one.image.is_private for one in pushes)
        self._is_allowed = pull.has_login or not self._is_private
        self._layers = max((one.image.layers for one in pushes), key=len, default=())
        self._is_measured = position in verdict.mirrored.measured
        self._registry_faults = [
            one
            for one in self._events(RegistryFault)
            if one.registry == self._registry and one.node in {None, pull.node}
        ]
        self._runtime_faults = [
            one for one in self._events(NodeFault) if one.node == pull.node and one.kind in _OWN_RUNTIME
        ]

    def findings(self):
        checks = {WRONG: self._wrong, FAILED: self._failed, LATE: self._late, NO_COVER: self._uncovered}
        pull = self._pull
        for rule, check in checks.items():
            if (rule == WRONG or pull.cancel_after == math.inf) and (text := check()):
                text = f"n{pull.node} pulls {pull.name} at {pull.at:g} s: {text}"
                exception = rule == LATE and self._exception()
                kind = (EXCEPTED, exception) if exception else (rule, self._circumstance(rule))
                yield Finding(*kind, text, self._position)
                return

    def _events(self, *kinds):
        return [event for event in self._scenario.events if isinstance(event, kinds)]

    # Rule 1: the image that the registry gives, apart from the exceptions in docs/security.md.

    def _wrong(self):
        attempt = self._attempts[-1]
        if attempt.digest is None or not attempt.is_resolved_by_mirror:
            return None
        current = self._digests_between(attempt.started_at, attempt.ended_at)
        if self._is_allowed and attempt.digest in current:
            return None
        if self._policy == "registry":
            return "the cluster resolved the name against the policy"
        is_in_doubt = any(_overlap(one, self._pull.at, attempt.ended_at) for one in self._registry_faults)
        is_in_doubt |= any(
            one.host == self._registry and one.hesitation >= PROBE_HESITATION
            for one in self._scenario.registries
        )
        is_in_doubt |= self._is_private and not any(
            one.digest
            and not one.is_resolved_by_mirror
            and one.ended_at + SPREAD_SECONDS < attempt.started_at
            for _, one in self._attempts_of_name()
        )
        if any(digest == attempt.digest for _, digest in self._imports):
            is_pushed = self._digests_between(attempt.started_at, attempt.started_at)
            if is_pushed and self._is_allowed and not (is_in_doubt or self._may_resolve(attempt)):
                return "it gets an import, although the registry has the name"
            return self._older_import(attempt)
        if not self._may_resolve(attempt):
            return "it gets an old image" if self._is_allowed else "it succeeds without a login"
        return self._rollback(attempt)

    def _digests_between(self, start, end):
        ends = [at for at, _ in self._versions[1:]] + [math.inf]
        return {
            digest
            for (at, digest), until in zip(self._versions, ends, strict=False)
            if at <= end and until >= start
        }

    def _may_resolve(self, attempt):
        start, end = attempt.started_at, attempt.ended_at
        declared = [one for one in self._events(DeclareOutage) if one.registry == self._registry]
        if self._policy == "cluster" or any(_overlap(one, start - SPREAD_SECONDS, end) for one in declared):
            return True
        for fault in self._registry_faults:
            if fault.kind == 429 or fault.requests in {"anonymous", "blobs"}:
                if _overlap(fault, start, end) and self._follows_failure(attempt):
                    return True
            elif fault.kind != "late" and _overlap(
                fault, start - TIMEOUT_MEMORY * (fault.kind == "unreachable"), end
            ):
                return True
        return False

    def _follows_failure(self, attempt):
        return any(
            one.digest is None and min(one.ended_at, pull.at + pull.cancel_after) <= attempt.started_at
            for pull, one in self._attempts_of_name()
            if pull.node == self._pull.node
        )

    def _attempts_of_name(self):
        for position, attempts in self._verdict.mirrored.pulls.items():
            if (pull := self._scenario.events[position]).name == self._pull.name:
                yield from ((pull, one) for one in attempts)

    def _rollback(self, attempt):
        order = [digest for _, digest in self._versions]
        for pull, earlier in self._attempts_of_name():
            is_confirmed = earlier.digest in order and not earlier.is_resolved_by_mirror
            if (
                is_confirmed
                and order.index(earlier.digest) > order.index(attempt.digest)
                and earlier.ended_at + SPREAD_SECONDS < attempt.started_at
                and self._are_connected(pull.node, pull.at, attempt.ended_at)
            ):
                return f"the tag rolls back from the image that n{pull.node} pulled at {pull.at:g} s"
        return None

    def _older_import(self, attempt):
        imported_at = max(at for at, digest in self._imports if digest == attempt.digest)
        for one in self._events(Import):
            if (
                one.image.name == self._pull.name
                and imported_at + SPREAD_SECONDS < one.at < attempt.started_at - SPREAD_SECONDS
                and self._are_connected(one.node, one.at, attempt.ended_at)
                and not self._events(Remove)
            ):
                return f"it gets an older import than the one on n{one.node}"
        return None

    def _are_connected(self, other, start, end, *, pause=0):
        """Return whether this node and another are in working order from ten seconds before `start`."""
        nodes = {other, self._pull.node}
        return not any(
            _overlap(fault, start - 10, end)
            for fault in self._events(NodeFault, Partition)
            if isinstance(fault, Partition)
            or (fault.node in nodes and not (fault.kind == "mirror hangs" and fault.duration <= pause))
        )

    # Rules 2 and 3: no more attempts, and at most twice the time plus 3 s.

    def _failed(self):
        control, attempts = self._control, self._attempts
        failures = [one for one in attempts if one.digest is None and one.ended_at < math.inf]
        if _success_at(control) == math.inf or len(failures) < len(control) or self._meets_later_fault():
            return None
        extra = (one for one in failures[len(control) - 1 :] if not self._lacks_runtime(one))
        if all(map(self._is_first_to_find_corruption, extra)):
            return None
        return f"attempt {len(control)} fails ({failures[len(control) - 1].error}), but not without mirrors"

    def _lacks_runtime(self, attempt):
        return any(
            fault.at <= attempt.started_at <= fault.at + fault.duration + _INSTANT
            for fault in self._runtime_faults
        )

    def _is_first_to_find_corruption(self, attempt):
        """A corrupt copy fails one pull, and those that began before that one's failure was known."""
        found_at = sorted(
            one.ended_at
            for attempts in self._verdict.mirrored.pulls.values()
            for one in attempts
            if "commit digest" in one.error
        )[: len(self._events(Corrupt))]
        return "commit digest" in attempt.error and any(
            attempt.started_at <= at + SPREAD_SECONDS for at in found_at
        )

    def _late(self):
        without, actual = self._verdict.seconds(self._position)
        if without == math.inf or self._may_stay_with_peers() or len(self._attempts) > len(self._control):
            return None
        if any(abs(one.at + one.duration - self._pull.at) < _INSTANT for one in self._runtime_faults):
            return None  # chance decides whether containerd is back
        if self._pull.at + actual <= self._deadline() or self._meets_later_fault():
            return None
        return f"it takes {actual:.1f} s, against {without:.1f} s without mirrors"

    def _may_stay_with_peers(self):
        is_trial_costly = not self._is_measured and any(layer.size > TRIAL_BYTES for layer in self._layers)
        is_forbidden = self._settings.get("bypass-slow-peers") == "false"
        return is_trial_costly or is_forbidden or self._attempts[-1].is_resolved_by_mirror

    def _deadline(self):
        pull, ended_at = self._pull, min(self._attempts[-1].ended_at, 1e6)
        deadline = self._bound(self._position)
        if (cpu := self._scenario.nodes[pull.node].cpu) is not None:
            names = {self._scenario.events[position].name for position in self._concurrent_pulls()}
            others = [image.layers for image in self._scenario.images if image.name in names - {pull.name}]
            deadline += sum(len(one) + 3 for one in (self._layers, *others)) * REQUEST_CPU_SECONDS / cpu
        for fault in self._events(NodeFault):
            if fault.node == pull.node and fault.kind == "mirror hangs":
                deadline += _overlap(fault, pull.at, ended_at)
        return deadline + self._wait_for_other_pulls()

    def _exception(self):
        """Name the documented exception that covers a late pull, if any."""
        ended_at, deadline = self._attempts[-1].ended_at, self._deadline()
        bounds = [self._bound(position) for position in self._concurrent_pulls()]
        if any(ended_at <= bound < math.inf for bound in bounds):
            return "containerd's queue"
        nodes = self._scenario.nodes
        fastest = max(node.down for node in nodes)
        slow = [one for one in nodes if one.cpu or one.route or min(one.down, one.up or one.down) < fastest]
        return (
            "two faults at once"
            if len(slow + self._active_faults()) > 1 and ended_at <= deadline + SLACK
            else None
        )

    def _concurrent_pulls(self):
        """Return the positions of the other pulls that share this one's node and time."""
        return [
            position
            for position, attempts in self._verdict.mirrored.pulls.items()
            if position != self._position
            and self._scenario.events[position].node == self._pull.node
            and any(
                one.started_at < self._attempts[-1].ended_at and one.ended_at > self._pull.at
                for one in attempts
            )
        ]

    def _active_faults(self):
        start, end = self._pull.at - 1, min(self._attempts[0].ended_at, self._pull.at + 150)
        return [one for one in self._events(NodeFault, Partition, RegistryFault) if _overlap(one, start, end)]

    def _bound(self, position):
        start, ended_at = (
            self._scenario.events[position].at,
            self._verdict.control.pulls[position][-1].ended_at,
        )
        return start + 2 * (ended_at - start) + SLACK

    def _wait_for_other_pulls(self):
        """Return for how long this pull shares its node with pulls that it does not meet without mirrors.

        Only the time within the bounds counts, or else two late pulls would excuse each other.
        """
        start, end, shared = self._pull.at, self._attempts[-1].ended_at, 0
        for position, attempts in self._verdict.mirrored.pulls.items():
            other, control_end = (
                self._scenario.events[position],
                self._verdict.control.pulls[position][-1].ended_at,
            )
            is_apart = control_end <= start or _success_at(self._control) <= other.at < self._bound(
                self._position
            )
            if other.node == self._pull.node and position != self._position and is_apart:
                until = min(end, attempts[-1].ended_at, self._bound(position))
                shared = max(shared, until - max(start, other.at))
        return shared

    def _meets_later_fault(self):
        pairs = list(zip(self._control, self._attempts, strict=False))
        spans = [(control.ended_at, one.ended_at) for control, one in pairs]
        spans.append((self._control[-1].started_at, pairs[-1][1].ended_at))
        changes = [fault.at for fault in (*self._runtime_faults, *self._registry_faults)]
        # A delay takes precedence over an error, so its end can uncover one.
        changes += [
            delay.at + delay.duration
            for delay in self._registry_faults
            for error in self._registry_faults
            if delay.kind == "late" != error.kind
            and error.at <= delay.at + delay.duration < error.at + error.duration
        ]
        return any(
            start < at <= min(end + _INSTANT, self._deadline()) for at in changes for start, end in spans
        )

    # Rule 4: a held image pulls in a plain outage.

    def _uncovered(self):
        pull, end = self._pull, self._pull.at + 60
        for fault in self._registry_faults:
            is_plain = fault.node is None and fault.requests == "all" and fault.kind not in {"late", 429}
            lasts = fault.at <= pull.at and end <= fault.at + fault.duration
            if is_plain and lasts and self._policy != "registry" and self._is_held(fault.at):
                for one in self._attempts:
                    if one.is_resolved_by_mirror and one.digest is None:
                        return f"the cluster resolves the name in an outage, but the pull fails ({one.error})"
                allowed = 3 if fault.kind == "silent" else 2
                has_failed = len(self._attempts) > allowed or self._attempts[-1].digest is None
                if has_failed and pull.retries + 1 >= allowed and not self._waits_for_timeouts(fault):
                    error = self._attempts[:allowed][-1].error
                    return f"the registry is down ({fault.kind}), and attempt {allowed} fails ({error})"
        return None

    def _waits_for_timeouts(self, fault):
        """Return whether containerd rightly tries first, and its timeouts outlast the run."""
        node, events = self._pull.node, self._scenario.events
        starts = [one.at + one.duration for one in self._events(NodeFault) if one.node == node]
        pulls = [
            one[-1].ended_at
            for at, one in self._verdict.mirrored.pulls.items()
            if events[at].node == node and events[at].at < fault.at
        ]
        is_checked = (
            self._pull.at - max([-self._scenario.age, *starts, *pulls]) <= CHECK_MEMORY + SPREAD_SECONDS
        )
        times_out = release_of(self._scenario.nodes[node].containerd) >= (2, 3)
        return self._attempts[-1].ended_at == math.inf and (
            is_checked or (fault.kind == "silent" and times_out)
        )

    def _is_held(self, down_at):
        """Return whether a working node has the tag's only candidate, which a pull has confirmed."""
        current = self._digests_between(down_at, down_at)
        holders = self._verdict.mirrored.holders[self._position]
        if self._events(Corrupt, Remove) or self._imports:
            return False
        return any(
            one.digest in current
            and holders.get(pull.node) == one.digest
            and one.ended_at + SPREAD_SECONDS < down_at
            and self._are_connected(pull.node, pull.at, self._pull.at + 60, pause=SHORT_PAUSE)
            for pull, one in self._attempts_of_name()
        )

    def _circumstance(self, rule):
        """Name what is most unusual around the pull. Only shrinking shows whether it is the cause."""
        pull, nodes = self._pull, self._scenario.nodes
        names = [_name(one, pull.node) for one in self._active_faults()]
        if rule == WRONG:
            traits = {
                "declared outage": self._events(DeclareOutage),
                "clocks differ": any(node.clock for node in nodes),
            }
            return next((name for name, applies in traits.items() if applies), [*names, "no fault"][0])
        traits = {
            "corrupt copy": any("commit digest" in one.error for one in self._attempts),
            "own mirror short of CPU": nodes[pull.node].cpu,
            **dict.fromkeys(names, True),
            "peer short of CPU": any(node.cpu for node in nodes),
            "slow route to the registry": any(node.route for node in nodes),
            "uneven links": len({(node.down, node.up or node.down) for node in nodes}) > 1,
        }
        name = next((name for name, applies in traits.items() if applies), "no fault")
        return name + ", registry not measured" * (rule == LATE and not self._is_measured)


def _name(fault, node):
    if isinstance(fault, Partition):
        return "partition"
    if isinstance(fault, RegistryFault):
        return f"registry {fault.kind}" + " for a peer" * (fault.node not in {None, node})
    return f"{'own' if fault.node == node else 'peer'} {fault.kind}"
