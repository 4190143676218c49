"""Asks other nodes what the registry tells them about a name, before an outage gives that name cover.

A node may be alone in having no route, or in being rate limited. A *witness* is a peer that probes the name
for it (`resolving/outages/witness.py`). A witness can only forbid cover, so a peer that is silent, late or of
an older release changes nothing, and one broken node cannot declare an outage for others.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from itertools import islice
from typing import Annotated, Final

import msgspec
import structlog
import trio

from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.messages import WireStruct, decode_untrusted, encode
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.response import WireError
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest, PeerServer
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.errors import InvalidReferenceError
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.results import PROBE_WAIT, EndpointsOf

log = structlog.get_logger(__name__)

WITNESS_PATH: Final = "/witness"

WITNESSES: Final = 3

MAX_ASKED: Final = 12
"""Peers that are asked until `WITNESSES` of them have probed. At the limit, fewer witnesses suffice."""

MAX_HOSTS: Final = 8
"""Hosts in one question. At the limit, the first caches in hosts.toml are left out."""

WITNESS_TIMEOUT: Final = PROBE_WAIT + 0.5
"""Seconds that a pull waits for all its witnesses, each of which waits `PROBE_WAIT` for its probes."""

type AskWitnesses = Callable[[Reference, Digest], Awaitable[Sequence[Digest | None]]]
"""Returns the registry's responses to other nodes, in the form that `names.is_contradicted` takes."""


class WitnessQuestion(WireStruct, frozen=True):
    name: Annotated[str, msgspec.Meta(max_length=1024)]

    digest: str
    """The image to which the sender would resolve the name."""

    hosts: Annotated[tuple[str, ...], msgspec.Meta(max_length=MAX_HOSTS)]
    """The `host_id` of each host that the sender's containerd would ask."""


class Testimony(WireStruct, frozen=True):
    responses: Annotated[tuple[str, ...], msgspec.Meta(max_length=MAX_HOSTS)] = ()
    """For each host that has answered, the name's digest, or "" for a refusal."""


type Testify = Callable[[Reference, Digest, Sequence[str]], Awaitable[Sequence[Digest | None] | None]]
"""Takes a question's fields. Returns None if this node may not probe the name at any of the hosts."""


def host_id(host: RegistryEndpoint, name: Reference) -> str:
    """Return a hash that is equal on two nodes if their probes of a name request the same URL."""
    return str(Digest.of(f"{host.url} {host.repository_for(name.repository)}".encode(errors="replace")))


def witness_order(own_name: str, members: Iterable[str]) -> list[str]:
    """Return the other members in an order that is stable, but different for each node.

    A node's witnesses can then reuse their probes for all its pulls, and no peer is everyone's witness.
    """
    others = (name for name in members if name != own_name)
    return sorted(others, key=lambda name: Digest.of(f"{own_name} {name}".encode()))


class Witnesses:
    def __init__(
        self,
        testify: Testify,
        endpoints_of: EndpointsOf,
        *,
        client: PeerClient,
        server: PeerServer,
        peers: Callable[[], Iterable[Peer]],
    ) -> None:
        """`peers` returns the reachable members in `witness_order`."""
        self._testify = testify
        self._endpoints_of = endpoints_of
        self._client = client
        self._peers = peers
        server.route(WITNESS_PATH, self._serve, method="POST")

    async def ask(self, name: Reference, digest: Digest) -> list[Digest | None]:
        hosts = [host_id(host, name) for host in await self._endpoints_of(name.registry)]
        question = encode(WitnessQuestion(str(name), str(digest), tuple(hosts[-MAX_HOSTS:])))
        peers = islice(self._peers(), MAX_ASKED)
        responses: list[Digest | None] = []

        async def find_witness() -> None:
            for peer in peers:
                if (testimony := await self._ask_peer(peer, question)) is not None:
                    responses.extend(map(Digest.parse_or_none, testimony.responses))
                    return

        with trio.move_on_after(WITNESS_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for _ in range(WITNESSES):
                    nursery.start_soon(find_witness)
        return responses

    async def _ask_peer(self, peer: Peer, question: bytes) -> Testimony | None:
        try:
            # The caller's timeout comes first, so that a slow registry does not count against the peer.
            response = await self._client.call(
                peer, "POST", WITNESS_PATH, body=question, timeout=2 * WITNESS_TIMEOUT
            )
            if response.status == 200:
                return decode_untrusted(response.body, Testimony, what="testimony")
        except (WireError, DecodeError) as exc:
            log.debug("cannot ask a witness", peer=peer.name, reason=str(exc))
        return None

    async def _serve(self, request: PeerRequest, exchange: PeerExchange) -> None:
        question = decode_untrusted(request.body, WitnessQuestion, what="a question for a witness")
        responses = await self._testify(*_image_untrusted(question), question.hosts)
        if responses is None:
            await exchange.respond(404)  # as a release without this route does
        else:
            texts = tuple("" if response is None else str(response) for response in responses)
            await exchange.respond(200, body=encode(Testimony(texts[:MAX_HOSTS])), sealed=True)


def _image_untrusted(question: WitnessQuestion) -> tuple[Reference, Digest]:
    try:
        name = Reference.parse(question.name)
    except InvalidReferenceError as exc:
        raise DecodeError("the question for a witness has an invalid name") from exc
    digest = Digest.parse_or_none(question.digest)
    if digest is None or (name.digest is not None and (name.tag is not None or name.digest != digest)):
        raise DecodeError("the question for a witness has an invalid digest")
    return name, digest
