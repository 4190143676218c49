"""Earns a login a grant for an image that the node already has, as after a team has rotated its secret.

Such a pull downloads nothing, and the mirror cannot tell whose pull the registry has accepted if several run
at once. So when one succeeds, the mirror has containerd repeat it by digest, with the login in question.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

import trio

from spegel_gossip.endpoint.resolve.grants import Grants
from spegel_gossip.endpoint.resolve.outages.shared_probes import ProbeRunner
from spegel_gossip.ledger.attempts import MAX_UNCHANGED_PULL_MS
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.login import LoginIdentity

MAX_WATCHED_PULLS: Final = 256
"""Pulls whose login is held until they end. At the limit, a further pull earns no grant."""


class NewLogins:
    """Every `image` is a repository with a digest."""

    def __init__(self, probes: ProbeRunner, grants: Grants) -> None:
        self._probes = probes
        self._grants = grants
        self._succeeded: dict[tuple[Reference, str], trio.Event] = {}

    def pull_began(self, image: Reference, login: LoginIdentity, is_stored: Callable[[], bool]) -> None:
        """`is_stored` returns whether pods can see the image. A repeated pull would reveal a hidden image."""
        is_new = (image, login.key) not in self._succeeded and len(self._succeeded) < MAX_WATCHED_PULLS
        if is_new and login.can_have_grants and login.can_be_tested and is_stored():
            self._succeeded[image, login.key] = trio.Event()
            self._probes.start_soon(partial(self._watch, image, login, is_stored))

    def pull_succeeded(self, image: Reference, login_key: str) -> None:
        if (image, login_key) in self._succeeded:
            self._succeeded[image, login_key].set()

    async def _watch(self, image: Reference, login: LoginIdentity, is_stored: Callable[[], bool]) -> None:
        tester, succeeded = self._probes.logins, self._succeeded[image, login.key]
        try:
            with trio.move_on_after(MAX_UNCHANGED_PULL_MS / 1000):
                await succeeded.wait()
            if tester is None or not succeeded.is_set() or await self._has_cover(image, login):
                return
            if is_stored() and await tester.pull_again(image, login):
                self._grants.earned(image, login)
        finally:
            del self._succeeded[image, login.key]

    async def _has_cover(self, image: Reference, login: LoginIdentity) -> bool:
        return await self._probes.access.is_public_image(image) or await self._grants.has_grant(image, login)
