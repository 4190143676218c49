"""Tells `doctor` and the cluster view about registries. Nothing here changes what a pull does."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Final

import trio

from spegel_gossip.admission.names import Origin, RegistryState
from spegel_gossip.ledger.attempts import Attempts
from spegel_gossip.oci.outage_scope import how_to_declare, start_command
from spegel_gossip.oci.reference import Reference, repository_of
from spegel_gossip.oci.resolve_policy import ResolvePolicy
from spegel_gossip.probes.remedies import BEHIND_LOGIN, BLOCKED_REMEDY, READ_POD_ERROR
from spegel_gossip.probes.results import Contact, Opinion, ProbeKind
from spegel_gossip.resolving.decision import Situation, registry_state
from spegel_gossip.resolving.outages.evidence import HOST
from spegel_gossip.resolving.outages.shared_probes import (
    MAX_REGISTRIES,
    KnownRegistry,
    ProbeRun,
    ProbeRunner,
)
from spegel_gossip.resolving.upstreams import Upstreams
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.findings import RECHECK_INTERVAL, RECHECK_TIMEOUT, Check, Finding, format_names

_FIX_PROBES: Final = (
    "allow outbound connections from the mirror to the registry, or give the mirror the same HTTPS_PROXY and "
    "certificates as containerd"
)

_FIX_BROKEN_PROBES: Final = (
    f"restart the mirror if the node's /etc/hosts or resolv.conf has changed; otherwise {_FIX_PROBES}"
)

MAX_RECHECKED_REPOSITORIES: Final = 16
"""Failing repositories of one registry that one `doctor` probes again."""

_CHECK_PODS: Final = "after a refusal, check the pods' imagePullSecrets and that the tags exist"


@dataclass(frozen=True, slots=True)
class _Recheck:
    ended_at: float
    has_recovered: bool


@dataclass(frozen=True, slots=True)
class _RegistryProblem:
    cause: str
    """The beginning of the summary, which is the same on every node."""

    details: str
    remedy: str

    @property
    def summary(self) -> str:
        return self.cause + self.details


class RegistryReporter:
    def __init__(
        self, probes: ProbeRunner, upstreams: Upstreams, attempts: Attempts, unix_ms: Callable[[], int]
    ) -> None:
        self._probes = probes
        self._upstreams = upstreams
        self._attempts = attempts
        self._unix_ms = unix_ms
        self._rechecks: BoundedTable[ProbeRun, _Recheck] = BoundedTable(MAX_REGISTRIES)

    def considered_down(self) -> list[str]:
        return [run.name.registry for _, run in self._unrecovered() if self.outage_of(_whole(run.name))]

    def outage_of(self, name: Reference) -> str | None:
        """Return the registry's error, if that error would make the cluster serve a retry of `name`."""
        retry = Situation(policy=ResolvePolicy.FALLBACK, origin=Origin.PULLED, is_only_attempt=True)
        situation = self._upstreams.assume(name, self._upstreams.recall(name, retry))
        return situation.detail if registry_state(situation) is RegistryState.DOWN else None

    def has_unknown_issuer(self, registry: str) -> bool:
        return self._probes.latest_result(registry).has_unknown_issuer

    def failing(self) -> list[str]:
        """Return the registries whose latest probe has failed, but that are not considered down."""
        failed = (run.name for _, run in self._unrecovered() if run.result.outcome.is_failure)
        return [name.registry for name in failed if not self.outage_of(_whole(name))]

    def is_out(self, name: Reference) -> bool:
        """Return whether a name's registry is down, or fails although the cluster has pulled from it."""
        return bool(self.outage_of(_whole(name))) or name.registry in self._failing_sources()

    def has_outage(self) -> bool:
        """Return whether probes have shown that some registry `is_out`."""
        return bool(self.considered_down() or self._failing_sources())

    def _failing_sources(self) -> list[str]:
        """Leave out the registries of an air gap."""
        return [name for name in self.failing() if self._probes.registries[name].has_pulled_images]

    def undetectable(self) -> list[str]:
        """Return the registries whose outage this node would not detect, although other nodes might."""
        return [
            registry
            for registry, known in self._probes.registries.items()
            if known.evidence.are_probes_blocked
            or known.result.has_unknown_hosts
            or any(one.opinion is Opinion.UNSURE for one in known.evidence.runs(trio.current_time()))
        ]

    def last_probe_age(self) -> float | None:
        """Return the seconds since the latest probe of a registry succeeded, or None if none has."""
        runs = (known.latest for known in self._probes.registries.values() if known.latest)
        ends = [run.ended_at for run in runs if _has_succeeded(run)]
        return trio.current_time() - max(ends) if ends else None

    async def recheck(self) -> None:
        """Repeat the probes that have caused warnings, so that `doctor` notices a recovery."""

        async def repeat(run: ProbeRun) -> None:
            kind = ProbeKind.PING if run.kind.is_check else run.kind
            result = await self._probes.send(run.name, kind)
            has_recovered = result.contact >= Contact.RESPONDED and not (
                result.outcome.is_failure or result.has_unknown_hosts
            )
            self._rechecks[run] = _Recheck(trio.current_time(), has_recovered)
            if has_recovered:
                self._probes.publish(run.name, kind, result)

        runs = [run for known, run in self._unrecovered() if self._problem(known, run)]
        for known in self._probes.registries.values():
            runs += self._failing_repositories(known)[:MAX_RECHECKED_REPOSITORIES]
        with trio.move_on_after(RECHECK_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for run in dict.fromkeys(runs):
                    if self._age(run) >= RECHECK_INTERVAL:
                        nursery.start_soon(repeat, run)

    def findings(self) -> Iterator[Finding]:
        air_gapped = []
        for known, run in self._unrecovered():
            if problem := self._problem(known, run):
                dated = f"{problem.summary} (probed {self._age(run):.0f} s ago)"
                yield Check.REGISTRY.warn(dated, problem.remedy, cause=problem.cause)
            elif self._lacks_cover(run) and not self._upstreams.is_declared_down(_whole(run.name)):
                air_gapped.append(run.name.registry)
        yield Check.REGISTRY.ok(
            f"these registries have never responded, as expected in an air-gapped cluster: "
            f"{format_names(air_gapped)}"
            if air_gapped
            else "no upstream registry outage detected"
        )
        for registry, known in [*self._probes.registries.items()]:
            if runs := self._failing_repositories(known):
                yield self._repositories_finding(registry, runs)
            yield from self._failing_logins(registry, known)
        yield from self._failing_pulls()

    def _failing_repositories(self, known: KnownRegistry) -> list[ProbeRun]:
        """Return a failed probe of each repository that is down, unless the whole registry is down."""
        # One prompt error may be chance. After a timeout, the retry that needs a proof may be far off.
        down = {
            run.place.repository: None
            for run in known.evidence.runs(trio.current_time())
            if run.was_proved or (run.has_timed_out and not run.is_unconfirmed)
        }
        return [
            run
            for repository in down
            if repository != HOST and (run := known.failed.get(repository)) and not self._has_recovered(run)
            if not (self._upstreams.is_declared_down(run.name) or self.outage_of(_whole(run.name)))
        ]

    def _repositories_finding(self, registry: str, runs: list[ProbeRun]) -> Finding:
        names = [repository_of(run.name) for run in runs]
        latest = min(runs, key=self._age)
        return Check.REGISTRY.warn(
            f"{format_names(names)} {'are' if names[1:] else 'is'} considered down ({latest.result.detail}); "
            "the cluster serves the images that have cover, at the latest when a pod retries "
            f"(probed {self._age(latest):.0f} s ago)",
            "check the registry, and any registry behind it that these repositories mirror",
            cause=f"some repositories of {registry} are considered down",
        )

    def _failing_logins(self, registry: str, known: KnownRegistry) -> Iterator[Finding]:
        now = trio.current_time()
        runs = (run for run in known.evidence.runs(now, of_logins=True) if run.was_proved)
        if run := max(runs, key=lambda one: one.active_at, default=None):
            yield Check.REGISTRY.warn(
                f"{registry} is considered down behind its login ({run.failure.detail}); the cluster serves "
                f"the images that have cover when a pod retries (tested {now - run.active_at:.0f} s ago)",
                "check the registry's storage and database, and any proxy in front of it",
                cause=f"{registry} is considered down behind its login",
            )

    def _failing_pulls(self) -> Iterator[Finding]:
        failing = {
            attempt.name: attempt.decided_at_ms
            for attempt in self._attempts.failing(self._unix_ms())
            if not self._upstreams.is_declared_down(attempt.name)
        }
        for registry in dict.fromkeys(name.registry for name in failing):
            names = [name for name in failing if name.registry == registry]
            age = (self._unix_ms() - max(failing[name] for name in names)) / 1000
            seen = ""
            remedy = f"{READ_POD_ERROR}; {_CHECK_PODS}; {BEHIND_LOGIN}"
            if (probe := self._probes.latest_result(registry)).is_block_page:
                seen = f"; a probe got {probe.detail}"
                remedy = BLOCKED_REMEDY
            yield Check.REGISTRY.warn(
                f"pulls of {format_names([*map(str, names)])} keep failing at {registry}, although the "
                f"cluster holds the images (last tried {age:.0f} s ago){seen}",
                f"{remedy}; {how_to_declare(names)}",
                cause=f"pulls of images that the cluster holds keep failing at {registry}",
            )

    def _problem(self, known: KnownRegistry, run: ProbeRun) -> _RegistryProblem | None:
        name = run.name.registry
        result = run.result
        if self._upstreams.is_declared_down(_whole(run.name)):
            return None
        declare = f"run {start_command(name)}"
        if detail := self.outage_of(_whole(run.name)):
            return _RegistryProblem(
                f"{name} is considered down",
                f" ({detail}); the cluster serves the images that have cover",
                f"check the registry; if it is up, {_FIX_BROKEN_PROBES}",
            )
        if result.has_unknown_hosts and run.is_awaited:
            return _RegistryProblem(
                f"the mirror cannot see which hosts containerd tries for {name}",
                ", so outages go undetected",
                "let the mirror read containerd's configuration and hosts.toml files",
            )
        # Another node's blocked probes say nothing about a probe that connects here.
        is_failing = result.contact is Contact.NONE or result.outcome.is_failure
        if known.evidence.are_probes_blocked and is_failing:
            return _RegistryProblem(
                f"containerd reaches {name} but the mirror's probes do not",
                ", so outages go undetected",
                _FIX_BROKEN_PROBES,
            )
        if any(one.opinion is Opinion.UNSURE for one in known.evidence.runs(trio.current_time())):
            return _RegistryProblem(
                f"probes of {name} fail",
                f" ({result.detail}), but a test pull could not confirm an outage, so the cluster does not "
                "serve its images",
                f"if the registry is down, {declare}",
            )
        if known.token_failure and result.fails_at_token:
            return _RegistryProblem(
                f"the mirror's probes of {name} fail at its token service",
                f" ({result.detail})",
                "if pulls work, allow outbound connections from the mirror to the token service too; until "
                "then, only an outage of the whole registry is covered",
            )
        if self._lacks_cover(run) and known.has_pulled_images:
            return _RegistryProblem(
                f"the mirror's probes of {name} have never succeeded",
                f" ({result.detail}), so its images have no outage cover",
                f"{_FIX_PROBES}; in an outage, {declare}",
            )
        return None

    def _lacks_cover(self, run: ProbeRun) -> bool:
        best = self._probes.best_contact(run.name.registry)
        if run.result.outcome.is_failure:
            return run.result.contact >= best
        # A check that has given up says nothing about the more patient probe that follows a pull.
        return not run.kind.is_check and best < Contact.RESPONDED

    def _unrecovered(self) -> Iterator[tuple[KnownRegistry, ProbeRun]]:
        """Yield each registry with its most informative probe, unless a recheck has since succeeded."""
        for known in [*self._probes.registries.values()]:
            run = known.latest if known.result.outcome.is_failure else known.token_failure or known.latest
            if run and not self._has_recovered(run):
                yield known, run

    def _has_recovered(self, run: ProbeRun) -> bool:
        return run in self._rechecks and self._rechecks[run].has_recovered

    def _age(self, run: ProbeRun) -> float:
        return trio.current_time() - self._rechecks.get(run, run).ended_at


def _has_succeeded(run: ProbeRun) -> bool:
    enough = Contact.CONNECTED if run.kind is ProbeKind.CONNECT else Contact.RESPONDED
    return run.result.contact >= enough and not run.result.outcome.is_failure


def _whole(name: Reference) -> Reference:
    """Return a name without a repository, which only an outage of the whole registry affects."""
    return replace(name, repository=HOST)
