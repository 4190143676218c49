"""Tells a registry that fails to send a manifest from a registry that refuses to send it.

containerd has just resolved the image's name, so the registry is up and accepts the pod's login. A probe's
failed `GET` therefore counts only if the registry answers a probe's `HEAD` too, for the manifest or for the
pull's name. Otherwise probes take another route than containerd, or only guests fail, and the pod may have
met a refusal.

Pulls do not share the evidence of a failure: it concerns one manifest, which containerd then stores. A block
is published, so that the waiting pod does not get the image as soon as the registry is down.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

import trio

from spegel_gossip.admission.names import is_block
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.login import LoginIdentity
from spegel_gossip.probes.results import (
    CHECK_PATIENCE,
    NO_RESULT,
    PROBE_WAIT,
    TEST_TIMEOUT,
    Contact,
    ProbeKind,
    ProbeOutcome,
    ProbeResult,
)
from spegel_gossip.resolving import metrics
from spegel_gossip.resolving.outages.evidence import RUN_LENGTH
from spegel_gossip.resolving.outages.proof import SPACING, STALL_SPACING, hedge
from spegel_gossip.resolving.outages.shared_probes import ProbeRunner

MAX_NAMES: Final = 3
"""The latest names of a repository that get a `HEAD`. At the limit, the pull may need another retry."""


@dataclass(eq=False)
class DownloadTest:
    """The probes and test pulls for one request of containerd. `manifest` is a repository with a digest."""

    probes: ProbeRunner
    manifest: Reference

    has_downloaded: bool = False
    """Whether the registry has sent the manifest to a probe, which may have used up a rate limit."""

    is_blocked: bool = False
    """Whether the registry has shown the manifest to a probe, and has then refused the probe's download."""

    async def record(self) -> None:
        """Publish whether the manifest is blocked, if the probes have shown that."""
        if self.is_blocked or self.has_downloaded:
            now_ms = self.probes.unix_ms()
            await self.probes.access.record_download(self.manifest, now_ms, is_blocked=self.is_blocked)

    async def explains_repeats(self, *, must_be_shown: bool) -> bool:
        """Return whether a rate limit, and no refusal, may be why containerd repeats its download.

        Only a guest that is shown the manifest, or is limited itself, can tell the two apart.
        """
        with trio.move_on_after(PROBE_WAIT):
            outcome = (await self._send(ProbeKind.RESOLVE)).outcome
            if outcome is ProbeOutcome.FOUND:
                status = (await self._download(None, is_shown=True)).status
                return not 400 <= status < 500 or status in {408, 429}
            if outcome is ProbeOutcome.THROTTLED and await self.probes.access.is_public_repository(
                self.manifest
            ):
                return True
        return not must_be_shown

    async def is_failing(
        self, login: LoginIdentity, *, resolved: Sequence[Reference], may_be_limited: bool
    ) -> bool:
        """Return whether `RUN_LENGTH` downloads in a row end in a server error, a timeout or a rate limit.

        `resolved` has the names that may be the pull's own. `may_be_limited` is False if the pod's own
        download is known to have met no rate limit.
        """
        head = await self._answered_head(resolved)
        if not _is_answered(head):
            return False
        is_shown = head.outcome is ProbeOutcome.FOUND
        # All hosts must fail. If there is only one, the downloads reuse the token.
        as_guest = None if await self.probes.has_cache(self.manifest.registry) else head
        if await self._keeps_failing(
            as_guest, is_shown=is_shown, counts_rate_limit=may_be_limited and is_shown
        ):
            return True
        is_refused = is_shown and not self.has_downloaded
        if is_refused or not (login.can_be_tested and head.has_answer_of_server):
            return False
        with_login = replace(NO_RESULT, endpoint=head.endpoint, login=login, is_download=True)
        return await self._keeps_failing(with_login, is_shown=False, counts_rate_limit=False)

    async def _answered_head(self, resolved: Sequence[Reference]) -> ProbeResult:
        """Return the result of a `HEAD` for the manifest. If that fails or stalls, try the names too.

        A cache without its storage can still resolve a tag.
        """
        head = NO_RESULT
        has_failed = trio.Event()

        async def ask(name: Reference) -> None:
            nonlocal head
            result = await self._send(ProbeKind.RESOLVE, name=name)
            is_fault = result.outcome.is_failure or result.outcome is ProbeOutcome.THROTTLED
            if _is_answered(result) or (name == self.manifest and not is_fault):
                head = result
                nursery.cancel_scope.cancel()
            has_failed.set()

        with trio.move_on_after(TEST_TIMEOUT):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(ask, self.manifest)
                with trio.move_on_after(CHECK_PATIENCE):
                    await has_failed.wait()
                for name in resolved[:MAX_NAMES]:
                    if name != self.manifest:
                        nursery.start_soon(ask, name)
        return head

    async def _keeps_failing(
        self, repeats: ProbeResult | None, *, is_shown: bool, counts_rate_limit: bool
    ) -> bool:
        """The first download has a probe's full patience, so that a slow refusal is no timeout."""
        has_failed = trio.Event()

        async def download() -> None:
            result = await self._download(repeats, is_shown=is_shown)
            is_limited = counts_rate_limit and result.outcome is ProbeOutcome.THROTTLED
            if (result.outcome.is_failure or is_limited) and not result.has_unknown_hosts:
                has_failed.set()
            else:
                nursery.cancel_scope.cancel()

        async def repeat() -> None:
            with trio.move_on_after(TEST_TIMEOUT):
                await download()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(download)
            with trio.move_on_after(TEST_TIMEOUT):
                await has_failed.wait()
            await hedge(repeat, RUN_LENGTH - 1, SPACING if has_failed.is_set() else STALL_SPACING)
        return not nursery.cancel_scope.cancel_called

    async def _download(self, repeats: ProbeResult | None, *, is_shown: bool) -> ProbeResult:
        """`is_shown` is whether the registry has answered a guest's `HEAD` with the manifest."""
        result = await self._send(ProbeKind.MANIFEST, repeats)
        if result.outcome is ProbeOutcome.FOUND and result.login is None:
            self.has_downloaded = True
        elif is_shown and is_block(result.status) and not result.outcome.is_failure:
            self.is_blocked = True
        return result

    async def _send(
        self, kind: ProbeKind, repeats: ProbeResult | None = None, *, name: Reference | None = None
    ) -> ProbeResult:
        if self.probes.logins and repeats and repeats.login:
            result = await self.probes.logins.probe(self.manifest, repeats, lambda _so_far: None)
        else:
            result = await self.probes.send(name or self.manifest, kind, repeats=repeats)
        metrics.PROBES.labels(result.outcome.name.lower()).inc()
        return result


def _is_answered(head: ProbeResult) -> bool:
    """Return whether the registry has shown a manifest, or has demanded a login for it."""
    return head.contact is Contact.COMPLETED and head.outcome <= ProbeOutcome.INCONCLUSIVE
