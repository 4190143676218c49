"""Requests to other members: signed, over connections that are kept.

A request may be sent twice (a kept connection that had died, a clock that was corrected), so every
request between peers is one that may be repeated.
"""

from __future__ import annotations

import os
import secrets
import socket
import ssl
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from hashlib import sha256

import structlog
import trio

from spegel_gossip.errors import DecodeError
from spegel_gossip.net.http.connection import send_all, without_delay
from spegel_gossip.net.http.head import BODYLESS, NO_HEADERS, render_request
from spegel_gossip.net.wire import metrics, signing
from spegel_gossip.net.wire.credentials import Credentials, Mismatch
from spegel_gossip.net.wire.response import (
    ConnectionPool,
    PeerAnswer,
    PeerNotConnectedError,
    PeerProtocolError,
    PeerRefusedError,
    PeerResponse,
    PeerUnreachableError,
    read_body,
    read_response_head,
)
from spegel_gossip.net.wire.signing import BodySealer, answer_context, request_context
from spegel_gossip.net.wire.tls import PeerTls
from spegel_gossip.routing.interface import Peer
from spegel_gossip.swim.address import Address
from spegel_gossip.util.bounded import BoundedTable

log = structlog.get_logger(__name__)

MAX_REMEMBERED = 8192
"""Peers of whom something is remembered: the clock's offset, the address that works."""


@dataclass(frozen=True, slots=True)
class Question:
    """What to ask of whom."""

    to: Peer
    method: str
    path: str
    headers: Mapping[str, str]
    body: bytes
    is_sealed: bool
    """Whether both bodies are to be sealed, if there is a key."""

    is_anew: bool = False
    """Whether it goes over a connection of its own."""

    @property
    def peer(self) -> str:
        """How to call the peer in errors and tables: its name, or a nameless seed's address."""
        return self.to.name or ", ".join(str(address) for address in self.to.addresses) or "nobody"


class Signer:
    """Signs each attempt with a new nonce and the time as its recipient's clock has it."""

    def __init__(self, credentials: Credentials, sealer: BodySealer, clock: Callable[[], float]) -> None:
        self._credentials = credentials
        self._sealer = sealer
        self._clock = clock
        self._offsets: BoundedTable[str, float] = BoundedTable(MAX_REMEMBERED)

    def sign(self, question: Question) -> tuple[str, bytes]:
        """Return the nonce, and the bytes to send."""
        mine = self._credentials
        nonce = secrets.token_hex(16)
        body = question.body
        is_signed = mine.seals_for(question.peer)
        is_sealed = question.is_sealed and is_signed
        if is_sealed and body:
            body = self._sealer.seal(body, context=request_context(nonce))
        now = self._clock() + self._offsets.get(question.peer, 0.0)
        headers = {name.lower(): value for name, value in question.headers.items()}
        headers |= {
            "host": signing.encode_name(question.to.name) or "seed",
            signing.CLUSTER: f"{mine.cluster_hash:016x}",
            signing.SENDER: signing.encode_name(mine.name),
            signing.RECIPIENT: signing.encode_name(question.to.name),
            signing.TIME: str(round(now * 1000)),
            signing.NONCE: nonce,
        }
        if is_sealed:
            headers[signing.SEALED] = "1"
        if body:
            headers[signing.BODY_HASH] = sha256(body).hexdigest()
            headers["content-length"] = str(len(body))
        if mine.keyring is not None and is_signed:
            headers[signing.SIGNATURE] = signing.sign_request(
                mine.keyring.primary, mine.cluster, question.method, question.path, headers
            )
        return nonce, render_request(question.method, question.path, headers, body)

    def signs(self, question: Question) -> bool:
        """Return whether a request is signed, as we know its recipient now."""
        return self._credentials.seals_for(question.peer)

    def learn_mode(self, question: Question, *, was_signed: bool) -> bool:
        """Speak to a peer that refused us the other way from now on; False if there is only one way."""
        mine = self._credentials
        if mine.keyring is None or not mine.accepts_plaintext:
            return False
        # What it said meanwhile may have taught us already, so the refused way counts.
        mine.heard(question.peer, sealed=not was_signed)
        return True

    def why_refused(self, response: PeerResponse) -> str:
        """Return what a refusal says about the peer."""
        mine = self._credentials
        theirs = response.headers.get(signing.CLUSTER)
        if theirs is not None and theirs != f"{mine.cluster_hash:016x}":
            return f"it {Mismatch.CLUSTER}"
        if response.status == 401 and mine.keyring is None:
            return f"it {Mismatch.NO_KEY_HERE}"
        if response.status == 401:
            # Releases that do not say their cluster refuse either with the same answer.
            return f"it {Mismatch.KEY_OR_CLUSTER if theirs is None else Mismatch.KEY}"
        return "it is another node now, or of another cluster"

    def set_clock_offset(self, peer: str, seconds: float) -> None:
        """Take in by how much a member's clock is ahead of ours."""
        self._offsets[peer] = seconds

    def learn_clock(self, question: Question, response: PeerResponse) -> bool:
        """Take over the recipient's time from a refusal; False if it did not prove one."""
        mine = self._credentials
        time_ms = response.headers.get(signing.TIME, "")
        signature = response.headers.get(signing.SIGNATURE, "")
        if mine.keyring is None or not (time_ms.isdecimal() and len(time_ms) <= signing.MAX_TIME_DIGITS):
            return False
        if not signing.is_signed_time(mine.keyring, mine.cluster, response.nonce, time_ms, signature):
            return False
        offset = int(time_ms) / 1000 - self._clock()
        self.set_clock_offset(question.peer, offset)
        metrics.CLOCKS_CORRECTED.inc()
        log.warning(
            "the clock of a member is off from ours, which is allowed for: set both by NTP",
            peer=question.peer,
            seconds=round(offset),
        )
        return True


CONNECT_TIMEOUT = 1.5
"""Seconds for each address of a member: the kernel sends a first packet that is lost again after one."""

CALL_TIMEOUT = 5.0

_REFUSALS = frozenset({401, 403})


class _StaleConnectionError(Exception):
    """The connection turned out to be closed before it gave a byte."""


class PeerClient:
    """Asks other members; one for the process, so that connections are shared."""

    def __init__(
        self, credentials: Credentials, *, clock: Callable[[], float], tls: PeerTls | None = None
    ) -> None:
        """Take the clock as unix seconds, and what encrypts connections, if anything does."""
        self._sealer = BodySealer(credentials)
        self._signer = Signer(credentials, self._sealer, clock)
        self._pool = ConnectionPool()
        self._tls = tls
        self._working: BoundedTable[str, Address] = BoundedTable(MAX_REMEMBERED)
        self.on_unreachable: Callable[[str], None] = lambda _name: None
        """Told of each member that gave no connection or no answer; must not block."""

    async def call(
        self,
        to: Peer,
        method: str,
        path: str,
        *,
        headers: Mapping[str, str] = NO_HEADERS,
        body: bytes | None = None,
        timeout: float = CALL_TIMEOUT,  # noqa: ASYNC109 # running out is the peer's failure, not a cancellation
        anew: bool = False,
    ) -> PeerAnswer:
        """Ask and return the whole answer; both bodies are sealed when there is a key.

        Args:
            to: whom; its name may be empty for a seed, on paths below `/gossip/`
            method: in capitals
            path: with the query, as it travels
            headers: more of them; those that begin with `Spegel-Gossip-` are signed too
            body: None for none
            timeout: seconds for everything, connecting included
            anew: over a connection of its own, which shows that one can be made

        Raises:
            PeerUnreachableError: no connection, or no answer in time.
            PeerRefusedError: it does not accept us.
            PeerProtocolError: it answered nonsense, or in clear where it had to seal.
        """
        question = Question(to, method, path, headers, body or b"", is_sealed=True, is_anew=anew)
        with self._telling(to):
            with trio.move_on_after(timeout):
                response = await self._exchange(question)
                drained = False
                try:
                    data = b"" if method == "HEAD" else await read_body(response, peer=question.peer)
                    drained = True
                finally:
                    response.close(drained=drained)
                return self._open_answer(question, response, data)
            raise PeerUnreachableError(question.peer, f"no answer within {timeout:g} s")

    async def open(
        self, to: Peer, method: str, path: str, *, headers: Mapping[str, str] = NO_HEADERS
    ) -> PeerResponse:
        """Ask and return as soon as the response head is in; the caller reads the body and closes.

        It waits for as long as the caller lets it.

        Raises:
            PeerUnreachableError: no connection, or none that gives an answer.
            PeerRefusedError: it does not accept us.
            PeerProtocolError: it answered nonsense.
        """
        with self._telling(to):
            return await self._exchange(Question(to, method, path, headers, b"", is_sealed=False))

    def set_clock_offset(self, peer: str, seconds: float) -> None:
        """Sign what goes to a member with the time by its own clock, so many seconds ahead of ours."""
        self._signer.set_clock_offset(peer, seconds)

    def close(self) -> None:
        """Close the connections that are kept."""
        self._pool.close()

    @contextmanager
    def _telling(self, to: Peer) -> Iterator[None]:
        try:
            yield
        except PeerUnreachableError:
            self.on_unreachable(to.name)
            raise

    def _open_answer(self, question: Question, response: PeerResponse, data: bytes) -> PeerAnswer:
        sender = signing.decode_name(response.headers.get(signing.SENDER, ""))
        if question.to.name and sender != question.to.name:
            raise PeerProtocolError(question.peer, f"{sender!r} answered in its place")
        # The answer to HEAD has no body that could be sealed.
        has_body = question.method != "HEAD" and response.status not in BODYLESS
        if not self._sealer.has_key or not has_body:
            return PeerAnswer(response.status, response.headers, data, sender)
        if response.headers.get(signing.SEALED) == "1":
            try:
                context = answer_context(response.nonce, response.status)
                data = self._sealer.open_untrusted(data, sender=sender, context=context)
            except DecodeError as exc:
                raise PeerProtocolError(question.peer, str(exc)) from exc
        elif not self._sealer.accepts_plaintext:
            raise PeerProtocolError(question.peer, f"answered {response.status} in clear")
        return PeerAnswer(response.status, response.headers, data, sender)

    async def _exchange(self, question: Question) -> PeerResponse:
        was_signed = self._signer.signs(question)
        response = await self._attempt(question)
        if response.status == 401:
            response.close(drained=False)
            if self._signer.learn_clock(question, response) or self._signer.learn_mode(
                question, was_signed=was_signed
            ):
                response = await self._attempt(question)
        if response.status in _REFUSALS:
            response.close(drained=False)
            raise PeerRefusedError(question.peer, self._signer.why_refused(response), status=response.status)
        return response

    async def _attempt(self, question: Question) -> PeerResponse:
        """Send once over a kept connection if there is one, and over a new one if there is not."""
        addresses = self._addresses(question)
        for address in () if question.is_anew else addresses:
            kept = self._pool.take(address)
            if kept is not None:
                try:
                    return await self._converse(question, address, kept)
                except _StaleConnectionError:
                    break
        address, sock = await self._connect(question, addresses)
        try:
            return await self._converse(question, address, sock)
        except _StaleConnectionError as exc:
            raise PeerUnreachableError(question.peer, "it closed the connection without an answer") from exc

    async def _converse(
        self, question: Question, address: Address, sock: trio.socket.SocketType
    ) -> PeerResponse:
        """Send the request and read the response head; the socket is closed if that fails."""
        nonce, data = self._signer.sign(question)
        response = None
        try:
            await send_all(sock, data)
            response = await read_response_head(sock, peer=question.peer, nonce=nonce)
        except OSError as exc:
            raise _StaleConnectionError from exc
        finally:
            if response is None:
                sock.close()
        if response is None:
            raise _StaleConnectionError
        metrics.REQUESTS.labels("sent", f"{response.status // 100}xx").inc()
        if not question.is_anew:
            response.release_to(self._pool, address)
        return response

    def _addresses(self, question: Question) -> list[Address]:
        """Return the peer's addresses, the one that worked last in front."""
        working = self._working.get(question.peer)
        addresses = list(question.to.addresses)
        if working in addresses:
            addresses.remove(working)
            addresses.insert(0, working)
        return addresses

    async def _connect(
        self, question: Question, addresses: list[Address]
    ) -> tuple[Address, trio.socket.SocketType]:
        failures = []
        for address in addresses:
            try:
                sock = await _connect_to(address)
                if self._tls is not None:
                    sock = await self._tls.connect(sock)
            except OSError as exc:
                failures.append(f"{address}: {_words(exc)}")
                continue
            self._working[question.peer] = address
            return address, sock
        raise PeerNotConnectedError(question.peer, "; ".join(failures) or "it has no address")


async def _connect_to(address: Address) -> trio.socket.SocketType:
    """Connect within `CONNECT_TIMEOUT`.

    Raises:
        OSError: it did not work, or took too long.
    """
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    sock = trio.socket.socket(family, socket.SOCK_STREAM)
    connected = False
    try:
        with trio.move_on_after(CONNECT_TIMEOUT):
            without_delay(sock)
            await sock.connect((address.host, address.port))
            connected = True
    finally:
        if not connected:
            sock.close()
    if not connected:
        raise TimeoutError(f"no connection within {CONNECT_TIMEOUT:g} s")
    return sock


def _words(exc: OSError) -> str:
    if exc.errno and not isinstance(exc, ssl.SSLError):
        return os.strerror(exc.errno)  # trio's words repeat the address
    return str(exc.strerror or exc)
