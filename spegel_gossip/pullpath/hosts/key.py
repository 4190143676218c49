"""The two certificates of a running mirror's entries.

The mirror serves TLS with one certificate, whose key never leaves memory. containerd presents the other,
whose key is in hosts.toml. So a reader of that file cannot pose as the mirror, and the mirror can replace
the key in the file while containerd keeps trusting it.
"""

import ssl
from collections import deque
from typing import Final

import trio
from cryptography.hazmat.primitives.asymmetric import ec

from spegel_gossip.net.channel import Channel, accept_either
from spegel_gossip.net.self_signed import SelfSigned
from spegel_gossip.pullpath.hosts.certificate import new_identity
from spegel_gossip.swim.address import Address

MAX_KNOWN_KEYS: Final = 8
"""The current key and the latest replaced ones. At the limit, a client with the oldest key fails its
handshake, and containerd goes on to the registry."""

_SECRET_CHARACTERS: Final = slice(48, 88)
"""The part of a P-256 key in base64 that encodes the private number."""


class EntryKey:
    def __init__(self, mirror: Address) -> None:
        self._server = new_identity(mirror)
        self._known: deque[str] = deque(maxlen=MAX_KNOWN_KEYS)
        self._serial = 0
        self.replace()

    def replace(self) -> None:
        """Make a new key. `endpoint/running_pulls.py` says what the old key still opens."""
        self._serial += 1
        # OpenSSL finds a trusted certificate by its name. Without an address, no server can use this one.
        client = SelfSigned(ec.generate_private_key(ec.SECP256R1()), f"spegel-gossip key {self._serial}")
        self._known.append(client.certificate)
        self.certificate = ssl.PEM_cert_to_DER_cert(client.certificate)
        """The current key's certificate, as a client presents it."""

        self._secret = "".join(client.key.splitlines()[1:])[_SECRET_CHARACTERS].encode()
        self._context = self._server.server_context(clients=self._known)
        self.pem = client.certificate + client.key + self._server.certificate
        """The text for hosts.toml. containerd presents the first certificate, and trusts both."""

    def is_in(self, content: bytes) -> bool:
        """Return whether a file has the current key, however a program has wrapped or encoded its lines."""
        return self._secret in content.translate(None, b" \t\r\n\0")

    async def accept(self, sock: trio.socket.SocketType) -> Channel:
        return await accept_either(sock, self._context)
