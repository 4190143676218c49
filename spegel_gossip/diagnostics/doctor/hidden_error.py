"""The node's side of the plugin's `why`: has containerd ask a registry again, as it did for a pod.

A failed pull may report the mirror's response in place of the registry's error. Here containerd asks each of
the other hosts by itself, with the pod's login and the node's CAs and proxy. It sends only a `HEAD`, and the
result changes nothing in the mirror.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final, TypedDict

import msgspec
import trio

from spegel_gossip.diagnostics.admin.server import ArgumentError
from spegel_gossip.interfaces.pulling import MAX_DETAIL, PullFailedError, PullLogin, PullProblem
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.probes.login import NO_LOGIN, LoginIdentity
from spegel_gossip.pullpath.model import PullPath
from spegel_gossip.pullpath.own_login import OwnLogins
from spegel_gossip.resolving.testpull.direct import DirectTester
from spegel_gossip.stores.containerd.error_chain import Cause, read_error

ASK_TIMEOUT: Final = 24.0
"""Seconds for all hosts, of which each gets an equal share. The admin socket gives a request 30."""

_NOT_SENT: Final = frozenset({PullProblem.UNSUPPORTED, PullProblem.UNAVAILABLE})


class HostFailure(TypedDict):
    url: str
    error: str
    """containerd's error, without the login."""

    has_timed_out: bool


class AskReport(TypedDict):
    """The response to the plugin, which is empty if a host has the image. Keys are added, never renamed."""

    obstacle: str
    """Why containerd could not ask."""

    failures: list[HostFailure]
    """One for each host, in containerd's order."""


@dataclass(frozen=True, slots=True)
class RegistryAsker:
    path: PullPath
    direct: DirectTester | None

    async def serve(self, arguments: Mapping[str, str]) -> AskReport:
        """Serve `POST /ask-registry`. `logins` lists one login, or none for containerd's own."""
        name = Reference.parse(arguments.get("image", ""))
        name = pinned(name, name.digest) if name.digest else name
        secret = _secret_untrusted(arguments.get("logins", ""))
        if self.direct is None or not self.path.has_transfer_service():
            return {"obstacle": "that needs containerd 2.0 or later, with its CRI plugin", "failures": []}
        login = replace(NO_LOGIN, secret=secret) if secret else await OwnLogins(self.path).of(name.registry)
        hosts = [
            one for one in await self.path.endpoints_of(name.registry) if one.can_resolve_tags or name.digest
        ]
        if not hosts:
            return {"obstacle": f"the mirror knows no host for {name.registry}", "failures": []}
        failures = []
        # hosts.toml may list a URL twice, with other TLS settings. It must not get the login twice.
        final: dict[str, HostFailure] = {}
        seconds = ASK_TIMEOUT / len(hosts)
        for host in hosts:
            try:
                failure = final.get(host.url) or await _ask(self.direct, name, host, login, seconds)
            except PullFailedError as exc:
                return {"obstacle": exc.detail, "failures": []}
            if failure is None:
                return {"obstacle": "", "failures": []}
            failures.append(failure)
            if _may_have_got_login(failure):
                final[host.url] = failure
        return {"obstacle": "", "failures": failures}


async def _ask(
    direct: DirectTester, name: Reference, host: RegistryEndpoint, login: LoginIdentity, seconds: float
) -> HostFailure | None:
    """Return None if the host resolves the name. Raise `PullFailedError` if the host was not asked."""
    with trio.move_on_after(seconds):
        try:
            await direct.ask(name, host, login)
        except PullFailedError as exc:
            if exc.problem in _NOT_SENT:
                raise
            # `own_words` lacks the registry's message, and `detail` may lack the beginning.
            message = exc.detail.partition(exc.own_words[-MAX_DETAIL // 2 :])[2]
            return {"url": host.url, "error": exc.own_words + message, "has_timed_out": False}
        return None
    return {"url": host.url, "error": "", "has_timed_out": True}


def _may_have_got_login(failure: HostFailure) -> bool:
    chain = read_error(failure["error"])
    has_responded = chain.status or chain.is_at_token or chain.cause in {Cause.DENIED, Cause.NOT_FOUND}
    return bool(has_responded or failure["has_timed_out"])


def _secret_untrusted(text: str) -> PullLogin | None:
    try:
        return next(iter(msgspec.json.decode(text, type=list[PullLogin])), None)
    except msgspec.DecodeError:
        raise ArgumentError("logins must be a JSON list of objects with a username and a password") from None
