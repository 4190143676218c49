"""Tells a registry that fails to send a manifest from a registry that refuses to send it.

containerd has just resolved the image's name, so the registry is up and accepts the pod's login. A probe's
failed `GET` therefore counts only if the registry answers the probe's `HEAD` too. Otherwise probes take
another route than containerd, or only guests fail, and the pod may have met a refusal.

Pulls do not share this evidence, and it is not kept: it concerns one manifest, which containerd then stores.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import trio

from spegel_gossip.endpoint import metrics
from spegel_gossip.endpoint.resolve.outages.evidence import RUN_LENGTH
from spegel_gossip.endpoint.resolve.outages.proof import SPACING, STALL_SPACING, hedge
from spegel_gossip.endpoint.resolve.outages.shared_probes import ProbeRunner
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.login import LoginIdentity
from spegel_gossip.probes.results import (
    NO_RESULT,
    PROBE_WAIT,
    TEST_TIMEOUT,
    Contact,
    ProbeKind,
    ProbeOutcome,
    ProbeResult,
)


@dataclass(eq=False)
class DownloadTest:
    """The probes and test pulls for one request of containerd. `manifest` is a repository with a digest."""

    probes: ProbeRunner
    manifest: Reference

    has_downloaded: bool = False
    """Whether the registry has sent the manifest to a probe, which may have used up a rate limit."""

    async def is_refused(self) -> bool:
        """Return whether the registry shows the manifest to guests, but refuses them its download."""
        with trio.move_on_after(PROBE_WAIT):
            if (await self._send(ProbeKind.RESOLVE)).outcome is ProbeOutcome.FOUND:
                status = (await self._download(None)).status
                return 400 <= status < 500 and status not in {408, 429}
        return False

    async def is_failing(self, login: LoginIdentity, *, may_be_limited: bool) -> bool:
        """Return whether `RUN_LENGTH` downloads in a row end in a server error, a timeout or a rate limit.

        `may_be_limited` is False if the pod's own download is known to have met no rate limit.
        """
        head = NO_RESULT
        with trio.move_on_after(TEST_TIMEOUT):
            head = await self._send(ProbeKind.RESOLVE)
        if head.contact is not Contact.COMPLETED or head.outcome > ProbeOutcome.INCONCLUSIVE:
            return False
        is_public = head.outcome is ProbeOutcome.FOUND
        # All hosts must fail. If there is only one, the downloads reuse the token.
        as_guest = None if head.has_cache else head
        if await self._keeps_failing(as_guest, counts_rate_limit=may_be_limited and is_public):
            return True
        is_refused = is_public and not self.has_downloaded
        if is_refused or not (login.can_be_tested and head.has_answer_of_server):
            return False
        with_login = replace(NO_RESULT, endpoint=head.endpoint, login=login, is_download=True)
        return await self._keeps_failing(with_login, counts_rate_limit=False)

    async def _keeps_failing(self, repeats: ProbeResult | None, *, counts_rate_limit: bool) -> bool:
        """The first download has a probe's full patience, so that a slow refusal is no timeout."""
        has_failed = trio.Event()

        async def download() -> None:
            result = await self._download(repeats)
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

    async def _download(self, repeats: ProbeResult | None) -> ProbeResult:
        result = await self._send(ProbeKind.MANIFEST, repeats)
        if result.outcome is ProbeOutcome.FOUND and result.login is None:
            self.has_downloaded = True
        return result

    async def _send(self, kind: ProbeKind, repeats: ProbeResult | None = None) -> ProbeResult:
        if self.probes.logins and repeats and repeats.login:
            result = await self.probes.logins.probe(self.manifest, repeats, lambda _so_far: None)
        else:
            result = await self.probes.send(self.manifest, kind, repeats=repeats)
        metrics.PROBES.labels(result.outcome.name.lower()).inc()
        return result
