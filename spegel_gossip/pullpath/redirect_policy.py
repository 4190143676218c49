"""Decides whether the mirror may redirect a containerd that has a destination policy.

A redirected request keeps the policy of the mirror's entry, which is on loopback. So containerd follows only
to a public address, to loopback or through its proxy. It follows an entry in clear to any HTTP server on
loopback, where the registry could then send it. Such an entry therefore never redirects.

containerd may see other addresses than the mirror. It then blocks the redirect and asks the host itself, so a
wrong guess only changes the error of a pull that fails anyway.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final
from urllib.parse import urlsplit

import trio

from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.probes.dial import RuntimeView, look_up
from spegel_gossip.probes.results import CHECK_PATIENCE
from spegel_gossip.probes.screen import AddressClass
from spegel_gossip.pullpath.hosts.endpoints import HostList
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.resources import run_in_thread

ADDRESS_TTL: Final = 60.0
"""Seconds for which the class of a host's addresses is remembered."""

MAX_CLASSIFIED_HOSTS: Final = 256
"""At the limit, the oldest host is looked up again."""


class RedirectPolicy:
    def __init__(self) -> None:
        self._is_public: BoundedTable[str, tuple[bool, float]] = BoundedTable(MAX_CLASSIFIED_HOSTS)

    async def allows(
        self, hosts: HostList, target: RegistryEndpoint, view: Callable[[], RuntimeView]
    ) -> bool:
        """`view` may block, and raises `ValueError` if the hosts are unknown."""
        if hosts.mirror_is_in_clear or not target.url.startswith("https:"):
            return False
        is_public, until = self._is_public.get(target.url, (False, 0.0))
        if trio.current_time() >= until:
            is_public = False
            with trio.move_on_after(CHECK_PATIENCE), suppress(ValueError):
                is_public = await _seems_public(target.url, await run_in_thread(view, abandon_on_cancel=True))
            self._is_public[target.url] = is_public, trio.current_time() + ADDRESS_TTL
        return is_public


async def _seems_public(url: str, view: RuntimeView) -> bool:
    try:
        addresses = [] if view.proxy_of(url) else await look_up(urlsplit(url).hostname or "", view.root)
    except OSError:
        return True  # containerd either fails in the same way, or has a proxy.
    return {*map(AddressClass.of, addresses)} <= {AddressClass.PUBLIC, AddressClass.LOOPBACK}
