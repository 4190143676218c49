"""A mirror on a real directory, with a scripted registry probe. The fixture `start` runs one."""

import time
from contextlib import aclosing
from dataclasses import replace
from http import HTTPStatus
from types import SimpleNamespace

import trio

from fakes.http_client import HttpClient
from fakes.memory_store import MemoryStore
from fakes.virtual_time import settle
from lab import images
from spegel_gossip.endpoint.content import ContentFinder
from spegel_gossip.endpoint.decline import Decliner
from spegel_gossip.endpoint.hooks import PullPreparation
from spegel_gossip.endpoint.mirror import Mirror
from spegel_gossip.endpoint.server import RegistryServer
from spegel_gossip.endpoint.sticky import StickyPulls
from spegel_gossip.interfaces.content import BlobAdded, ImageChanged, TagChanged
from spegel_gossip.ledger.attempts import RETRY_AFTER
from spegel_gossip.net.clients import Client
from spegel_gossip.net.streaming.pump import Pump
from spegel_gossip.node.listeners import listen
from spegel_gossip.oci.allowed_blobs import AllowedBlobs
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.manifest import Platform
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.login import NO_LOGIN
from spegel_gossip.probes.results import (
    Contact,
    GuestAnswer,
    ProbeKind,
    ProbeOutcome,
    ProbeResult,
    ResolveStep,
)
from spegel_gossip.resolving.catalog import Catalog
from spegel_gossip.resolving.outages.shared_probes import ProbeRunner
from spegel_gossip.resolving.parts import make_resolver
from spegel_gossip.resolving.upstreams import Upstreams
from spegel_gossip.swim.address import Address

NAME = Reference.parse("registry.test:5000/team/app:v1")
SOURCE = "registry.test/team/app"
SERVER = RegistryEndpoint("https://registry.test:5000/v2")
CACHE = RegistryEndpoint("https://cache.test/v2", is_cache=True)
OLD, NEW = images.image(1), images.image(2)
ARM = images.image(3, architecture="arm64")
INDEX = images.index(4)
OLD_LAYER = OLD.blobs[1].digest

DEFERRED = HTTPStatus.NOT_FOUND
"""The mirror leaves the request to the registry."""

OUTAGE_REPORTED = HTTPStatus.SERVICE_UNAVAILABLE
"""The mirror leaves the request to the registry, and reports that the registry seems to be down."""

# The User-Agent of each kind of client.
DOCKER = "docker/28.0"
PODMAN = "containers/5"
SCRIPT = "curl/8"

HOUR = 3600
DAY = 24 * HOUR


def result_of(outcome, kind, endpoint=SERVER):
    contact = Contact.RESPONDED if kind.is_check else Contact.COMPLETED
    if outcome.is_failure:
        return ProbeResult(outcome, "test", Contact.NONE, endpoint)
    return ProbeResult(outcome, "test", contact, endpoint, ResolveStep.DONE, status=200)


async def let_pass(seconds):
    """Move trio's clock and the wall clocks together, without waking the nodes for each timer on the way."""
    await settle()
    trio.lowlevel.current_clock().jump(seconds)
    await settle()


class MirrorUnderTest:
    def __init__(self, node, fetcher, clock, config):
        self.node, self.store, self._fetcher, self.clock = node, MemoryStore(), fetcher, clock
        self.outcome, self.server_outcome, self.probes = ProbeOutcome.DENIED, None, 0
        self.is_declared, self.clock_offset, self.signatures = False, 0, set()
        self.is_banned, self.login, self.connection = False, NO_LOGIN, None
        self.sources, self.correction, self.may_redirect = {}, 0, True
        self.reaches_token_service, self.is_paused = True, False
        self.accepts_login, self.repeated_logins, self.probed_digest = False, [], None
        catalog = Catalog(
            store=self.store,
            router=node.lookup,
            facts=node.lookup.facts,
            pull_sources=self._pull_sources,
            platform=Platform("linux", "amd64"),
            wall_clock=lambda: clock() + self.clock_offset,
            clock_offset=lambda: self.correction,
            saved_times=node.lookup.saved_tags.resolved,
        )
        logins = SimpleNamespace(
            own_login=self._own_login,
            host_key=self._host_key,
            accepted=lambda *_: None,
            ask_as_guest=self._ask_as_guest,
            pull_again=self._pull_again,
        )
        registries = Upstreams(
            ProbeRunner(self._probe, self.endpoints_of, catalog.facts, catalog.cluster_ms, logins),
            is_declared_down=lambda name: self.is_declared and name.repository == NAME.repository,
            second_opinion=None,
            is_paused=lambda: self.is_paused,
        )
        self.parts = make_resolver(
            catalog=catalog, upstreams=registries, filters=ContentFilter(), config=config
        )
        self.resolver = self.parts.resolver
        listener = listen("--registry-listen", Address("127.0.0.1", 0))
        self.port = listener.getsockname()[1]
        content = ContentFinder(
            store=self.store,
            router=node.lookup,
            fetcher=fetcher,
            filters=ContentFilter(),
            config=config,
            allowed=AllowedBlobs(),
            repositories=None,
            resolver=self.resolver,
            sticky=StickyPulls(self.resolver, catalog, registries, config),
            manifest_downloads=None,
            store_client=Client.RUNTIME,
            wall_clock=time.time,
        )
        mirror = Mirror(
            content,
            default_registry=config.default_registry,
            decliner=Decliner(self._next_host, registries.is_slow_to_fail, self.store),
            preparation=PullPreparation(),
            interceptors=(),
            ledgers={},
            checks_login=self.resolver.checks_login,
            is_paused=lambda: False,
        )
        self.server = RegistryServer(listener, mirror, health=None, pump=Pump())

    async def _probe(self, name, kind=ProbeKind.RESOLVE, *, skips_caches=False, repeats=None, **_):
        self.probes += 1
        server = replace(result_of(self.server_outcome or self.outcome, kind), is_block_page=self.is_banned)
        server = replace(server, digest=self.probed_digest)
        if not self.reaches_token_service:
            server = replace(server, contact=Contact.RESPONDED, step=ResolveStep.TOKEN, status=401)
            if not kind.is_check:
                server = replace(server, outcome=ProbeOutcome.FAILED, detail="auth.test: connection refused")
        if skips_caches or (repeats and repeats.endpoint == SERVER):
            return replace(server, server=server, hosts=(server,))
        if (name.tag or "").endswith(".sig") and name.tag not in self.signatures:
            return result_of(ProbeOutcome.NOT_FOUND, kind)
        if self.server_outcome is None:
            return replace(server, server=server, hosts=(server,))
        server = None if self.outcome is ProbeOutcome.FOUND else server
        cache = result_of(self.outcome, kind, CACHE)
        hosts = (cache,) if repeats or server is None else (cache, server)
        return replace(cache, server=server, hosts=hosts, has_cache=True)

    async def _own_login(self, _registry):
        return self.login

    async def _host_key(self, _name):
        return self.login.host_key

    async def _ask_as_guest(self, _image, _untested):
        return GuestAnswer(ProbeOutcome.FAILED)

    async def _pull_again(self, _image, login):
        self.repeated_logins.append(login)
        return self.accepts_login

    async def endpoints_of(self, _registry):
        return [SERVER] if self.server_outcome is None else [CACHE, SERVER]

    async def _next_host(self, _registry, **_):
        return SERVER if self.may_redirect else None

    async def _pull_sources(self, digest):
        return self.sources[digest]

    async def ask(self, target, **options):
        """Send a request on a connection of its own, unless the test keeps one open."""
        if self.connection:
            return await self.connection.ask(target, **options)
        async with aclosing(await HttpClient.connect(self.port)) as client:
            return await client.ask(target, **options)

    async def request(self, method, path, *, repository="team/app", agent=DOCKER, registry=NAME.registry):
        """Ask as Docker does, for which a decline keeps its plain status."""
        target = f"/v2/{repository}/{path}?ns={registry}"
        return await self.ask(target, method=method, headers=[("User-Agent", agent)])

    async def resolve(self, reference="v1", **options):
        """Return the digest with which the mirror responds, or else the status."""
        reply = await self.request("HEAD", f"manifests/{reference}", **options)
        return reply.headers.get("docker-content-digest", reply.status)

    async def retry(self, reference="v1", **options):
        await let_pass(RETRY_AFTER)
        return await self.resolve(reference, **options)

    async def eventually_resolves(self, expected, reference="v1"):
        with trio.fail_after(50 * RETRY_AFTER):
            while await self.retry(reference) != expected:
                pass

    async def add(self, image, *sources):
        """Store an image as `NAME`. `sources` has its repositories, and is empty for an import."""
        root = Digest.parse(image.root.digest)
        self.sources[root] = sources
        events = []
        for blob in (*image.manifests, *image.blobs):
            self._fetcher.add_blob(blob.head)
            events.append(BlobAdded(self.store.add_blob(blob.head), blob.size))
        target = Descriptor(root, image.root.size, image.root.media_type)
        self.store.tag(NAME.tag_name, target)
        for event in (
            *events,
            ImageChanged(NAME, root, self.clock() + self.clock_offset),
            TagChanged(NAME.tag_name, target, 0),
        ):
            await self.resolver.on_content(event)
            await self.node.lookup.on_content(event)

    async def pull(self, image):
        await self.resolve()
        await self.request("GET", f"manifests/{image.root.digest}")
        await self.add(image, SOURCE)
        await settle()

    async def reach(self):
        """Let a check reach the registry."""
        await self.resolve("other")
