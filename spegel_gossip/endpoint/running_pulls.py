"""Lets a pull finish on the connections that it had before the entry's key was exposed.

containerd reads hosts.toml when a pull's downloads begin, so that pull never learns the new key. Whoever has
read the old key can send the same requests, even as containerd itself: `kubectl port-forward` connects from
that process. Only the order of events tells the two apart. So a connection keeps its rights if the key was
still hidden after its first download had begun, and only for downloads from that download's repository.
"""

from collections.abc import Awaitable, Callable
from typing import NoReturn
from weakref import WeakKeyDictionary

import trio

from spegel_gossip.net.channel import Channel
from spegel_gossip.oci.reference import Reference, repository_of


class RunningPulls:
    """An entry ends with its connection, so the server's limit of connections bounds both tables."""

    def __init__(self, hidden_key: Callable[[], Awaitable[bytes | None]]) -> None:
        """`hidden_key` reads the files, and returns the current key's certificate unless one exposes it."""
        self._hidden_key = hidden_key
        self._unchecked: WeakKeyDictionary[Channel, str] = WeakKeyDictionary()
        self._checked: WeakKeyDictionary[Channel, str] = WeakKeyDictionary()
        self._recorded = trio.Event()

    def record(self, channel: Channel, name: Reference) -> None:
        """Record that a client with the current key downloads a digest."""
        if channel not in self._checked:
            self._unchecked[channel] = repository_of(name)
            self._recorded.set()

    def is_continued_by(self, channel: Channel, name: Reference) -> bool:
        """Return whether a client with a replaced key may download a digest."""
        return self._checked.get(channel) == repository_of(name)

    async def run(self) -> NoReturn:
        """Check the recorded connections in the background, so that no request waits for the files."""
        while True:
            await self._recorded.wait()
            batch, self._unchecked, self._recorded = self._unchecked, WeakKeyDictionary(), trio.Event()
            certificate = await self._hidden_key()
            self._checked |= {one: name for one, name in batch.items() if one.certificate == certificate}
