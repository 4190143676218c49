"""Holds a pull to the bound: twice its time without mirrors, plus 3 s.

Each exception in docs/internals/exceptions.md excuses only the seconds that its cause has taken.
"""

import math
from dataclasses import replace

from simulation.clock import BYTE_SECONDS
from simulation.faults import (
    faults_between,
    node_faults,
    overlap,
    registry_faults,
    runtime_faults,
    slow_nodes,
    trials,
    without,
)
from simulation.scenario import ChangeRate, Pull, Push, Registry
from simulation.verdict import LATE, success_at

SLACK = 3
REQUEST_CPU_SECONDS = 0.01
"""What a mirror that is short of CPU may spend on each request, if only to respond with 404."""

UNDER_WAY_BYTES = 2 << 20
"""What such a mirror may have to receive and pass on for a download, while that moves to the registry."""

TRIAL_BYTES = 16 << 20
"""What a cluster may spend on finding out how fast a registry is."""

STALL_SECONDS, LAST_RESORT_SECONDS = 10, 30
"""How long a pull that stays with slow peers waits for silent ones, and one that the cluster resolved."""

DROPPED_CHECK_SECONDS = 4
"""How long a pull waits for a check that gets no connection."""

FIRST_RATE_SECONDS = 2
"""By how much a pull may miss the bound if its deadline rests on a registry's first, small downloads."""

CATCH_UP_SECONDS = 1
"""How long the other pulls of a repository wait after a trial."""

SWITCH_ROUND_TRIPS = 30
"""The probe of a hosted registry and the trial after it each need connections, a token and slow start."""

HERD_SECONDS, CLEAR_RATIO = 1, 5
"""Pulls that start this close together relay pieces, and so notice a link that is this many times slower."""

INSTANT = 0.001
LATER_FAULT = "a fault that it escapes without mirrors"


def bound(pull, control):
    """Return the time by which a pull must end, given its attempts without mirrors."""
    return pull.at + 2 * (control[-1].ended_at - pull.at) + SLACK


class Timing:
    def __init__(self, verdict, position):
        self._verdict, self._scenario, self._position = verdict, verdict.scenario, position
        self._pull = pull = verdict.scenario.events[position]
        self._control, self._attempts = verdict.control.pulls[position], verdict.mirrored.pulls[position]
        self._ended_at = min(success_at(self._attempts), pull.at + pull.cancel_after)
        self._log = self._attempts[-1].log

    @property
    def is_over_bound(self):
        return success_at(self._control) < math.inf and self._ended_at > self._bound(self._position)

    @property
    def has_ended(self):
        """Whether the pod got its image or was deleted. No exception covers any other pull."""
        return self._ended_at < math.inf

    def exception(self, judge):
        """Name the exception that covers a pull over the bound, if any. `judge` runs another scenario."""
        if self.meets_later_fault() or self._races_with_runtime():
            return LATER_FAULT
        delays = self._own_delays() | self._delays_with_peers()
        excess = self._ended_at - self._bound(self._position) - sum(delays.values())
        if excess <= 0:
            return max(delays, key=delays.get)
        if excess <= self._queued_seconds():
            return "containerd's queue"
        if excess <= self._seconds_behind_other_trials():
            return "another pull's trial on its node"
        if self._is_due_to_moved_tag(judge):
            return "a retry without mirrors gets a newer image"
        if excess <= self._unmeasured_gain(judge):
            return "the registry is faster than ever measured"
        if excess <= self._seconds_to_switch() and not self._is_late_in(judge(self._with_near_registry())):
            return "leaving a slow route for a far registry"
        if excess <= SLACK and self._needs_two_faults(judge):
            return "two faults at once"
        if excess <= FIRST_RATE_SECONDS and self._has_left_by_a_first_rate():
            return "the first measurement is too low"
        return None

    def active_faults(self):
        end = min(self._attempts[0].ended_at, self._pull.at + 150)
        return faults_between(self._scenario, self._pull.at - 1, end)

    def meets_later_fault(self):
        """Return whether a fault began after the pull's end without mirrors, but before it was late."""
        pairs = list(zip(self._control, self._attempts, strict=False))
        spans = [(control.ended_at, one.ended_at) for control, one in pairs]
        upstream = registry_faults(self._scenario, self._pull)
        faults = *runtime_faults(self._scenario, self._pull), *upstream
        # A fault of new requests also spares a pull that has already sent them all.
        sent = [(self._requested_at(), pairs[-1][1].ended_at)]
        changes = [(one.at, one, spans + sent * (one in upstream and one.kind != "hangs")) for one in faults]
        # A delay takes precedence over an error, so its end can uncover one.
        changes += [
            (delay.at + delay.duration, error, spans + sent)
            for delay in upstream
            for error in upstream
            if delay.kind == "late" != error.kind
            and error.at <= delay.at + delay.duration < error.at + error.duration
        ]
        deadline = self._bound(self._position) + sum(self._own_delays().values())
        has_failed = pairs[-1][1].digest is None
        return any(
            start < at <= min(end + INSTANT, deadline)
            for at, fault, times in changes
            for start, end in times
            if has_failed or self._ended_at <= deadline + fault.duration + getattr(fault, "delay", 0)
        )

    def meets_earlier_fault(self):
        """Return whether the pull failed in a fault that it waits out in a queue without mirrors."""
        control, attempt = self._control[-1], self._attempts[: len(self._control)][-1]
        return attempt.digest is None and any(
            max(start, fault.at) <= attempt.ended_at <= fault.at + fault.duration <= end
            for fault in registry_faults(self._scenario, self._pull)
            for start, end in control.log.queued
        )

    def _requested_at(self):
        """Return when the downloads began without mirrors, perhaps for another pod on the node."""
        events, started_at = self._scenario.events, self._control[-1].started_at
        return min(
            attempts[-1].started_at
            for at, attempts in self._verdict.control.pulls.items()
            if (events[at].node, events[at].name) == (self._pull.node, self._pull.name)
            and attempts[-1].ended_at >= started_at
        )

    def _races_with_runtime(self):
        """Return whether the pull starts just as containerd returns, so that chance decides."""
        faults = runtime_faults(self._scenario, self._pull)
        return any(
            abs(one.at + one.duration - self._pull.at) < INSTANT for one in faults if "dies" in one.kind
        )

    def _own_delays(self):
        pull, node = self._pull, self._scenario.nodes[self._pull.node]
        hangs = node_faults(self._scenario, pull.node, "mirror hangs")
        pulls = [self._verdict.mirrored.pulls[one] for one in (self._position, *self._concurrent_pulls())]
        requests = sum(len(one.log.paths) for attempts in pulls for one in attempts)
        relays = min(node.slots, len({one.size for one in self._log.reads if one.size > UNDER_WAY_BYTES}))
        cpu_seconds = requests * REQUEST_CPU_SECONDS + relays * UNDER_WAY_BYTES * 2 * BYTE_SECONDS
        return {
            "own mirror frozen": sum(overlap(one, pull.at, min(self._ended_at, 1e6)) for one in hangs),
            "own mirror starved": cpu_seconds / (node.cpu or math.inf),
            "a pull that it escapes without mirrors": self._shared_seconds(),
            "a firewall drops the first check": DROPPED_CHECK_SECONDS * self._meets_unknown_firewall(),
        }

    def _meets_unknown_firewall(self):
        """Return whether probes are dropped, and no pull on the node has yet shown that to its mirror."""
        pull, events = self._pull, self._scenario.events
        absences = node_faults(self._scenario, pull.node, "mirror stops", "mirror dies")
        return self._scenario.registry(pull.registry).drops_probes and not any(
            (events[at].node, events[at].registry) == (pull.node, pull.registry)
            and success_at(one) < pull.at
            and not any(overlap(absence, events[at].at, success_at(one)) for absence in absences)
            for at, one in self._verdict.mirrored.pulls.items()
        )

    def _delays_with_peers(self):
        """Return for how long the pull has read from its peers while it could not leave them."""
        reads = self._log.reads
        if self._attempts[-1].is_resolved_by_mirror:
            return {"the cluster resolved the name": _seconds_of(reads, LAST_RESORT_SECONDS)}
        if dict(self._scenario.settings).get("bypass-slow-peers") == "false":
            return {"--no-bypass-slow-peers": _seconds_of(reads, STALL_SECONDS)}
        if seconds := self._seconds_after_failed_trial():
            return {"the registry failed a trial": seconds}
        is_unmeasured = self._verdict.mirrored.measured.get(self._position, set()) <= self._slow_peers()
        if is_unmeasured and not self._can_compare_links():
            costly = [one for one in reads if one.size > TRIAL_BYTES]
            return {"no cheap trial": _seconds_of(costly, STALL_SECONDS)}
        return {}

    def _has_left_by_a_first_rate(self):
        """Return whether the pull began without a rate, and left its peers at a deadline from a new one."""
        is_unmeasured = not self._verdict.mirrored.measured.get(self._position)
        wins = self._trials(cause="late", reason="trial_won")
        return is_unmeasured and any(self._pull.at < at <= self._ended_at for at in wins)

    def _seconds_after_failed_trial(self):
        """Return for how long the node read the image from peers, after a fault had failed a trial."""
        events, faults = self._scenario.events, registry_faults(self._scenario, self._pull)
        same = [at for at in self._concurrent_pulls() if events[at].name == self._pull.name]
        attempts = [one for at in (self._position, *same) for one in self._verdict.mirrored.pulls[at]]
        age = self._scenario.age  # reads are timed from the mirrors' start
        reads = [(one.started_at - age, one.ended_at - age) for each in attempts for one in each.log.reads]
        return _length(
            (max(start, at, self._pull.at), min(end, at + LAST_RESORT_SECONDS))
            for at in self._trials(reason="registry_failed")
            if any(overlap(one, at - INSTANT, at) for one in faults)
            for start, end in reads
        )

    def _seconds_behind_other_trials(self):
        """Return the waits after all but the last of the trials that the node has won for this repository."""
        wins = [at for at in self._trials(reason="trial_won") if self._pull.at < at <= self._ended_at]
        return min(CATCH_UP_SECONDS * len(wins[:-1]), _length(self._log.queued))

    def _trials(self, **fields):
        found = trials(self._verdict.mirrored, repository=self._pull.name.partition(":")[0], **fields)
        return [at for at, node in found if node == self._pull.node]

    def _is_due_to_moved_tag(self, judge):
        """Return whether the pull is compared with that of another image, and is on time beside its own."""
        if len(self._control) == 1 or self._attempts[-1].digest in {None, self._control[-1].digest}:
            return False
        pushes = {one for one in self._scenario.all(Push) if one.image.name == self._pull.name}
        pushes = {one for one in pushes if self._pull.at < one.at < math.inf}
        return bool(pushes) and not self._is_late_in(judge(without(self._scenario, pushes)))

    def _is_late_in(self, verdict):
        return any((one.rule, one.position) == (LATE, self._position) for one in verdict.findings)

    def _can_compare_links(self):
        """Return whether one node's uplink is far slower than the links between this pull and another."""
        pull, nodes = self._pull, self._scenario.nodes
        own = nodes[pull.node]
        herd = {
            one.node
            for one in self._scenario.all(Pull)
            if one.name == pull.name and abs(one.at - pull.at) <= HERD_SECONDS and nodes[one.node] == own
        }
        slow = [nodes[number] for number in slow_nodes(self._scenario)]
        is_clear = len(slow) == 1 and CLEAR_RATIO * (slow[0].up or slow[0].down) <= (own.up or own.down)
        return len(herd) > 1 and is_clear and slow[0].zone == own.zone

    def _slow_peers(self):
        """Return the peers whose own limits would show in their measurements of a registry."""
        limits = [min(one.down, one.disk, one.route or math.inf) for one in self._scenario.nodes]
        return {number for number, limit in enumerate(limits) if limit < limits[self._pull.node]}

    def _queued_seconds(self):
        """Return for how long the pull waited in containerd, if it ends within another pull's bound."""
        is_covered = any(self._ended_at <= self._bound(one) < math.inf for one in self._concurrent_pulls())
        return _length(self._log.queued) if is_covered else 0

    def _unmeasured_gain(self, judge):
        """Return how much later the bound is at the best rate that any earlier pull has met."""
        scenario, pull = self._scenario, self._pull
        changes = [one for one in scenario.all(ChangeRate) if one.registry == pull.registry]
        earlier = [one for one in scenario.all(Pull) if one.registry == pull.registry and one.at < pull.at]
        factors = (
            max([(-1, 1), *((one.at, one.factor) for one in changes if one.at <= other.at)])[1]
            for other in earlier
        )
        best = max(factors, default=math.inf)
        if not (gains := [one for one in changes if one.factor > best]):
            return 0
        events = tuple(replace(one, factor=best) if one in gains else one for one in scenario.events)
        control = judge(replace(scenario, events=events)).control
        return bound(pull, control.pulls[self._position]) - self._bound(self._position)

    def _seconds_to_switch(self):
        """Return the round trips of a switch to a hosted registry, if a pull has left a peer's slow route."""
        scenario, repository = self._scenario, self._pull.name.partition(":")[0]
        registry = scenario.registry(self._pull.registry)
        wins = trials(self._verdict.mirrored, repository=repository, cause="late", reason="trial_won")
        has_left = any(self._pull.at < at <= self._ended_at for at, _ in wins)
        if registry.is_hosted and has_left and any(one.route for one in scenario.nodes):
            return SWITCH_ROUND_TRIPS * 2 * registry.latency
        return 0

    def _with_near_registry(self):
        near = {"is_hosted": False, "latency": Registry.latency}
        return replace(
            self._scenario, registries=tuple(replace(one, **near) for one in self._scenario.registries)
        )

    def _needs_two_faults(self, judge):
        """Return whether several things are wrong, and none of them alone makes the pull late."""
        causes = {*slow_nodes(self._scenario), *self.active_faults()}
        return len(causes) > 1 and not any(
            self._is_late_in(judge(without(self._scenario, causes - {cause}))) for cause in causes
        )

    def _bound(self, position):
        return bound(self._scenario.events[position], self._verdict.control.pulls[position])

    def _concurrent_pulls(self):
        """Return the positions of the other pulls that share this one's node and time."""
        return [
            position
            for position, attempts in self._verdict.mirrored.pulls.items()
            if position != self._position
            and self._scenario.events[position].node == self._pull.node
            and any(one.started_at < self._ended_at and one.ended_at > self._pull.at for one in attempts)
        ]

    def _shared_seconds(self):
        """Return for how long this pull shares its node with pulls that it does not meet without mirrors.

        Only the time within the bounds counts, or else two late pulls would excuse each other. A pull that
        downloads nothing without mirrors, such as that of an import, has no bound.
        """
        start, shared = self._pull.at, 0
        for position in self._concurrent_pulls():
            other = self._scenario.events[position]
            is_earlier = self._verdict.control.pulls[position][-1].ended_at <= start
            is_later = success_at(self._control) <= other.at < self._bound(self._position)
            control = self._verdict.control.pulls[position]
            is_new = success_at(control) == math.inf and all(len(one.log.paths) <= 1 for one in control)
            if is_earlier or is_later or is_new:
                ended_at = self._verdict.mirrored.pulls[position][-1].ended_at
                until = min(self._ended_at, ended_at, math.inf if is_new else self._bound(position), 1e6)
                shared = max(shared, until - max(start, other.at))
        return shared


def _seconds_of(reads, patience):
    return _length((one.started_at, min(one.ended_at, one.received_at + patience)) for one in reads)


def _length(spans):
    """Return the length of the union of some spans of time."""
    total, reached = 0, -math.inf
    for start, end in sorted(spans):
        total += max(0, end - max(start, reached))
        reached = max(reached, end)
    return total
