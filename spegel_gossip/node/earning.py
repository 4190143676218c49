"""The node's side of the plugin's `cover`: earns a pod's login a grant for an image that the node has.

As in `prefetch --secret`, containerd pulls with the login, and the resolver records the grant as for any pod.
So this module adds no way to get a grant. The pull names the stored digest, and therefore downloads nothing,
even if the image's tag has moved.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, TypedDict

import trio

from spegel_gossip.endpoint.decline import MESSAGE_PREFIX
from spegel_gossip.interfaces.pulling import PullFailedError, PullLogin, PullProblem
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.probes.login import NO_LOGIN, LoginIdentity, login_key
from spegel_gossip.probes.results import TEST_TIMEOUT
from spegel_gossip.replication.prefetch.private import PrivateImages
from spegel_gossip.resolving.outages.survey import SUSPICIOUS_STATUSES
from spegel_gossip.resolving.outages.survey_queue import MISS_PAUSE, SURVEY_SPACING
from spegel_gossip.resolving.resolver import Resolver

EARN_TIMEOUT: Final = 25.0
"""Seconds for all pulls of one request, which must end before the admin socket gives up."""

GRANT_TIMEOUT: Final = TEST_TIMEOUT + 2.0
"""Seconds after a pull in which the resolver repeats the pull, and records the grant."""

GRANT_POLL_INTERVAL: Final = 0.1

_PULLS_PER_GRANT: Final = 2
"""The pull with the login, and the resolver's repetition of it."""


class Earned(TypedDict):
    """The response to the plugin. Keys and outcomes are added, never renamed."""

    outcome: str
    """`known` or `earned`, a pull's problem, or one of the other reasons in the plugin's `earning.py`."""

    detail: str

    login: int | None
    """The index of the login that has the grant."""

    refused: list[int]
    """The indexes of the logins that the registry has rejected, or may have."""

    rest_s: float
    """How long the registry should get no further request, as after a survey."""


@dataclass(frozen=True, slots=True)
class Earner:
    resolver: Resolver
    private: PrivateImages

    async def earn(self, name: Reference, root: Digest, logins: Sequence[PullLogin], *, tries: int) -> Earned:
        """Make sure that one of a pod's logins has a grant, by pulling with at most the first `tries`.

        Without `logins`, the pod uses containerd's own login.
        """
        image = pinned(name, root)
        report: Earned = {"outcome": "untried", "detail": "", "login": None, "refused": [], "rest_s": 0.0}
        if not self.resolver.checks_login(image):
            return report | {"outcome": "other-policy"}
        seen = [_identity(image, login) for login in logins] or [NO_LOGIN]
        identities = [await self.resolver.effective_login(image, one) for one in seen]
        for index, identity in enumerate(identities):
            if await self.resolver.has_login_cover(image, identity):
                return report | {"outcome": "known", "login": index}
        if not any(identity.can_have_grants for identity in identities):
            return report | {"outcome": "no-secret"}
        # A pull would store an image that is absent, and reveal a hidden copy to every pod on the node.
        if not await self.private.copies.has_pulled(image, root):
            return report | {"outcome": "not-stored"}
        if self.private.is_paused():
            return report | {"outcome": "failed", "detail": "the mirror is paused"}
        with trio.move_on_after(EARN_TIMEOUT):
            for index, identity in enumerate(identities[:tries]):
                if not await self._try(image, identity, index, report):
                    break
            return report
        return report | {"outcome": "timed_out", "detail": f"no result within {EARN_TIMEOUT:.0f} s"}

    async def _try(self, image: Reference, identity: LoginIdentity, index: int, report: Earned) -> bool:
        """Pull with one login, and update `report`. Return whether another login may fare better."""
        try:
            await self.private.puller.pull(image, identity.secret)
        except PullFailedError as exc:
            # The mirror's own error can hide the registry's, which may then be any refusal.
            is_hidden = exc.problem is PullProblem.FAILED and MESSAGE_PREFIX in exc.own_words
            is_refused = is_hidden or exc.problem is PullProblem.UNAUTHORISED
            is_miss = (
                is_hidden or exc.problem is PullProblem.UNKNOWN_IMAGE or exc.status in SUSPICIOUS_STATUSES
            )
            report["rest_s"] += MISS_PAUSE if is_miss else SURVEY_SPACING
            report["outcome"] = "hidden" if is_hidden else exc.problem.name.lower()
            report["detail"] = exc.detail
            if is_refused:
                report["refused"].append(index)
            return is_refused or is_miss
        report["rest_s"] += _PULLS_PER_GRANT * SURVEY_SPACING
        report["outcome"], report["detail"] = "not-recorded", ""
        with trio.move_on_after(GRANT_TIMEOUT):
            while not await self.resolver.has_login_cover(image, identity):  # noqa: ASYNC110
                await trio.sleep(GRANT_POLL_INTERVAL)
            report["outcome"], report["login"] = "earned", index
        return False


def _identity(image: Reference, login: PullLogin) -> LoginIdentity:
    fields = (login.username, login.password, login.identity_token)
    return LoginIdentity(login_key(image.registry, *(one.encode() for one in fields)), login)
