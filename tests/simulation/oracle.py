"""Judges each pull of a scenario against the same pull without mirrors.

The rules for time are in `timing`, those for the registries' bytes in `copies`, and the rule for their pull
limits in `counted_downloads`.
"""

import math
import re
from functools import cache

from simulation.cluster import PATIENCE, run
from simulation.content import release_of
from simulation.copies import judge_copies
from simulation.counted_downloads import judge_counted_downloads
from simulation.faults import name_of, overlap, registry_faults, runtime_faults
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
)
from simulation.timing import INSTANT, LATER_FAULT, Timing, bound
from simulation.verdict import (
    CRASHED,
    EXCEPTED,
    FAILED,
    LATE,
    NO_COVER,
    RULES,
    WRONG,
    Finding,
    Verdict,
    success_at,
)
from spegel_gossip.resolving.outages.survey_queue import MISS_PAUSE, SURVEY_SPACING

SPREAD_SECONDS = 2
"""The time that news has to reach all nodes."""

TIMEOUT_MEMORY = 8.5
"""Seconds for which the cluster may resolve names after connections have timed out."""

CHECK_MEMORY = 10
"""Seconds for which a mirror relies on a good check of a registry."""

SURVEY_SECONDS = 2
"""The time that a mirror has to survey an image after a pull, if no other survey is in the way."""

SHORT_PAUSE = 3


def judge(scenario):
    catalog = Catalog()
    control = run(scenario, catalog, has_mirrors=False)
    patience = {
        position: PATIENCE + bound(scenario.events[position], attempts)
        for position, attempts in control.pulls.items()
        if attempts[-1].digest
    }
    verdict = Verdict(scenario, control, run(scenario, catalog, has_mirrors=True, patience=patience))
    for finding in findings_of(verdict, catalog, cache(judge)):  # the pulls of a herd share their reruns
        (verdict.findings if finding.rule in RULES else verdict.exceptions).append(finding)
    return verdict


def findings_of(verdict, catalog, judge):
    crashes = {
        text.strip().splitlines()[-1][:80]: f"n{node}: {text}" for node, text in verdict.mirrored.crashes
    }
    yield from (Finding(CRASHED, *crash) for crash in crashes.items())
    for position in sorted(verdict.mirrored.pulls):
        yield from _Judge(verdict, catalog, position).findings(judge)
    yield from judge_copies(verdict, judge)
    yield from judge_counted_downloads(verdict)


def _policy_of(name, settings):
    def matching(setting):
        pattern, _, policy = settings.get(setting, "").rpartition("=")
        return policy if pattern and re.search(pattern, name) else None

    policy = matching("resolve-policy") or "public"
    return (matching("tag-policy") or policy) if policy in {"public", "fallback"} else policy


class _Judge:
    def __init__(self, verdict, catalog, position):
        self._verdict, self._scenario, self._position = verdict, verdict.scenario, position
        self._pull = pull = self._scenario.events[position]
        self._control, self._attempts = verdict.control.pulls[position], verdict.mirrored.pulls[position]
        self._settings = dict(self._scenario.settings)
        self._policy = _policy_of(pull.name, self._settings)
        self._registry = pull.registry
        pushes = [*(Push(-math.inf, image) for image in self._scenario.images), *self._scenario.all(Push)]
        pushes = sorted((one for one in pushes if one.image.name == pull.name), key=lambda one: one.at)
        self._versions = [(one.at, catalog.build(one.image).root["digest"]) for one in pushes]
        self._imports = [
            (one.at, catalog.build(one.image).root["digest"])
            for one in self._scenario.all(Import)
            if one.image.name == pull.name
        ]
        self._is_private = any(one.image.is_private for one in pushes)
        self._is_blocked = any(one.image.blocked_with for one in pushes)
        self._lacking = {
            f"blobs/{catalog.layer(layer)['digest']}" for one in pushes for layer in one.image.lacks
        }
        self._is_allowed = pull.has_login or not self._is_private
        self._registry_faults = registry_faults(self._scenario, pull)
        self._timing = Timing(verdict, position)

    def findings(self, judge):
        """Yield the first rule that the pull breaks. A pull over the bound always yields something."""
        checks = (
            (WRONG, self._private_image),
            (WRONG, self._wrong),
            (WRONG, self._foreign_layer),
            (FAILED, self._failed),
            (NO_COVER, self._uncovered),
            (NO_COVER, self._uncovered_rate_limit),
            (NO_COVER, self._uncovered_public_image),
        )
        for rule, check in checks:
            if (rule == WRONG or self._pull.cancel_after == math.inf) and (text := check()):
                yield self._finding(rule, self._circumstance(rule), text)
                return
        if self._timing.is_over_bound:
            without, actual = self._verdict.seconds(self._position)
            text = f"it takes {actual:.1f} s, against {without:.1f} s without mirrors"
            if self._timing.has_ended and (
                exception := self._excuse_for_retry() or self._timing.exception(judge)
            ):
                yield self._finding(EXCEPTED, exception, text)
            else:
                yield self._finding(LATE, self._circumstance(LATE), text)

    def _finding(self, rule, circumstance, text):
        pull = self._pull
        return Finding(
            rule, circumstance, f"n{pull.node} pulls {pull.name} at {pull.at:g} s: {text}", self._position
        )

    # Rule 1: the registry's image, apart from the exceptions in docs/reference/name-resolution.md.

    def _private_image(self):
        """A pod never gets a private image that it would not get with no mirror. No exception covers this.

        The policy `login` lets a pod have what its login has pulled before, and others check nothing.
        """
        attempt = self._attempts[-1]
        is_checked = self._policy == "public" or (self._policy == "login" and not self._pull.has_login)
        is_pushed = attempt.digest in {digest for _, digest in self._versions}
        caches = self._scenario.registry(self._registry).caches.values()
        is_private = self._is_private and not any(one.kind == "open" for one in caches)
        if is_checked and is_private and is_pushed and attempt.is_resolved_by_mirror:
            return "it gets a private image without the registry"
        return None

    def _wrong(self):
        attempt = self._attempts[-1]
        if attempt.digest and self._is_blocked and not self._may_escape_block(attempt):
            return "it gets an image that the registry blocks"
        if attempt.digest is None or not attempt.is_resolved_by_mirror:
            return None
        current = self._digests_between(attempt.started_at, attempt.ended_at)
        if self._is_allowed and attempt.digest in current:
            return None
        if self._policy == "registry":
            return "the cluster resolved the name against the policy"
        if any(digest == attempt.digest for _, digest in self._imports):
            is_covered = self._policy in {"cluster", "fallback"} and self._may_resolve(attempt)
            if not (is_covered or self._registry.endswith(".invalid")):
                return "it gets an import that its policy does not share"
            return self._older_import(attempt)
        if attempt.digest not in {digest for _, digest in self._versions}:
            return "it gets an image that never had this name"
        if not self._may_resolve(attempt):
            return "it gets an old image" if self._is_allowed else "it succeeds without a login"
        if self._has_witnesses(attempt):
            return "it gets an old image, although other nodes reach the registry"
        return self._rollback(attempt)

    def _has_witnesses(self, attempt):
        """Return whether only this node has a fault, and every other node can see that the tag has moved."""
        scenario, registry = self._scenario, self._scenario.registry(self._registry)
        if self._policy == "cluster" or self._is_private or scenario.all(DeclareOutage, NodeFault, Partition):
            return False
        is_plain = not (registry.caches or registry.drops_probes or registry.hesitation)
        has_settled = not any(attempt.started_at - SPREAD_SECONDS < at for at, _ in self._versions)
        is_alone = all(one.node == self._pull.node for one in scenario.all(RegistryFault))
        return len(scenario.nodes) > 1 and is_plain and has_settled and is_alone

    def _foreign_layer(self):
        """containerd gives a pull any layer that its node has. Only then may the layer spread."""
        attempt = self._attempts[-1]
        if not (attempt.digest and attempt.log.paths & self._lacking):
            return None
        if any(
            one.digest and one.started_at < attempt.ended_at and not one.log.paths & self._lacking
            for _, one in self._attempts_of_name()
        ):
            return None
        return "it gets a layer that only another repository has"

    def _may_escape_block(self, attempt):
        """A block does not apply to a spare, to an image that the node has, or in an early outage."""
        on_node = [one for pull, one in self._attempts_of_name() if pull.node == self._pull.node]
        is_on_node = any(one.digest and one.started_at < attempt.started_at for one in on_node)
        if is_on_node or "min-copies" in self._settings:
            return True
        if self._policy != "cluster" and self._is_block_known():
            return False
        is_limited = any(
            one.kind == 429 and one.requests in {"all", "manifests", "downloads", "digests"}
            for one in self._registry_faults
            if overlap(one, attempt.started_at, attempt.ended_at)
        )
        return self._policy != "registry" and (is_limited or self._may_resolve(attempt))

    def _is_block_known(self):
        """Return whether this pull's first retry has met the block of a public image before any fault."""
        scenario = self._scenario
        faults = scenario.all(RegistryFault, DeclareOutage, NodeFault, Partition)
        retry, *_ = self._attempts[1:] or self._attempts
        is_visible = not (self._is_private or scenario.registry(self._registry).drops_probes)
        is_blocked = retry is not self._attempts[0] and retry.error in {"status 403", "status 412"}
        return is_visible and is_blocked and all(retry.ended_at < one.at for one in faults)

    def _digests_between(self, start, end):
        ends = [at for at, _ in self._versions[1:]] + [math.inf]
        return {
            digest
            for (at, digest), until in zip(self._versions, ends, strict=False)
            if at <= end and until >= start
        }

    def _may_resolve(self, attempt):
        start, end = attempt.started_at, attempt.ended_at
        declared = [one for one in self._scenario.all(DeclareOutage) if one.registry == self._registry]
        if self._policy == "cluster" or any(overlap(one, start - SPREAD_SECONDS, end) for one in declared):
            return True
        for fault in self._registry_faults:
            if fault.kind == 429 or fault.requests in {"anonymous", "blobs"}:
                is_covered = not (fault.kind == 429 and self._is_private)
                if is_covered and overlap(fault, start, end) and self._follows_failure(attempt):
                    return True
            elif fault.kind != "late" and overlap(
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
        for one in self._scenario.all(Import):
            if (
                one.image.name == self._pull.name
                and imported_at + SPREAD_SECONDS < one.at < attempt.started_at - SPREAD_SECONDS
                and self._are_connected(one.node, one.at, attempt.ended_at)
                and not self._scenario.all(Remove)
            ):
                return f"it gets an older import than the one on n{one.node}"
        return None

    def _are_connected(self, other, start, end, *, pause=0):
        """Return whether this node and another are in working order from ten seconds before `start`."""
        nodes = {other, self._pull.node}
        return not any(
            overlap(fault, start - 10, end)
            for fault in self._scenario.all(NodeFault, Partition)
            if isinstance(fault, Partition)
            or (fault.node in nodes and not (fault.kind == "mirror hangs" and fault.duration <= pause))
        )

    # Rule 2: no more attempts.

    def _failed(self):
        failures = self._extra_failures()
        if success_at(self._control) == math.inf or not failures or self._excuse_for_retry():
            return None
        return f"attempt {len(self._control)} fails ({failures[0].error}), but not without mirrors"

    def _extra_failures(self):
        failures = [one for one in self._attempts if one.digest is None and one.ended_at < math.inf]
        return failures[len(self._control) - 1 :]

    def _excuse_for_retry(self):
        if not (failures := self._extra_failures()):
            return None
        failures = [one for one in failures if not self._lacks_runtime(one)]
        # Without cover, chance decides who gets a turn at the manifest, as it does without mirrors.
        lacks_cover = self._policy == "registry" or (self._policy == "public" and self._is_private)
        has_cover = self._scenario.can_redirect and not lacks_cover
        is_lottery = self._scenario.registry(self._registry).manifest_turn and not has_cover
        if not failures or is_lottery or self._timing.meets_later_fault():
            return LATER_FAULT
        if len(failures) == 1 and self._timing.meets_earlier_fault():
            return LATER_FAULT
        return "corrupt copy" if all(map(self._is_first_to_find_corruption, failures)) else None

    def _lacks_runtime(self, attempt):
        return any(
            fault.at <= attempt.started_at <= fault.at + fault.duration + INSTANT
            for fault in runtime_faults(self._scenario, self._pull)
        )

    def _is_first_to_find_corruption(self, attempt):
        """A corrupt copy fails one pull, and those that began before that one's failure was known."""
        found_at = sorted(
            one.ended_at
            for attempts in self._verdict.mirrored.pulls.values()
            for one in attempts
            if "commit digest" in one.error
        )[: len(self._scenario.all(Corrupt))]
        return "commit digest" in attempt.error and any(
            attempt.started_at <= at + SPREAD_SECONDS for at in found_at
        )

    # Rule 3: a held image pulls in a plain outage.

    def _uncovered(self):
        pull, end = self._pull, self._pull.at + 60
        # A silent registry sends no error either, whatever else is wrong with it.
        is_silent = any(one.kind == "silent" and overlap(one, pull.at, end) for one in self._registry_faults)
        for fault in self._registry_faults:
            is_general = fault.node is None and fault.requests in {"all", "digests"}
            is_plain = is_general and fault.kind not in {"late", 429}
            lasts = fault.at <= pull.at and end <= fault.at + fault.duration
            if is_plain and lasts and self._does_policy_cover(fault.at) and self._is_held(fault.at):
                for one in self._attempts:
                    if one.is_resolved_by_mirror and one.digest is None:
                        return f"the cluster resolves the name in an outage, but the pull fails ({one.error})"
                allowed = 3 if is_silent else 2
                has_failed = len(self._attempts) > allowed or self._attempts[-1].digest is None
                if (
                    has_failed
                    and pull.retries + 1 >= allowed
                    and not self._waits_for_timeouts(fault, is_silent)
                ):
                    error = self._attempts[:allowed][-1].error
                    return f"the registry is down ({fault.kind}), and attempt {allowed} fails ({error})"
        return None

    def _uncovered_rate_limit(self):
        """If only downloads get a 429, and the mirror can redirect, even the first attempt is covered."""
        pull, registry = self._pull, self._scenario.registry(self._registry)
        faults = [one for one in self._registry_faults if one.requests != "check"]
        if [(one.kind, one.requests, one.duration) for one in faults] != [(429, "downloads", math.inf)]:
            return None
        can_redirect = self._scenario.can_redirect and not registry.caches
        is_shown = self._policy != "public" or not (self._is_private or registry.drops_probes)
        is_promised = can_redirect and self._is_allowed and self._policy != "registry" and is_shown
        first, limited_at = self._attempts[0], faults[0].at
        if is_promised and first.digest is None and limited_at <= pull.at and self._is_held(limited_at):
            return f"downloads are rate-limited, and the first attempt fails ({first.error})"
        return None

    def _uncovered_public_image(self):
        """If all manifests get a 429, the first retry is covered, soon after the repository's first pull."""
        pull, registry = self._pull, self._scenario.registry(self._registry)
        if [(one.kind, one.requests, one.duration) for one in self._registry_faults] != [
            (429, "manifests", math.inf)
        ]:
            return None
        is_surveyed = not (registry.caches or registry.drops_probes or self._policy == "registry")
        limited_at = self._registry_faults[0].at
        is_promised = is_surveyed and not self._is_private and self._is_surveyed(limited_at)
        if is_promised and pull.retries and limited_at <= pull.at and not self._attempts[:2][-1].digest:
            return f"manifests are rate-limited, and the first retry fails ({self._attempts[:2][-1].error})"
        return None

    def _does_policy_cover(self, down_at):
        if self._policy not in {"public", "login"}:
            return self._policy != "registry"
        if self._is_private:
            return self._policy == "login" and self._pull.has_login and not self._was_held_from_the_start()
        return self._is_surveyed(down_at)

    def _was_held_from_the_start(self):
        return any(one.name == self._pull.name and one.held_by for one in self._scenario.images)

    def _is_surveyed(self, down_at):
        """Return whether the cluster has had the time to survey the image, beside the registry's others."""
        scenario, registry = self._scenario, self._scenario.registry(self._registry)
        images = [one for one in scenario.images if one.name.startswith(f"{self._registry}/")]
        has_misses = registry.refuses_guests_with != 401 and any(one.is_private for one in images)
        has_misses |= any(one.at < down_at for one in self._registry_faults)
        return self._is_held(
            down_at - SURVEY_SECONDS - SURVEY_SPACING * len(images) - MISS_PAUSE * has_misses
        )

    def _waits_for_timeouts(self, fault, is_silent):
        """Return whether containerd rightly tries first, and its timeouts outlast the run."""
        node, events = self._pull.node, self._scenario.events
        starts = [one.at + one.duration for one in self._scenario.all(NodeFault) if one.node == node]
        pulls = [
            one[-1].ended_at
            for at, one in self._verdict.mirrored.pulls.items()
            if events[at].node == node and events[at].at < fault.at
        ]
        is_checked = (
            self._pull.at - max([-self._scenario.age, *starts, *pulls]) <= CHECK_MEMORY + SPREAD_SECONDS
        )
        times_out = release_of(self._scenario.nodes[node].containerd) >= (2, 3)
        return self._attempts[-1].ended_at == math.inf and (is_checked or (is_silent and times_out))

    def _is_held(self, down_at):
        """Return whether a working node has the tag's only candidate, which a pull has confirmed."""
        current = self._digests_between(down_at, down_at)
        holders = self._verdict.mirrored.holders[self._position]
        if self._scenario.all(Corrupt, Remove) or self._imports:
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
        names = [name_of(one, pull.node) for one in self._timing.active_faults()]
        if rule == WRONG:
            traits = {
                "declared outage": self._scenario.all(DeclareOutage),
                "clocks differ": any(node.clock for node in nodes),
            }
            return next((name for name, applies in traits.items() if applies), [*names, "no fault"][0])
        traits = {
            "corrupt copy": any("commit digest" in one.error for one in self._attempts),
            "own mirror short of CPU": nodes[pull.node].cpu,
            **dict.fromkeys(names, True),
            "peer short of CPU": any(node.cpu for node in nodes),
            "slow route to the registry": any(node.route for node in nodes),
            "packet loss": any(node.loss for node in nodes),
            "uneven disks": len({node.disk for node in nodes}) > 1,
            "uneven links": len({(node.down, node.up or node.down) for node in nodes}) > 1,
        }
        name = next((name for name, applies in traits.items() if applies), "no fault")
        return name + ", registry not measured" * (
            rule == LATE and not self._verdict.mirrored.measured.get(self._position)
        )
