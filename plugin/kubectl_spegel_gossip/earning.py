"""Has mirrors pull with pods' logins, one pull at a time, and keeps those pulls gentle on each registry."""

import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from kubectl_spegel_gossip.admin_requests import AdminRequests
from kubectl_spegel_gossip.kubectl import Json, Kubectl
from kubectl_spegel_gossip.output import PROGRAM
from kubectl_spegel_gossip.pull_secrets import Login, encode_logins
from kubectl_spegel_gossip.releases import Mirror
from kubectl_spegel_gossip.session import SessionError

GRANT_ROUTE: Final = "/prefetch/grant"

MAX_REFUSALS: Final = 2
"""Images for which a registry may reject a login that it has accepted for none. Registries lock accounts.

At the limit, the command no longer pulls with that login.
"""

MAX_NODES: Final = 3
"""Nodes that are asked about one image, if the earlier nodes cannot pull it. At the limit, it stays a gap."""

_AGAIN: Final = "run this command again"
_IN_OUTAGE: Final = (
    f"{_AGAIN} when the registry is up; until then, only the policy `fallback` in "
    "spegelGossip.resolvePolicies gives cover, and that policy checks no pull secret"
)
_STOPS: Final = {
    "registry_down": ("the registry is down, so no login can earn cover", _IN_OUTAGE),
    "timed_out": ("the registry does not respond, so no login can earn cover", _IN_OUTAGE),
    "rate_limited": ("the registry is rate limiting requests", f"{_AGAIN} later"),
}
"""The outcomes after which a registry gets no further pull."""

_OF_THE_NODE: Final = {
    "not-stored": (
        "no node that was asked has pulled this image, although a node may have a copy",
        f"run `{PROGRAM} prefetch IMAGE`",
    ),
    "unavailable": ("{detail}", f"see `{PROGRAM} doctor`"),
    "unsupported": ("{detail}", f"see `{PROGRAM} doctor`"),
}
"""The outcomes after which another node may succeed."""

_REFUSED: Final = "check the password in the pull secret, and that its user may read the repository"
_WORDS: Final = {
    **_STOPS,
    **_OF_THE_NODE,
    "untried": ("the pod's login has not pulled this image", f"run `{PROGRAM} cover` without --dry-run"),
    "no-secret": (
        "the pod has no pull secret for this image, and the mirror sees no login of containerd",
        "give the pod a pull secret; a login from the kubelet's credential provider needs the policy "
        "`fallback` in spegelGossip.resolvePolicies",
    ),
    "unauthorised": ("the registry rejects the pod's login", _REFUSED),
    "hidden": (
        "the pull with the pod's login failed, and only containerd's log on node {node} has the registry's "
        "error",
        f"if the registry is up, {_REFUSED}",
    ),
    "spent": ("the pod's login has failed for other images, so it was not tried for this image", _REFUSED),
    "unknown_image": (
        "the registry no longer has this digest, or hides it from the pod's login",
        "check the pull secret, or have a pod pull the tag's current image",
    ),
    "not-recorded": (
        "the registry accepts the pod's login, but the mirror on node {node} did not see that login",
        f"see `{PROGRAM} doctor --node {{node}}`",
    ),
    "other-policy": (
        "the policy `login` does not apply to this image's digest on node {node}",
        "in spegelGossip.resolvePolicies, let the rule for `login` match the repository, and not a tag",
    ),
}
_FAILED: Final = ("the pull failed on node {node}: {detail}", f"see `{PROGRAM} doctor IMAGE --node {{node}}`")


@dataclass(frozen=True)
class Attempt:
    outcome: str
    node: str = ""
    detail: str = ""

    @property
    def has_grant(self) -> bool:
        return self.outcome in {"known", "earned"}

    @property
    def words(self) -> tuple[str, str]:
        """The reason for which there is no grant, and the remedy."""
        reason, remedy = _WORDS.get(self.outcome, _FAILED)
        return reason.format(node=self.node, detail=self.detail), remedy.format(node=self.node)


class Earning:
    """With `is_dry_run`, the mirrors only look up grants, and no registry gets a request."""

    def __init__(self, kubectl: Kubectl, *, is_dry_run: bool) -> None:
        self._requests = AdminRequests(kubectl, GRANT_ROUTE, step_of="cover")
        self._is_dry_run = is_dry_run
        self._attempts: dict[tuple[str, tuple[Login, ...]], Attempt] = {}
        self._unusable: dict[str, Attempt] = {}
        """By node."""
        self._stopped: dict[str, Attempt] = {}
        self._rests_until: dict[str, float] = {}
        self._accepted: set[tuple[str, Login | None]] = set()
        self._refusals: Counter[tuple[str, Login | None]] = Counter()
        """These four are by registry. The login None is containerd's own."""

    def earn(self, image: str, logins: tuple[Login, ...], mirrors: Sequence[Mirror]) -> Attempt:
        """Earn a grant for `image`, which has a digest, on the first of `mirrors` that can pull it."""
        if (image, logins) not in self._attempts:
            usable = [one for one in mirrors if one.node not in self._unusable]
            attempt = next((self._unusable[one.node] for one in mirrors if one not in usable), None)
            for mirror in usable[:MAX_NODES]:
                attempt = self._ask(mirror, image, logins)
                if attempt.outcome not in _OF_THE_NODE:
                    break
            absence = Attempt("unavailable", detail="no mirror pod runs on a node that has this image")
            self._attempts[image, logins] = attempt or absence
        return self._attempts[image, logins]

    def _ask(self, mirror: Mirror, image: str, logins: Sequence[Login]) -> Attempt:
        registry = image.partition("/")[0]
        candidates: Sequence[Login | None] = logins
        keys = [(registry, login) for login in candidates or [None]]
        keys.sort(key=lambda key: (key not in self._accepted, self._is_spent(key)))
        tries = sum(not self._is_spent(key) for key in keys)
        if self._is_dry_run or registry in self._stopped:
            tries = 0
        time.sleep(max(0.0, self._rests_until.get(registry, 0.0) - time.monotonic()))
        report = self._run(mirror, image, [login for _, login in keys if login], tries)
        if isinstance(report, Attempt):
            self._unusable[mirror.node] = report
            return report
        self._rests_until[registry] = time.monotonic() + report["rest_s"]
        self._refusals.update(keys[index] for index in report["refused"])
        attempt = Attempt(report["outcome"], mirror.node, report["detail"])
        if attempt.outcome == "earned":
            self._accepted.add(keys[report["login"]])
        elif attempt.outcome in _STOPS:
            self._stopped[registry] = attempt
        elif attempt.outcome == "untried" and not self._is_dry_run:
            return self._stopped.get(registry, Attempt("spent"))
        return attempt

    def _is_spent(self, key: tuple[str, Login | None]) -> bool:
        return key not in self._accepted and self._refusals[key] >= MAX_REFUSALS

    def _run(self, mirror: Mirror, image: str, logins: Sequence[Login], tries: int) -> Json | Attempt:
        """Return the mirror's report, or why this node is of no use."""
        try:
            encoded = encode_logins(logins).decode()
            return self._requests.post(mirror, image=image, logins=encoded, tries=str(tries))
        except SessionError as exc:
            return Attempt("unavailable", mirror.node, exc.summary)

    def close(self) -> None:
        self._requests.close()
