"""Signing, body encryption and verification of peer requests.

The signature covers the method, the target, Range and every `Spegel-Gossip-` header. Those headers include
the sender, recipient, cluster, time, nonce and body hash. Signing the recipient prevents replay to another
node. Signing the time and nonce prevents replay to the same node.

An encrypted body consists of: version u8 (1), boot number u64, counter u64, AES-256-GCM ciphertext. The boot
number identifies one run of the sender's process, and each run has its own key. The counter is the AES-GCM
nonce. UDP datagrams are counted separately, so they use a different key to avoid nonce reuse. The associated
data identifies the request, so responses cannot be swapped.
"""

import hmac
import struct
from collections import Counter
from collections.abc import Callable, Mapping
from enum import Enum
from functools import lru_cache
from hashlib import sha256
from urllib.parse import quote, unquote

from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from spegel_gossip.errors import DecodeError, SpegelGossipError
from spegel_gossip.net.wire.credentials import Credentials, Mismatch
from spegel_gossip.net.wire.keyring import KEY_BYTES, MAX_KEYS, Keyring
from spegel_gossip.swim.names import MAX_NAME_BYTES

PREFIX = "spegel-gossip-"
CLUSTER = PREFIX + "cluster"  # the cluster's name hash, 16 hex digits
SENDER = PREFIX + "sender"  # percent-encoded
RECIPIENT = PREFIX + "recipient"  # percent-encoded; empty: any recipient
TIME = PREFIX + "time"  # unix milliseconds, by the recipient's clock as far as known
NONCE = PREFIX + "nonce"  # 32 hex digits
BODY_HASH = PREFIX + "body-sha256"  # hex, of the body as sent; absent if there is none
SEALED = PREFIX + "sealed"  # "1": both the request and response bodies are sealed
SIGNATURE = PREFIX + "signature"  # hex

MAX_TIME_DIGITS = 16
EMPTY_BODY_HASH = sha256(b"").hexdigest()


def encode_name(name: str) -> str:
    """Percent-encode a member's name for use in a header."""
    return quote(name, safe="")


def decode_name(value: str) -> str:
    return unquote(value)


def sign_request(key: bytes, cluster: str, method: str, target: str, headers: Mapping[str, str]) -> str:
    """Return a request's signature. `target` is the encoded path and query.

    Header names must be in lower case. Headers outside the signed set are ignored.
    """
    signed = sorted(
        f"{name}:{value}"
        for name, value in headers.items()
        if name == "range" or (name.startswith(PREFIX) and name != SIGNATURE)
    )
    return _mac(key, cluster, "request", method, target, *signed)


def sign_time(key: bytes, cluster: str, nonce: str, time_ms: str) -> str:
    """Sign the server's current time together with a request's nonce, so that the client can trust it."""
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
    """Return whether a timestamp is signed with one of the cluster keys."""
    return any(
        hmac.compare_digest(signature.encode(), sign_time(key, cluster, nonce, time_ms).encode())
        for key in keyring.keys
    )


def _mac(key: bytes, cluster: str, *lines: str) -> str:
    # Joining is unambiguous: the HTTP parser and renderer reject newlines in all these values.
    return hmac.new(_signing_key(key, cluster), "\n".join(lines).encode(), sha256).hexdigest()


@lru_cache(maxsize=4 * MAX_KEYS)
def _signing_key(key: bytes, cluster: str) -> bytes:
    # The cluster key is only ever used to derive other keys.
    return HKDF(SHA256(), KEY_BYTES, None, b"signing\0" + cluster.encode()).derive(key)


BODY_VERSION = 1
BODY_KEY_PURPOSE = b"\0bodies"
_HEADER = struct.Struct("!BQQ")  # version, boot, counter


class BodySealer:
    """Encrypts and decrypts HTTP bodies."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials

    def seal(self, body: bytes, *, context: str) -> bytes:
        """Encrypt a body. The same `context` is required to decrypt it."""
        counter = next(self._credentials.body_counters)
        header = _HEADER.pack(BODY_VERSION, self._credentials.boot, counter)
        return header + self._credentials.encrypt(
            body, header + context.encode(), counter=counter, use=BODY_KEY_PURPOSE
        )

    def open_untrusted(self, data: bytes, *, sender: str, context: str) -> bytes:
        """Decrypt a body from `sender`.

        Raises:
            DecodeError: the body is malformed, or its key, sender or context does not match.
        """
        if self._credentials.keyring is None:
            raise DecodeError("received an encrypted body, but no cluster key is configured")
        if len(data) < _HEADER.size or data[0] != BODY_VERSION:
            raise DecodeError(f"the encrypted body from {sender} is truncated or has an unknown version")
        _, boot, counter = _HEADER.unpack_from(data)
        header, sealed = data[: _HEADER.size], data[_HEADER.size :]
        body = self._credentials.decrypt_untrusted(
            sealed, header + context.encode(), sender=sender, boot=boot, counter=counter, use=BODY_KEY_PURPOSE
        )
        if body is None:
            raise DecodeError(
                f"cannot decrypt the HTTP body from {sender}; check that both nodes use the same cluster key"
            )
        return body


def request_context(nonce: str) -> str:
    """Return the AES-GCM associated data for a request body."""
    return f"request {nonce}"


def response_context(nonce: str, status: int) -> str:
    """Return the AES-GCM associated data for a response body."""
    return f"answer {nonce} {status}"


MAX_NONCES = 65_536
"""Capacity of the nonce cache. It takes 8 MB, and allows 2,000 signed requests per second.

At the limit, requests get a 503.
"""

MAX_NONCES_PER_SENDER = MAX_NONCES // 4
"""Maximum number of cached nonces per sender, so that one member cannot fill the cache.

At the limit, its requests get a 503.
"""

MAX_NONCE_LIFETIME = 61
"""Maximum seconds for which a nonce must be cached.

A request's timestamp can be `SKEW_WINDOW` in the future, and stays valid for `SKEW_WINDOW` after that.
"""


class NonceState(Enum):
    NEW = "new"
    SEEN = "seen"
    CACHE_FULL = "cache_full"
    """The cache is full. The request must be rejected, because a replay could not be detected."""


class NonceCache:
    """Detects replayed requests by caching each nonce until the request's timestamp has expired.

    Nonces are grouped by the second in which they expire, so a whole group can be deleted at once. A lookup
    searches only one group, because a replay has the same signed timestamp as the original request.
    """

    def __init__(self) -> None:
        self._seconds: dict[int, dict[str, str]] = {}
        self._count_by_sender: Counter[str] = Counter()
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def accept(self, nonce: str, *, sender: str, expires_at: float, now: float) -> NonceState:
        """Remember a nonce if it is new and there is room.

        Unexpired nonces are never evicted. Otherwise an attacker could flood the cache to evict a nonce, and
        then replay its request.
        """
        for second in [expiry for expiry in self._seconds if expiry < int(now)]:
            self._forget(second)
        second = int(expires_at)
        if nonce in self._seconds.get(second, ()):
            return NonceState.SEEN
        if self._count >= MAX_NONCES:
            # If our clock was set back, some entries lie far in the future. Their requests would fail the
            # skew check anyway.
            for ahead in [expiry for expiry in self._seconds if expiry > int(now) + MAX_NONCE_LIFETIME]:
                self._forget(ahead)
        if self._count >= MAX_NONCES or self._count_by_sender[sender] >= MAX_NONCES_PER_SENDER:
            return NonceState.CACHE_FULL
        self._seconds.setdefault(second, {})[nonce] = sender
        self._count_by_sender[sender] += 1
        self._count += 1
        return NonceState.NEW

    def _forget(self, second: int) -> None:
        expired = self._seconds.pop(second)
        self._count -= len(expired)
        self._count_by_sender.subtract(expired.values())
        self._count_by_sender = +self._count_by_sender


SKEW_WINDOW = 30.0
"""Maximum difference in seconds between a request's timestamp and the local clock."""

JOIN_PATH_PREFIX = "/gossip/"
"""URL prefix of the requests used to join the cluster.

These requests may omit the recipient's name, because a joining node knows only its address.
"""

_NONCE_DIGITS = 32


class RequestRefusedError(SpegelGossipError):
    """A peer's request failed verification.

    `reason` comes from a fixed set and is used as a metric label. The peer receives only `status` and
    `headers`. The headers carry the cluster name's hash or the current time, if that helps the peer diagnose
    the error.
    """

    def __init__(self, status: int, reason: str, headers: Mapping[str, str] | None = None) -> None:
        self.status = status
        self.reason = reason
        self.headers = dict(headers or {})
        super().__init__(f"peer request refused with HTTP {status}: {reason}")


class RequestVerifier:
    """Verifies the signature and headers of each peer request, before its body is read."""

    def __init__(self, credentials: Credentials, clock: Callable[[], float]) -> None:
        """`clock` returns the current Unix time in seconds."""
        self._credentials = credentials
        self._clock = clock
        self._nonces = NonceCache()
        self._our_cluster = f"{credentials.cluster_hash:016x}"

    def check(self, method: str, target: str, headers: Mapping[str, str]) -> str:
        """Verify a request and return its sender's name.

        Raises:
            RequestRefusedError: the request is unsigned, misaddressed, expired or replayed, or the nonce
                cache is full.
        """
        credentials = self._credentials
        is_signed = SIGNATURE in headers
        if credentials.keyring is not None and (is_signed or not credentials.accepts_plaintext):
            self._check_signature(credentials.keyring, method, target, headers)
        elif is_signed:
            credentials.rejected_peers.record(_sender(headers), Mismatch.NO_KEY_HERE)
        if headers.get(CLUSTER) != self._our_cluster:
            raise self._mismatch_error(403, "cluster", headers, Mismatch.CLUSTER)
        recipient = decode_name(headers.get(RECIPIENT, ""))
        if recipient != credentials.name and not (recipient == "" and target.startswith(JOIN_PATH_PREFIX)):
            raise RequestRefusedError(403, "recipient")
        sender = _sender(headers)
        if not 0 < len(sender.encode()) <= MAX_NAME_BYTES:
            raise RequestRefusedError(403, "sender")
        credentials.record_peer_mode(sender, sealed=is_signed)
        return sender

    def _mismatch_error(
        self, status: int, reason: str, headers: Mapping[str, str], mismatch: Mismatch
    ) -> RequestRefusedError:
        """Record that a peer uses a different key or cluster name, and return the error to send to it.

        The error includes a hash of this node's cluster name, so that the peer can tell which of the two
        differs.
        """
        # The signing key depends on the cluster name, so a different name also fails the signature.
        is_other_cluster = headers.get(CLUSTER) != self._our_cluster
        self._credentials.rejected_peers.record(
            _sender(headers), Mismatch.CLUSTER if is_other_cluster else mismatch
        )
        return RequestRefusedError(status, reason, {CLUSTER: self._our_cluster})

    def _check_signature(
        self, keyring: Keyring, method: str, target: str, headers: Mapping[str, str]
    ) -> None:
        cluster = self._credentials.cluster
        key = signing_key_of_request(keyring, cluster, method, target, headers)
        if key is None and SIGNATURE in headers:
            raise self._mismatch_error(401, "signature", headers, Mismatch.KEY)
        if key is None:
            raise self._mismatch_error(401, "unsigned", headers, Mismatch.NO_KEY)
        nonce, time_ms = headers.get(NONCE, ""), headers.get(TIME, "")
        if len(nonce) != _NONCE_DIGITS or not (time_ms.isdecimal() and len(time_ms) <= MAX_TIME_DIGITS):
            raise RequestRefusedError(401, "form")
        now = self._clock()
        sent_at = int(time_ms) / 1000
        if abs(sent_at - now) > SKEW_WINDOW:
            # Our time goes only to key holders and is signed with their nonce, so a third party cannot alter
            # a peer's clock offset.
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
        if verdict is NonceState.CACHE_FULL:
            raise RequestRefusedError(503, "nonces_full")


def _sender(headers: Mapping[str, str]) -> str:
    return decode_name(headers.get(SENDER, ""))
