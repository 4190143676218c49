"""The check `cover` of `doctor`, which describes this node's images."""

import math
from collections.abc import Callable, Iterator, Mapping
from typing import Final, NoReturn

import trio

from spegel_gossip.diagnostics.cluster.inventory import ImageInventory
from spegel_gossip.diagnostics.cluster.reports import ReportedImage
from spegel_gossip.diagnostics.cover import CoverGap, CoverState, outage_findings
from spegel_gossip.diagnostics.cover_remedies import PolicySettings, import_remedy, remedy_for
from spegel_gossip.oci.reference import Reference
from spegel_gossip.oci.resolve_policy import ResolvePolicy
from spegel_gossip.resolving.config import RegistryConfig
from spegel_gossip.resolving.report import RegistryReporter
from spegel_gossip.resolving.resolver import Resolver
from spegel_gossip.util.findings import RECHECK_TIMEOUT, Check, Finding, Level, format_count, format_names

MAX_COVER_AGE: Final = 60.0
"""Seconds after which the images are listed again, if the findings are read and may have a warning."""

_NOT_COUNTED: Final = Check.COVER.ok(
    "`spegel-gossip images --in-use --uncovered` lists the gaps in outage cover"
)


class CoverCheck:
    """Lists the images for `doctor`, and otherwise only while the list could lead to a warning."""

    def __init__(
        self,
        inventory: ImageInventory,
        resolver: Resolver,
        report: RegistryReporter,
        config: RegistryConfig,
        has_outage: Callable[[], bool],
    ) -> None:
        """`has_outage` tells whether any registry fails, or has a declared outage."""
        self._inventory = inventory
        self._resolver = resolver
        self._report = report
        self._config = config
        self._has_outage = has_outage
        rules = config.resolve_policies.rules
        self._checks_logins = any(policy is ResolvePolicy.LOGIN for _, policy in rules)
        self._used: dict[Reference, CoverGap] | None = None
        self._without_login: list[Reference] = []
        self._expires_at = -math.inf
        self._is_due = trio.Event()

    async def run(self) -> NoReturn:
        while True:
            await self._is_due.wait()
            await self._list(with_use=self._has_outage())
            self._is_due = trio.Event()

    async def refresh(self) -> None:
        with trio.move_on_after(RECHECK_TIMEOUT):
            await self._list(with_use=True)

    async def _list(self, *, with_use: bool) -> None:
        while (images := await self._inventory.images(with_use=with_use)) is None:
            await trio.lowlevel.checkpoint()
        # Only the cluster's list can judge a tag that has moved.
        gaps = [(image, _gap_of(image)) for image in images if not image.moved_to]
        self._without_login = [Reference.parse(one.name) for one, gap in gaps if gap is CoverGap.NO_LOGIN]
        self._used = None
        if with_use:
            self._used = {Reference.parse(one.name): gap for one, gap in gaps if one.is_in_use}
        self._expires_at = trio.current_time() + MAX_COVER_AGE

    def findings(self) -> list[Finding]:
        """A check shows only one line if it passes."""
        is_old = trio.current_time() >= self._expires_at
        if (self._has_outage() and (is_old or self._used is None)) or (is_old and self._checks_logins):
            self._is_due.set()
        used = self._used or {}
        examples = {name.registry: name for name in used}
        down = {registry for registry, name in examples.items() if self._report.is_out(name)}
        settings = self._config
        found = [
            *outage_findings(used, down, lambda name: remedy_for(used[name], name, settings)),
            *_login_finding(self._without_login, settings),
            _NOT_COUNTED if is_old or self._used is None else _count_finding(used),
            *_import_finding(self._resolver.unshared_imports(), settings),
        ]
        warnings = [one for one in found if one.level is not Level.OK]
        return warnings or [Check.COVER.ok("; ".join(one.summary for one in found))]


def _gap_of(image: ReportedImage) -> CoverGap:
    """This node cannot tell whether another node has the layers that it lacks, or whether any has pods."""
    gap = CoverGap.of_code(image.gap)
    is_in_doubt = not image.is_complete and (
        gap.state.is_covered or gap in {CoverGap.INCOMPLETE, CoverGap.WITHHELD}
    )
    return CoverGap.UNASSESSED if is_in_doubt or gap is CoverGap.LAYOUT_ONLY else gap


def _login_finding(names: list[Reference], settings: PolicySettings) -> Iterator[Finding]:
    """Under the default policy a private image is meant to have no cover, so only `login` gets a warning."""
    if names:
        yield Check.COVER.warn(
            f"no login is known to have pulled {_names(names)}, so no pod would get "
            f"{'them' if names[1:] else 'it'} in an outage",
            remedy_for(CoverGap.NO_LOGIN, names[0], settings),
            cause="images with the policy `login` have no outage cover",
        )


def _count_finding(used: Mapping[Reference, CoverGap]) -> Finding:
    names = sorted((name for name, gap in used.items() if gap.state.is_uncovered), key=str)
    summary = f"no outage cover for {len(names):,} of {format_count(len(used), 'image')} in use on this node"
    if unknown := sum(gap.state is CoverState.UNKNOWN for gap in used.values()):
        summary += f", and unknown cover for {unknown:,}"
    if names:
        summary += f" ({_names(names)}): `spegel-gossip images --in-use --uncovered` gives the remedies"
    return Check.COVER.ok(summary)


def _import_finding(unshared: Mapping[Reference, bool], settings: PolicySettings) -> Iterator[Finding]:
    """Preloaded images alone are no problem."""
    if pulled := [name for name, is_pulled in unshared.items() if is_pulled]:
        yield Check.COVER.warn(
            f"this node has tried to pull {_names(pulled)}, which a node has imported, but the resolve "
            "policy does not share imports",
            import_remedy(pulled, settings),
            cause="nodes pull imported images that the resolve policy does not share",
        )
    elif unshared:
        yield Check.COVER.ok(
            f"other nodes cannot pull {format_count(len(unshared), 'imported image')} of this node "
            f"({_names([*unshared])}): {import_remedy(unshared, settings)}"
        )


def _names(names: list[Reference]) -> str:
    return format_names(sorted(map(str, names)))
