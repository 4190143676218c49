"""Earns a login a grant where no download can, by having containerd repeat a pull by digest with that login.

- The node already has the image, as after a team has rotated its secret. Such a pull downloads nothing, and
  the mirror cannot tell whose pull the registry has accepted if several run at once.
- The pull has shown no secret. Only a pull that the mirror starts is sure to use containerd's own login.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import trio

from spegel_gossip.ledger.attempts import MAX_UNCHANGED_PULL_MS
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.login import LoginIdentity
from spegel_gossip.resolving.grants import MAX_DOWNLOADS, Grants
from spegel_gossip.resolving.outages.shared_probes import ProbeRunner
from spegel_gossip.util.bounded import BoundedTable

MAX_WATCHED_PULLS: Final = 256
"""Pulls whose login is held until they end. At the limit, a further pull earns no grant."""


class NewLogins:
    """Every `image` is a repository with a digest."""

    def __init__(self, probes: ProbeRunner, grants: Grants) -> None:
        self._probes = probes
        self._grants = grants
        self._succeeded: dict[tuple[Reference, str], trio.Event] = {}
        self._without_secret: BoundedTable[Reference, LoginIdentity] = BoundedTable(MAX_DOWNLOADS)
        """Manifests that were requested without a secret, each with containerd's own login."""

    def download_requested(self, manifest: Reference, login: LoginIdentity) -> None:
        if login.is_own and login.can_have_grants:
            self._without_secret[manifest] = login

    def image_pulled(
        self, image: Reference, children: Sequence[Reference], is_stored: Callable[[], bool]
    ) -> None:
        """Repeat a pull that has downloaded any of an image's manifests without a secret."""
        manifests = [one for one in (image, *children) if one in self._without_secret]
        for login in {self._without_secret.pop(one) for one in manifests}:
            self.pull_began(image, login, is_stored, manifests)
            self.pull_succeeded(image, login.key)

    def pull_began(
        self,
        image: Reference,
        login: LoginIdentity,
        is_stored: Callable[[], bool],
        downloaded: Sequence[Reference] = (),
    ) -> None:
        """`is_stored` returns whether pods can see the image. A repeated pull would reveal a hidden image."""
        is_new = (image, login.key) not in self._succeeded and len(self._succeeded) < MAX_WATCHED_PULLS
        if is_new and login.can_have_grants and login.can_be_tested and is_stored():
            self._succeeded[image, login.key] = trio.Event()
            self._probes.start_soon(partial(self._watch, image, login, is_stored, downloaded))

    def pull_succeeded(self, image: Reference, login_key: str) -> None:
        if (image, login_key) in self._succeeded:
            self._succeeded[image, login_key].set()

    async def _watch(
        self,
        image: Reference,
        login: LoginIdentity,
        is_stored: Callable[[], bool],
        downloaded: Sequence[Reference],
    ) -> None:
        tester, succeeded = self._probes.logins, self._succeeded[image, login.key]
        try:
            with trio.move_on_after(MAX_UNCHANGED_PULL_MS / 1000):
                await succeeded.wait()
            if tester is None or not succeeded.is_set() or await self._has_cover(image, login):
                return
            if is_stored() and await tester.pull_again(image, login):
                for manifest in dict.fromkeys((image, *downloaded)):
                    self._grants.earned(manifest, login)
        finally:
            del self._succeeded[image, login.key]

    async def _has_cover(self, image: Reference, login: LoginIdentity) -> bool:
        return await self._probes.access.is_public_image(image) or await self._grants.has_grant(image, login)
