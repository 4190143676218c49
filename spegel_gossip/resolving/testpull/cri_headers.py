"""Learns the headers that CRI adds to each request of a pod's pull, which are its `registry.headers`.

containerd's files cannot tell: the mirror may not see them all, and containerd reads them only when it
starts. Nor can the requests that pass the mirror, because those of `ctr` look like a pod's. So the mirror
begins a pull through CRI, and ends it as soon as it reaches the mirror. A direct test sends these headers,
and they bind the grants of pull secrets (`pullpath/own_login.py`).

The headers may be credentials. They stay in memory, and go back only to the containerd that has sent them.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final
from weakref import WeakValueDictionary

import trio

from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.results import TEST_TIMEOUT
from spegel_gossip.pullpath.model import PullPath
from spegel_gossip.resolving.testpull.through_cri import PullTester
from spegel_gossip.util.resources import run_in_thread

HEADERS_WAIT: Final = TEST_TIMEOUT / 2
"""Seconds until the headers count as unknown. A test then still has time for another route."""

_OF_THE_CONNECTION: Final = frozenset({"host", "connection", "traceparent", "tracestate"})


class CriHeaders:
    def __init__(self, path: PullPath, tester: PullTester) -> None:
        self._path = path
        self._tester = tester
        self._turns: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()
        """By registry, because one registry's pull may wait for a silent host before the mirror."""

        self._known: tuple[int, Mapping[str, str]] | None = None
        """When containerd created its socket, and the headers that it has sent since."""

    async def of(self, name: Reference) -> Mapping[str, str] | None:
        """Return the headers, or None if they are unknown because CRI's pull has not reached the mirror."""
        with trio.move_on_after(HEADERS_WAIT), suppress(OSError, ValueError):
            async with self._turns.setdefault(name.registry, trio.Lock()):
                socket = await run_in_thread(self._path.containerd_address.stat, abandon_on_cancel=True)
                if self._known and self._known[0] == socket.st_mtime_ns:
                    return self._known[1]
                if (headers := await self._ask(name)) is not None:
                    self._known = socket.st_mtime_ns, headers
                return headers
        return None

    async def _ask(self, name: Reference) -> Mapping[str, str] | None:
        path = self._path
        listed = await run_in_thread(path.hosts, name.registry, abandon_on_cancel=True)
        if not listed.has_mirror or (request := await self._tester.first_request(name)) is None:
            return None
        own_agent = "user-agent", f"containerd/{path.daemon_version()}"
        return for_every_host(request.headers, [*listed.mirror_headers, own_agent])


def for_every_host(sent: Mapping[str, str], others: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Return the headers that the mirror has received, without the `others`, whose source is not CRI."""
    values = {
        name: value.encode("latin-1").decode(errors="replace").split(", ")
        for name, value in sent.items()
        if name not in _OF_THE_CONNECTION
    }
    for name, value in others:
        for one in value.split(", "):
            with suppress(KeyError, ValueError):
                values[name].remove(one)
    return {name: ("; " if name == "cookie" else ", ").join(rest) for name, rest in values.items() if rest}
