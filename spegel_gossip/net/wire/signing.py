"""What protects a request between members: its signature, its sealed body, and the check on arrival.

Everything that can change what a request means is signed: method, target, Range, and every
`Spegel-Gossip-` header, among them sender, recipient, cluster, time, nonce and the body's hash. The
recipient keeps a recorded request from working elsewhere, time and nonce from working twice.

A sealed body is version u8 (1), boot u64, counter u64, and AES-256-GCM of the body. Like a datagram's, the
key belongs to one life of the sender and the counter is the nonce; it is another key, since it is another
counter. The associated data names the request, so that an answer cannot be passed off as the answer to
another question.
"""

from __future__ import annotations

import hmac
import struct
from collections import Counter
from collections.abc import Callable, Mapping
from enum import Enum
from functools import lru_cache
from hashlib import sha256
from urllib.parse import quote, unquote

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from spegel_gossip.errors import DecodeError, SpegelGossipError
from spegel_gossip.net.wire.credentials import Credentials, Mismatch, first_counter
from spegel_gossip.net.wire.keyring import KEY_BYTES, MAX_KEYS, Keyring
from spegel_gossip.swim.names import MAX_NAME_BYTES

PREFIX = "spegel-gossip-"
CLUSTER = PREFIX + "cluster"  # the cluster's name hash, 16 hex digits
SENDER = PREFIX + "sender"  # percent-encoded
RECIPIENT = PREFIX + "recipient"  # percent-encoded; empty: whoever listens there
TIME = PREFIX + "time"  # unix milliseconds, by the recipient's clock as far as known
NONCE = PREFIX + "nonce"  # 32 hex digits
BODY_HASH = PREFIX + "body-sha256"  # hex, of the body as it travels; absent: no body
SEALED = PREFIX + "sealed"  # "1": the body is sealed, and the answer's must be
SIGNATURE = PREFIX + "signature"  # hex

MAX_TIME_DIGITS = 16
EMPTY_BODY_HASH = sha256(b"").hexdigest()


def encode_name(name: str) -> str:
    """Return a member's name as a header value."""
    return quote(name, safe="")


def decode_name(value: str) -> str:
    """Return the member's name in a header value."""
    return unquote(value)


def sign_request(key: bytes, cluster: str, method: str, target: str, headers: Mapping[str, str]) -> str:
    """Return the signature of a request.

    Args:
        key: a cluster key
        cluster: the cluster's name
        method: in capitals
        target: path and query as they travel
        headers: all headers by lower-case name; those that are not signed are ignored
    """
    signed = sorted(
        f"{name}:{value}"
        for name, value in headers.items()
        if name == "range" or (name.startswith(PREFIX) and name != SIGNATURE)
    )
    return _mac(key, cluster, "request", method, target, *signed)


def sign_time(key: bytes, cluster: str, nonce: str, time_ms: str) -> str:
    """Return the signature of a server's clock, as the answer to the request with that nonce."""
    return _mac(key, cluster, "time", nonce, time_ms)


def signing_key_of_request(
    keyring: Keyring, cluster: str, method: str, target: str, headers: Mapping[str, str]
) -> bytes | None:
    """Return the cluster key under which a request is signed, or None."""
    signature = headers.get(SIGNATURE, "").encode()
    for key in keyring.keys:
        if hmac.compare_digest(signature, sign_request(key, cluster, method, target, headers).encode()):
            return key
    return None


def is_signed_time(keyring: Keyring, cluster: str, nonce: str, time_ms: str, signature: str) -> bool:
    """Return whether a member of the cluster said so."""
    return any(
        hmac.compare_digest(signature.encode(), sign_time(key, cluster, nonce, time_ms).encode())
        for key in keyring.keys
    )


def _mac(key: bytes, cluster: str, *lines: str) -> str:
    # Header values, targets and methods hold no newline: whoever parses or renders a head refuses them.
    return hmac.new(_signing_key(key, cluster), "\n".join(lines).encode(), sha256).hexdigest()


@lru_cache(maxsize=4 * MAX_KEYS)
def _signing_key(key: bytes, cluster: str) -> bytes:
    # Not the cluster key itself: that one only ever feeds the derivation.
    return HKDF(SHA256(), KEY_BYTES, None, b"signing\0" + cluster.encode()).derive(key)


BODY_VERSION = 1
USE = b"\0bodies"
_HEADER = struct.Struct("!BQQ")  # version, boot, counter


class BodySealer:
    """Seals and opens HTTP bodies; one for all connections of the process."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials
        self._counter = first_counter()

    @property
    def has_key(self) -> bool:
        """Whether bodies are sealed at all: not in plaintext mode."""
        return self._credentials.keyring is not None

    @property
    def accepts_plaintext(self) -> bool:
        """Whether bodies may also be in clear: a peer that cannot seal could not open them."""
        return self._credentials.accepts_plaintext

    def seal(self, body: bytes, *, context: str) -> bytes:
        """Return the body as it travels.

        Args:
            body: anything
            context: what it belongs to; needed again to open it
        """
        mine = self._credentials
        if mine.keyring is None:
            raise RuntimeError("nothing is sealed without a key")
        self._counter += 1
        key = mine.keyring.primary
        cipher = mine.ciphers.derive(key, name=mine.name, boot=mine.boot, use=USE)
        mine.ciphers.keep(cipher, key, name=mine.name, boot=mine.boot, use=USE)
        header = _HEADER.pack(BODY_VERSION, mine.boot, self._counter)
        return header + cipher.encrypt(self._counter.to_bytes(12, "big"), body, header + context.encode())

    def open_untrusted(self, data: bytes, *, sender: str, context: str) -> bytes:
        """Return the body of what `sender` sealed.

        Raises:
            DecodeError: it did not, or not in this context.
        """
        mine = self._credentials
        if mine.keyring is None:
            raise DecodeError("a sealed body, and no key to open it")
        if len(data) < _HEADER.size or data[0] != BODY_VERSION:
            raise DecodeError("no sealed body")
        _, boot, counter = _HEADER.unpack_from(data)
        header, sealed = data[: _HEADER.size], data[_HEADER.size :]
        for key in mine.keyring.keys:
            cipher = mine.ciphers.derive(key, name=sender, boot=boot, use=USE)
            try:
                body = cipher.decrypt(counter.to_bytes(12, "big"), sealed, header + context.encode())
            except InvalidTag:
                continue
            mine.ciphers.keep(cipher, key, name=sender, boot=boot, use=USE)
            return body
        raise DecodeError(f"the body from {sender} does not open")


def request_context(nonce: str) -> str:
    """Return what the body of the request with that nonce is bound to."""
    return f"request {nonce}"


def answer_context(nonce: str, status: int) -> str:
    """Return what the body of the answer to that request is bound to."""
    return f"answer {nonce} {status}"


MAX_NONCES = 65_536
"""Two thousand requests a second for a whole window; 8 MB. Only signed requests get in."""

MAX_NONCES_OF_ONE = MAX_NONCES // 4
"""Of one sender: a member that asks without end shuts itself out, and not the others."""

LONGEST_LIFE = 61
"""Seconds until a nonce expires, at most: a request's time is up to a window ahead, and lasts one."""


class NonceState(Enum):
    """What is known of a nonce."""

    NEW = "new"
    SEEN = "seen"
    NO_ROOM = "no_room"
    """It cannot be remembered, so what it came with must not be served: it could come again."""


class NonceMemory:
    """Nonces seen, each until its request's time is out of the window.

    They are kept by the second in which they expire. A request's time is signed with
    its nonce, so one that comes again is looked for in its own second only, and what
    is over goes by the second.
    """

    def __init__(self) -> None:
        self._seconds: dict[int, dict[str, str]] = {}
        self._held: Counter[str] = Counter()
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def accept(self, nonce: str, *, sender: str, expires_at: float, now: float) -> NonceState:
        """Remember a nonce, if it is new and there is room.

        None that is still good is ever forgotten for another: whoever recorded a request
        could have it served again once enough others had come.
        """
        for second in [one for one in self._seconds if one < int(now)]:
            self._forget(second)
        second = int(expires_at)
        if nonce in self._seconds.get(second, ()):
            return NonceState.SEEN
        if self._count >= MAX_NONCES:
            # Our clock was set back: what seemed to expire soon is far ahead now, and would
            # be refused for its time.
            for ahead in [one for one in self._seconds if one > int(now) + LONGEST_LIFE]:
                self._forget(ahead)
        if self._count >= MAX_NONCES or self._held[sender] >= MAX_NONCES_OF_ONE:
            return NonceState.NO_ROOM
        self._seconds.setdefault(second, {})[nonce] = sender
        self._held[sender] += 1
        self._count += 1
        return NonceState.NEW

    def _forget(self, second: int) -> None:
        gone = self._seconds.pop(second)
        self._count -= len(gone)
        self._held.subtract(gone.values())
        self._held = +self._held


SKEW_WINDOW = 30.0
"""Seconds a request's time may be off ours, either way."""

NAMELESS_PREFIX = "/gossip/"
"""Only gossip may be sent to whoever listens at an address: nobody else talks to strangers."""

_NONCE_DIGITS = 32


class RequestRefusedError(SpegelGossipError):
    """A request that must not be served.

    `reason` is one of a fixed few, for the metrics; the peer is told the status, the
    hash of this cluster's name, and the time where that is what it lacks.
    """

    def __init__(self, status: int, reason: str, headers: Mapping[str, str] | None = None) -> None:
        self.status = status
        self.reason = reason
        self.headers = dict(headers or {})
        super().__init__(f"refused with {status}: {reason}")


class RequestVerifier:
    """Checks the head of each request, before its body is read."""

    def __init__(self, credentials: Credentials, clock: Callable[[], float]) -> None:
        """Take the clock as unix seconds."""
        self._credentials = credentials
        self._clock = clock
        self._nonces = NonceMemory()
        self._our_cluster = f"{credentials.cluster_hash:016x}"

    def check(self, method: str, target: str, headers: Mapping[str, str]) -> str:
        """Return the name of the member who sent a request.

        Raises:
            RequestRefusedError: it is not signed, for somebody else, too old, a replay, or cannot be
                remembered.
        """
        mine = self._credentials
        is_signed = SIGNATURE in headers
        if mine.keyring is not None and (is_signed or not mine.accepts_plaintext):
            self._check_signature(mine.keyring, method, target, headers)
        elif is_signed:
            mine.strangers.turned_away(_sender(headers), Mismatch.NO_KEY_HERE)
        if headers.get(CLUSTER) != self._our_cluster:
            raise self._stranger(403, "cluster", headers, Mismatch.CLUSTER)
        recipient = decode_name(headers.get(RECIPIENT, ""))
        if recipient != mine.name and not (recipient == "" and target.startswith(NAMELESS_PREFIX)):
            raise RequestRefusedError(403, "recipient")
        sender = _sender(headers)
        if not 0 < len(sender.encode()) <= MAX_NAME_BYTES:
            raise RequestRefusedError(403, "sender")
        mine.heard(sender, sealed=is_signed)
        return sender

    def _stranger(
        self, status: int, reason: str, headers: Mapping[str, str], mismatch: Mismatch
    ) -> RequestRefusedError:
        """Return the refusal of somebody who is no member; both sides can then say why."""
        # The name goes into the signature: with another one, no key fits.
        is_elsewhere = headers.get(CLUSTER) != self._our_cluster
        self._credentials.strangers.turned_away(
            _sender(headers), Mismatch.CLUSTER if is_elsewhere else mismatch
        )
        return RequestRefusedError(status, reason, {CLUSTER: self._our_cluster})

    def _check_signature(
        self, keyring: Keyring, method: str, target: str, headers: Mapping[str, str]
    ) -> None:
        cluster = self._credentials.cluster
        key = signing_key_of_request(keyring, cluster, method, target, headers)
        if key is None and SIGNATURE in headers:
            raise self._stranger(401, "signature", headers, Mismatch.KEY)
        if key is None:
            raise self._stranger(401, "unsigned", headers, Mismatch.NO_KEY)
        nonce, time_ms = headers.get(NONCE, ""), headers.get(TIME, "")
        if len(nonce) != _NONCE_DIGITS or not (time_ms.isdecimal() and len(time_ms) <= MAX_TIME_DIGITS):
            raise RequestRefusedError(401, "form")
        now = self._clock()
        sent_at = int(time_ms) / 1000
        if abs(sent_at - now) > SKEW_WINDOW:
            # Only to holders of the key, and signed together with their nonce: nobody
            # else can move a peer's idea of our clock.
            ours = str(round(now * 1000))
            raise RequestRefusedError(
                401,
                "skew",
                {TIME: ours, SIGNATURE: sign_time(key, cluster, nonce, ours)},
            )
        sender = headers.get(SENDER, "")
        verdict = self._nonces.accept(nonce, sender=sender, expires_at=sent_at + SKEW_WINDOW, now=now)
        if verdict is NonceState.SEEN:
            raise RequestRefusedError(401, "replay")
        if verdict is NonceState.NO_ROOM:
            raise RequestRefusedError(503, "nonces_full")


def _sender(headers: Mapping[str, str]) -> str:
    return decode_name(headers.get(SENDER, ""))
