"""Mirrors on a real directory, with a scripted registry probe."""

import hashlib
import json
import time
from contextlib import ExitStack, aclosing
from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio

from fakes.http_client import HttpClient
from fakes.memory_store import MemoryStore
from fakes.virtual_time import settle
from integration.net.wire.endpoints import make_keyring
from integration.routing.lookup.nodes import Nodes, until_true
from lab import images
from spegel_gossip.diagnostics.cluster.inventory import ImageInventory
from spegel_gossip.endpoint.clients import Client
from spegel_gossip.endpoint.content import ContentFinder
from spegel_gossip.endpoint.decline import Decliner
from spegel_gossip.endpoint.hooks import PullPreparation
from spegel_gossip.endpoint.mirror import Mirror
from spegel_gossip.endpoint.resolve import grants, upstreams
from spegel_gossip.endpoint.resolve.catalog import Catalog
from spegel_gossip.endpoint.resolve.outages import shared_probes
from spegel_gossip.endpoint.resolve.outages.access import Access
from spegel_gossip.endpoint.resolve.outages.evidence import MEMORY
from spegel_gossip.endpoint.resolve.outages.shared_probes import ProbeRunner
from spegel_gossip.endpoint.resolve.outages.survey import SURVEY_INTERVAL_MS
from spegel_gossip.endpoint.resolve.resolver import Resolver
from spegel_gossip.endpoint.resolve.upstreams import Upstreams
from spegel_gossip.endpoint.rules import RegistryConfig
from spegel_gossip.endpoint.server import RegistryServer
from spegel_gossip.interfaces.content import BlobAdded, ImageChanged, ImageRemoved, TagChanged
from spegel_gossip.interfaces.facts import Fact, FactKey, FactKind
from spegel_gossip.ledger.attempts import RETRY_AFTER
from spegel_gossip.net.splice.pump import Pump
from spegel_gossip.node.listeners import listen
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.manifest import Platform
from spegel_gossip.oci.reach import Reach
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.oci.resolve_policy import ResolvePolicies
from spegel_gossip.oci.tag_policy import TagPolicies
from spegel_gossip.probes.login import NO_LOGIN, UNREADABLE_LOGIN, LoginIdentity, login_key
from spegel_gossip.probes.results import Contact, ProbeKind, ProbeOutcome, ProbeResult, ResolveStep
from spegel_gossip.swim.address import Address

NAME = Reference.parse("registry.test:5000/team/app:v1")
SOURCE = "registry.test/team/app"
SERVER = RegistryEndpoint("https://registry.test:5000/v2")
CACHE = RegistryEndpoint("https://cache.test/v2", is_cache=True)
OLD, NEW = images.image(1), images.image(2)
ARM = images.image(3, architecture="arm64")


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch):
    monkeypatch.setattr(upstreams, "RATE_WINDOW", 0)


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
        self.reaches_token_service = True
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
        logins = SimpleNamespace(own_login=self._own_login, accepted=lambda *_: None)
        registries = Upstreams(
            ProbeRunner(self._probe, self._endpoints_of, catalog.facts, catalog.cluster_ms, logins),
            is_declared_down=lambda name: self.is_declared and name.repository == NAME.repository,
            second_opinion=None,
            is_paused=lambda: False,
        )
        self.resolver = Resolver(
            catalog=catalog, upstreams=registries, filters=ContentFilter(), config=config
        )
        listener = listen("--registry-listen", Address("127.0.0.1", 0))
        self.port = listener.getsockname()[1]
        content = ContentFinder(
            store=self.store,
            router=node.lookup,
            fetcher=fetcher,
            filters=ContentFilter(),
            config=config,
            reach=Reach(),
            resolver=self.resolver,
            renewals=None,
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

    async def _endpoints_of(self, _registry):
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

    async def request(
        self, method, path, *, repository="team/app", agent="docker/28.0", registry=NAME.registry
    ):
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


@pytest.fixture
async def start(fetcher, virtual_time):
    began_at, mirrors = time.time() - 3600, []

    def wall_clock():
        virtual_time.jump(0.002)  # No two events share a millisecond.
        return began_at + trio.current_time()

    with ExitStack() as stack:
        async with trio.open_nursery() as nursery:
            nodes = Nodes(nursery, stack, make_keyring())

            async def start(name="a", *, state_dir=None, **config):
                node = await nodes.make(name, state_dir=state_dir)
                node.meets(*(one.node for one in mirrors if not one.node.scope.cancel_called))
                mirror = MirrorUnderTest(node, fetcher, wall_clock, RegistryConfig(**config))
                nursery.start_soon(mirror.resolver.run)
                await nursery.start(mirror.server.run)
                mirrors.append(mirror)
                return mirror

            yield start
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("outcome", ProbeOutcome)
async def test_only_an_outage_unlocks_a_private_image(start, outcome):
    mirror = await start()
    await mirror.pull(OLD)
    mirror.outcome = outcome
    expected = OLD.root.digest if outcome in {ProbeOutcome.FAILED, ProbeOutcome.UNREACHABLE} else 404

    assert await mirror.resolve() == await mirror.resolve(OLD.root.digest) == expected
    assert (await mirror.request("HEAD", f"blobs/{OLD.root.digest}")).status == 404


async def test_a_rate_limit_unlocks_a_repository_only_while_it_is_public(start):
    mirror = await start()
    for visibility, expected in ((ProbeOutcome.FOUND, OLD.root.digest), (ProbeOutcome.DENIED, 404)):
        mirror.outcome = visibility
        await mirror.pull(OLD)
        mirror.outcome = ProbeOutcome.THROTTLED
        assert [await mirror.resolve(), await mirror.retry()] == [404, expected]
        await let_pass(3601)


@pytest.mark.parametrize(
    ("server", "expected"), [(ProbeOutcome.FOUND, OLD.root.digest), (ProbeOutcome.DENIED, 404)]
)
async def test_only_the_registry_shows_that_a_repository_is_public(start, server, expected):
    mirror = await start()
    mirror.outcome, mirror.server_outcome = ProbeOutcome.FOUND, server
    await mirror.pull(OLD)
    assert (await mirror.request("GET", f"manifests/{OLD.root.digest}", agent="containers/5")).status == 404

    mirror.outcome, mirror.server_outcome = ProbeOutcome.THROTTLED, None
    assert [await mirror.resolve(), await mirror.retry()] == [404, expected]


async def test_a_ban_of_one_node_does_not_make_a_repository_private(start):
    first, banned = await start("a"), await start("b")
    first.outcome, banned.is_banned = ProbeOutcome.FOUND, True
    await first.pull(OLD)
    await banned.eventually_resolves(404)
    for _ in range(3):
        await banned.retry()
    await settle()

    first.outcome = banned.outcome = ProbeOutcome.THROTTLED
    await banned.eventually_resolves(OLD.root.digest)


async def test_a_repository_that_release_0_5_saved_as_public_is_not_public(start, tmp_path):
    row = ["public", f"{NAME.registry}/{NAME.repository}", int(time.time()) * 1000, str(Digest.of(b""))]
    (tmp_path / "facts.json").write_text(json.dumps({"facts": [row]}))
    mirror = await start(state_dir=tmp_path)
    mirror.outcome = ProbeOutcome.THROTTLED
    await mirror.pull(OLD)

    assert [await mirror.resolve(), await mirror.retry()] == [404, 404]


async def test_a_removed_cache_does_not_make_blocked_probes_an_outage(start):
    mirror = await start()
    mirror.outcome, mirror.server_outcome = ProbeOutcome.FOUND, ProbeOutcome.FAILED
    await mirror.pull(OLD)
    mirror.outcome = ProbeOutcome.FAILED
    assert await mirror.resolve() == OLD.root.digest

    mirror.server_outcome = None
    assert await mirror.resolve() == 503


async def test_a_removed_cache_does_not_keep_overruling_an_import(start):
    mirror = await start()
    mirror.outcome, mirror.server_outcome = ProbeOutcome.FOUND, ProbeOutcome.DENIED
    await mirror.add(OLD)
    assert await mirror.resolve() == 404

    mirror.outcome, mirror.server_outcome = ProbeOutcome.DENIED, None
    assert await mirror.resolve() == OLD.root.digest


async def test_another_pods_pull_is_not_a_retry(start):
    mirror = await start()
    mirror.outcome = ProbeOutcome.FOUND
    await mirror.pull(OLD)
    mirror.outcome = ProbeOutcome.THROTTLED

    assert [await mirror.resolve(), await mirror.resolve()] == [404, 404]
    await mirror.request("GET", f"manifests/{NEW.root.digest}")
    # These pods join a long download, and request no manifest of their own.
    assert [await mirror.retry() for _ in range(5)] == [404] * 5
    await mirror.add(NEW, SOURCE)
    assert await mirror.retry() == 404


async def test_a_manifest_stays_in_its_repository_and_a_layer_does_not(start):
    mirror = await start()
    await mirror.pull(OLD)
    mirror.outcome = ProbeOutcome.FAILED
    paths = f"manifests/{OLD.root.digest}", f"blobs/{OLD.root.digest}", f"blobs/{OLD.blobs[1].digest}"

    async def statuses(**options):
        return [(await mirror.request("GET", path, **options)).status for path in paths]

    assert await statuses() == await statuses(repository="other", agent="curl/8") == [200, 200, 200]
    assert await statuses(repository="other") == [404, 404, 200]
    assert await mirror.resolve(OLD.root.digest, repository="other") == 503


@pytest.mark.parametrize(
    ("resolve", "tags", "while_up", "in_outage"),
    [
        ([r"team/app$=registry"], [".=cluster"], False, False),
        ([".*=cluster"], [], True, True),
        (["other=registry"], [":v2$=never"], False, True),
        ([], [":v1$=cluster"], True, True),
        ([], [":v1$=never"], False, False),
    ],
)
async def test_policies_replace_the_default(start, resolve, tags, while_up, in_outage):
    mirror = await start(
        resolve_policies=ResolvePolicies.parse(resolve), tag_policies=TagPolicies.parse(tags)
    )
    await mirror.pull(OLD)

    for mirror.outcome, is_served in ((ProbeOutcome.DENIED, while_up), (ProbeOutcome.FAILED, in_outage)):
        assert await mirror.resolve() == (OLD.root.digest if is_served else 404)


async def test_other_programs_get_the_clusters_image_without_a_probe(start):
    mirror = await start()
    await mirror.pull(OLD)
    mirror.probes = 0

    assert (await mirror.resolve(agent="curl/8"), mirror.probes) == (OLD.root.digest, 0)


async def test_with_repository_scope_a_deferred_tag_is_still_fetched_from_the_cluster(start):
    mirror = await start(repository_scope=True)
    await mirror.add(OLD, SOURCE)

    assert await mirror.resolve() == 404
    assert (await mirror.request("GET", f"manifests/{OLD.root.digest}")).status == 200


async def test_a_local_tag_does_not_replace_the_confirmed_digest_until_a_purge(start):
    mirror = await start()
    await mirror.pull(NEW)
    await mirror.pull(OLD)
    await mirror.add(NEW, SOURCE)
    mirror.outcome = ProbeOutcome.FAILED
    assert await mirror.resolve() == OLD.root.digest

    await mirror.node.purge(NAME.tag_name)
    assert await mirror.resolve() == 503


async def test_tagging_an_image_during_an_outage_does_not_end_the_fallback(start):
    mirror = await start()
    await mirror.reach()
    mirror.outcome = ProbeOutcome.FAILED
    assert await mirror.resolve() == 503
    await mirror.add(OLD, SOURCE)

    assert await mirror.resolve() == OLD.root.digest


async def test_a_copy_of_an_import_is_an_import_and_a_newer_import_wins(start):
    a, b = await start("a"), await start("b")
    await a.add(OLD)
    await b.eventually_resolves(OLD.root.digest)
    await b.pull(OLD)
    await a.resolver.on_content(ImageRemoved(NAME))
    await a.add(ARM)
    await a.eventually_resolves(OLD.root.digest)

    await a.add(NEW)
    await b.eventually_resolves(NEW.root.digest)


@pytest.mark.parametrize("rules", [[], [".*=cluster"]], ids=["fallback", "cluster"])
@pytest.mark.parametrize("skew", [120, 86_400, -86_400])
@pytest.mark.parametrize("how", ["pull", "add"], ids=["pulled", "imported"])
async def test_the_later_image_wins_although_a_clock_is_wrong(start, how, skew, rules):
    wrong, right = await start("a"), await start("b")
    asker = await start("c", resolve_policies=ResolvePolicies.parse(rules))
    wrong.clock_offset, asker.is_declared = skew, True
    await getattr(wrong, how)(OLD)
    await asker.eventually_resolves(OLD.root.digest)

    await getattr(right, how)(NEW)

    for mirror in (asker, right, wrong):
        mirror.is_declared = True
        await mirror.eventually_resolves(NEW.root.digest)


async def test_a_slow_pull_on_a_fast_clock_does_not_roll_a_tag_back(start):
    fast, right = await start("a"), await start("b")
    fast.clock_offset, fast.correction = 120, -120
    await fast.resolve()
    await fast.request("GET", f"manifests/{OLD.root.digest}")
    await right.pull(NEW)
    await fast.add(OLD, SOURCE)
    fast.is_declared = True

    await fast.eventually_resolves(NEW.root.digest)


async def test_a_restart_does_not_make_an_import_newer(start, tmp_path):
    key = FactKey(FactKind.LOCAL, f"{NAME.registry}/{NAME.repository}@{OLD.root.digest}")
    first = await start(state_dir=tmp_path)
    imported_at = first.clock()
    first.correction, first.clock = -120, lambda: imported_at
    await first.add(OLD)
    first.node.scope.cancel()
    await until_true((tmp_path / "facts.json").exists)

    again = await start(state_dir=tmp_path)
    again.clock = first.clock
    await again.add(OLD)
    await until_true(lambda: not again.resolver.is_publishing)

    assert again.node.lookup.facts.own(key) == first.node.lookup.facts.own(key)


async def test_only_a_recent_confirmation_is_fresh(start):
    mirror = await start(tag_policies=TagPolicies.parse([":v1$=fresh:1m"]))
    await mirror.add(OLD, SOURCE)
    assert await mirror.resolve() == 404
    await mirror.pull(NEW)

    for mirror.clock_offset, expected in ((0, NEW.root.digest), (61, 404), (-60, 404)):
        assert await mirror.resolve() == expected


async def test_the_time_that_an_earlier_release_saved_for_a_tag_becomes_its_confirmation(start, tmp_path):
    saved = {"observed": [[str(NAME), OLD.root.digest, 1_700_000_000.5]], "purged": []}
    (tmp_path / "tags.json").write_text(json.dumps(saved))
    mirror = await start(state_dir=tmp_path)

    await mirror.add(OLD, SOURCE)

    assert mirror.node.lookup.tag_observed_at(NAME.tag_name, Digest.parse(OLD.root.digest)) == 1_700_000_000.5


async def test_an_import_for_another_platform_is_not_served_even_in_an_outage(start):
    mirror = await start()
    await mirror.add(ARM)
    mirror.outcome = ProbeOutcome.FAILED

    assert await mirror.resolve() == 503


async def test_new_and_restarted_nodes_know_that_probes_are_blocked(start, tmp_path):
    first = await start("a", state_dir=tmp_path)
    first.outcome = ProbeOutcome.FAILED
    await first.pull(OLD)
    first.node.scope.cancel()
    await until_true((tmp_path / "facts.json").exists)

    restarted, new = await start("a", state_dir=tmp_path), await start("b")
    restarted.outcome = new.outcome = ProbeOutcome.FAILED
    assert await restarted.resolve() == 404
    await new.eventually_resolves(404)

    new.outcome = ProbeOutcome.DENIED
    await new.reach()
    await settle()
    new.outcome = ProbeOutcome.FAILED
    await new.eventually_resolves(OLD.root.digest)


@pytest.mark.parametrize("content", ["", "[]", '{"facts": [["public", 1, 2, 3]]}', '{"facts": [[]]}'])
async def test_a_damaged_state_file_is_ignored(start, tmp_path, content):
    (tmp_path / "facts.json").write_text(content)

    assert await (await start(state_dir=tmp_path)).resolve() == 404


@pytest.mark.parametrize(
    ("before", "expected"), [(ProbeOutcome.FOUND, OLD.root.digest), (ProbeOutcome.FAILED, 404)]
)
async def test_a_caches_404_counts_only_if_the_registry_behind_it_was_never_reached(start, before, expected):
    mirror = await start()
    mirror.outcome, mirror.server_outcome = ProbeOutcome.FOUND, before
    await mirror.pull(OLD)
    mirror.outcome, mirror.server_outcome = ProbeOutcome.NOT_FOUND, ProbeOutcome.FAILED

    assert [await mirror.resolve(), await mirror.retry()] == [404, expected]


async def test_a_pull_that_the_mirror_missed_is_not_rolled_back(start):
    mirror = await start()
    await mirror.pull(OLD)
    await mirror.add(NEW, SOURCE)
    mirror.outcome = ProbeOutcome.FAILED

    assert await mirror.resolve() == NEW.root.digest


async def test_an_import_replaces_a_missed_pull_only_where_the_registry_cannot_have_the_tag(start):
    mirror = await start()
    await mirror.add(OLD, SOURCE)
    await mirror.add(NEW)

    assert await mirror.resolve() == 404
    for mirror.outcome in (ProbeOutcome.NOT_FOUND, ProbeOutcome.FAILED):
        assert await mirror.resolve() == NEW.root.digest


async def test_newly_blocked_probes_are_no_outage_until_the_evidence_expires(start):
    mirror = await start()
    await mirror.reach()
    mirror.outcome = ProbeOutcome.FAILED
    await mirror.pull(OLD)
    assert [await mirror.resolve() for _ in range(3)] == [404] * 3

    await let_pass(MEMORY + 1)
    assert [await mirror.resolve(), await mirror.retry()] == [404, OLD.root.digest]


async def test_the_facts_of_release_0_3_open_and_its_blocked_probes_have_expired(start, tmp_path):
    day_ago, nothing = int(time.time() - 86_400) * 1000, str(Digest.of(b""))
    kinds = {"reached": day_ago, "server-reached": 0}
    kinds |= {"probes-blocked": day_ago + 1, "probes-rejected": day_ago}
    rows = [[kind, NAME.registry, version, nothing] for kind, version in kinds.items()]
    (tmp_path / "facts.json").write_text(json.dumps({"facts": rows}))
    mirror = await start(state_dir=tmp_path)
    mirror.outcome = ProbeOutcome.FAILED
    await mirror.add(OLD, SOURCE)
    await settle()

    assert [await mirror.resolve(), await mirror.retry()] == [404, OLD.root.digest]


@pytest.mark.parametrize(("rules", "expected"), [([], OLD.root.digest), (["app=registry"], 404)])
async def test_a_declared_outage_needs_no_probe_and_yields_to_the_policy(start, rules, expected):
    mirror = await start(resolve_policies=ResolvePolicies.parse(rules))
    await mirror.pull(OLD)
    mirror.is_declared, mirror.probes = True, 0

    assert (await mirror.resolve(), mirror.probes) == (expected, 0)
    assert mirror.resolver.report.considered_down() == []


async def test_doctor_suggests_a_declaration_while_pulls_of_a_held_image_keep_failing(start):
    mirror = await start()
    await mirror.pull(OLD)

    def is_suggested():
        command = f"outage start {NAME.registry}/{NAME.repository} "
        return any(command in one.remedy for one in mirror.resolver.report.findings())

    for expected in (False, False, True):
        await mirror.resolve()
        await mirror.resolve("missing")
        await let_pass(RETRY_AFTER)
        assert is_suggested() == expected
    await mirror.pull(OLD)
    assert not is_suggested()


async def test_doctor_says_what_a_probe_saw_if_a_ban_fails_the_pulls(start):
    mirror = await start()
    await mirror.pull(OLD)
    mirror.is_banned = True
    for _ in range(3):
        await mirror.resolve()
        await let_pass(RETRY_AFTER)

    [warning] = (one for one in mirror.resolver.report.findings() if one.remedy)

    assert "a probe got" in warning.summary
    assert "imagePullSecrets" not in warning.remedy


async def test_images_of_a_registry_that_no_probe_has_reached_have_no_cover(start):
    mirror = await start()
    mirror.outcome = ProbeOutcome.FAILED
    await mirror.add(OLD, SOURCE)

    assert [await mirror.resolve() for _ in range(3)] == [503] * 3
    await mirror.request("HEAD", "manifests/v1", registry="other.test")
    assert any("no outage cover" in one.summary for one in mirror.resolver.report.findings())


@pytest.mark.parametrize("has_reached_it", [False, True], ids=["from the start", "newly"])
async def test_a_blocked_token_service_is_named_until_a_probe_passes_it(start, has_reached_it):
    mirror = await start()

    def warnings():
        return [one.summary for one in mirror.resolver.report.findings() if one.remedy]

    if has_reached_it:
        await mirror.pull(NEW)
        await let_pass(SURVEY_INTERVAL_MS / 1000)
    mirror.reaches_token_service = False
    await mirror.pull(OLD)
    await let_pass(upstreams.CHECK_INTERVAL)
    await mirror.reach()

    [warning] = warnings()
    assert "fail at its token service (auth.test: connection refused)" in warning

    mirror.reaches_token_service = True
    await mirror.resolver.report.recheck()
    assert warnings() == []


async def test_a_maintenance_page_is_not_confirmed_as_the_tags_image(start):
    mirror = await start()
    await mirror.pull(OLD)
    await mirror.resolve()
    page = mirror.store.add_blob(b"<html>maintenance</html>")
    mirror.sources[page] = [SOURCE]
    await mirror.resolver.on_content(ImageChanged(NAME, page, mirror.clock()))
    mirror.outcome = ProbeOutcome.FAILED

    assert await mirror.resolve() == OLD.root.digest


async def test_a_purge_withdraws_the_estimate_of_a_pull_that_the_mirror_missed(start):
    mirror, key = await start(), FactKey(FactKind.PRESUMED, str(NAME))
    await mirror.add(OLD, SOURCE)
    assert mirror.node.lookup.facts.own(key) is not None

    await mirror.node.purge(NAME.tag_name)

    await until_true(lambda: mirror.node.lookup.facts.own(key) is None)


@pytest.mark.parametrize(("is_signed", "expected"), [(False, 200), (True, 404)])
async def test_podman_gets_a_signed_image_from_the_registry(start, is_signed, expected):
    mirror = await start()
    mirror.outcome = ProbeOutcome.FOUND
    await mirror.pull(OLD)
    mirror.signatures = {f"{OLD.root.digest}.sig".replace(":", "-")} if is_signed else set()

    assert (
        await mirror.request("GET", f"manifests/{OLD.root.digest}", agent="containers/5")
    ).status == expected


async def test_an_anonymous_200_keeps_overruling_an_import(start):
    mirror = await start()
    await mirror.add(OLD)

    for mirror.outcome in (ProbeOutcome.FOUND, ProbeOutcome.THROTTLED, ProbeOutcome.DENIED):
        assert await mirror.resolve() == 404


async def test_the_holder_of_an_import_learns_when_the_registry_gains_and_loses_its_name(start):
    holder, other = await start(), await start("b")
    await holder.add(OLD)
    access = Access(holder.node.lookup.facts, holder._endpoints_of)
    for other.outcome, kind in ((ProbeOutcome.FOUND, "listed"), (ProbeOutcome.NOT_FOUND, "unlisted")):
        with trio.fail_after(20):
            while [key.kind for key, _ in holder.node.lookup.facts.shared(str(NAME))][-1:] != [kind]:
                await other.resolve()
                await trio.sleep(0.05)
        assert await access.is_listed(NAME) == (kind == "listed")


async def test_an_import_is_not_served_for_lack_of_room_for_a_probe(start, monkeypatch):
    mirror = await start()
    mirror.outcome = ProbeOutcome.FOUND
    await mirror.add(OLD)
    monkeypatch.setattr(shared_probes, "MAX_PROBES", 0)

    assert await mirror.resolve() == 404


async def test_the_holder_of_an_old_image_reports_where_its_tag_has_moved(start):
    a, b = await start(), await start("b")
    inventory = ImageInventory(a.store, ContentFilter(), current=a.resolver.catalog.current)
    await a.pull(OLD)
    await inventory.on_content(ImageChanged(NAME, old := Digest.parse(OLD.root.digest), 0))
    (before,) = await inventory.images()

    await b.pull(ARM)
    await until_true(lambda: a.resolver.catalog.current(NAME, old)[0] != old)

    (after,) = await inventory.images()
    assert (before.moved_to, after.moved_to) == ("", ARM.root.digest)
    assert after.tag_version > before.tag_version > 0


@pytest.mark.parametrize("reason", ["import", "outage", "policy"])
async def test_only_the_blobs_of_a_running_pull_that_the_cluster_resolved_lack_a_registry(start, reason):
    rules = [":v1$=cluster"] if reason == "policy" else []
    mirror, index = await start(resolve_policies=ResolvePolicies.parse(rules)), images.index(4)
    await (mirror.add(index) if reason == "import" else mirror.pull(index))
    mirror.is_declared = reason == "outage"

    async def ask(image):
        layer = Digest.parse(image.blobs[1].digest)
        await mirror.request("GET", f"blobs/{layer}")
        found = mirror.resolver
        return found.blobs.lacks_registry(layer), await found.blobs.is_served_upstream(layer)

    assert await mirror.resolve() == index.root.digest
    await mirror.resolve("v2")
    assert await ask(index) == (True, reason == "policy")
    assert await ask(NEW) == (False, True)
    await mirror.add(index, SOURCE)
    assert await ask(index) == (False, True)


@pytest.mark.parametrize(("agent", "status"), [("curl/8", 206), ("Go-http-client/1.1", 404)])
async def test_scripts_still_get_the_range_that_lazy_snapshotters_probe_with(start, agent, status):
    mirror = await start()
    await mirror.add(OLD)
    headers = [("User-Agent", agent), ("Range", "bytes=0-1")]

    assert (await mirror.ask(f"/v2/app/blobs/{OLD.blobs[1].digest}", headers=headers)).status == status


async def test_a_dotted_repository_of_the_default_registry_is_not_taken_for_a_location(start):
    mirror = await start(default_registry="registry.test")
    await mirror.add(OLD)

    reply = await mirror.ask(f"/v2/my.team/app/manifests/{OLD.root.digest}")

    assert (reply.status, mirror.probes) == (200, 0)


LAYER = f"blobs/{OLD.blobs[1].digest}"
MESSAGE = "registry-error"


async def declined(mirror, method, path, *, release="2.4.3", wanted=None):
    """Return the host to which containerd is redirected, `MESSAGE`, or else the status."""
    headers = [("User-Agent", f"containerd/v{release}"), *([("Range", wanted)] if wanted else [])]
    reply = await mirror.ask(f"/v2/team/app/{path}?ns={NAME.registry}", method=method, headers=headers)
    hosts = {
        f"{SERVER.url}/team/app/{path}": SERVER,
        f"{CACHE.url}/team/app/{path}?ns=registry.test%3A5000": CACHE,
    }
    location = reply.headers.get("location", "")
    return hosts.get(location) or location.partition(":")[0] or reply.status


@pytest.mark.parametrize(
    ("release", "may_redirect", "name", "download"),
    [("1.7.27", True, 404, SERVER), ("2.0.0", True, SERVER, SERVER), ("2.0.0", False, MESSAGE, 502)],
)
@pytest.mark.parametrize("outcome", [ProbeOutcome.DENIED, ProbeOutcome.FAILED])
async def test_a_request_is_declined_with_the_response_that_hides_least(
    start, outcome, release, may_redirect, name, download
):
    mirror = await start()
    mirror.outcome, mirror.may_redirect = outcome, may_redirect

    assert await declined(mirror, "HEAD", "manifests/v1", release=release) == name
    assert await declined(mirror, "GET", LAYER, release=release) == download


async def test_a_registry_that_has_just_been_slow_to_fail_is_not_waited_for_twice(start, monkeypatch):
    monkeypatch.setattr(shared_probes, "SLOW_FAILURE", -1)
    mirror = await start()
    assert await declined(mirror, "HEAD", "manifests/v1") == SERVER

    mirror.outcome = ProbeOutcome.UNREACHABLE

    assert await declined(mirror, "HEAD", "manifests/v2") == MESSAGE


@pytest.mark.parametrize(("release", "sixth"), [("2.4.3", 502), ("1.6.20", SERVER)])
async def test_downloads_are_not_redirected_once_five_in_a_row_have_brought_nothing(start, release, sixth):
    mirror, layers = await start(), [f"blobs/{Digest.of(bytes([number]))}" for number in range(6)]
    await declined(mirror, "HEAD", "manifests/v1", release=release)

    assert [await declined(mirror, "GET", one, release=release) for one in layers] == [*[SERVER] * 5, sixth]

    await declined(mirror, "HEAD", "manifests/v2", release=release)
    assert await declined(mirror, "GET", layers[5], release=release) == SERVER


@pytest.mark.parametrize("reference", ["v1", OLD.root.digest])
async def test_a_redirected_name_stays_with_the_registry_when_another_pull_finishes(start, reference):
    mirror, path = await start(), f"manifests/{reference}"
    async with aclosing(await HttpClient.connect(mirror.port)) as mirror.connection:
        assert await declined(mirror, "HEAD", path) == SERVER
        await mirror.add(OLD, SOURCE)

        replies = [await declined(mirror, one, path) for one in ("HEAD", "GET", "HEAD")]

    assert replies == [SERVER, SERVER, MESSAGE]


async def test_a_download_that_containerd_may_split_into_ranges_is_not_redirected(start):
    mirror, ranges = await start(), ["bytes=9-", None, "bytes=9-", "bytes=0-", "bytes=9-"]

    replies = [await declined(mirror, "GET", LAYER, wanted=wanted) for wanted in ranges]

    assert replies == [502, SERVER, SERVER, 502, 502]


@pytest.mark.parametrize(
    ("query", "location"),
    [("?ns=Index.docker.io", f"{SERVER.url}/app/{LAYER}?ns=Index.docker.io"), ("", None)],
)
async def test_a_redirect_keeps_the_spelling_of_the_request(start, query, location):
    mirror = await start()

    reply = await mirror.ask(f"/v2/app/{LAYER}{query}", headers=[("User-Agent", "containerd/v2.4.3")])

    assert reply.headers.get("location") == location


class Pod:
    """containerd with one login, under the policy `login`."""

    def __init__(self, mirror, password=None):
        self.mirror, self._password, self._token = mirror, password, []

    async def _ask(self, method, path, accept="a/b, c/d, */*"):
        headers = [("User-Agent", "containerd/v1.7.27"), ("Accept", accept)]
        target = f"/v2/team/app/manifests/{path}?ns={NAME.registry}"
        if not self._token:
            challenge = (await self.mirror.ask(target, method=method, headers=headers)).headers[
                "www-authenticate"
            ]
            realm = challenge.split('"')[1].removeprefix("http://registry.test")
            form = {"method": "POST", "body": f"username=u&password={self._password}".encode()}
            granted = await self.mirror.ask(realm, **(form if self._password else {}))
            self._token = [("Authorization", f"Bearer {granted.json()['access_token']}")]
        return await self.mirror.ask(target, method=method, headers=headers + self._token)

    async def download(self, image, accept=f"{images.MANIFEST}, */*"):
        await self._ask("GET", image.root.digest, accept)

    async def is_served(self):
        return (await self._ask("HEAD", "v1")).status == 200


@pytest.fixture
async def guarded(start):
    mirror = await start(resolve_policies=ResolvePolicies.parse(["team/=login"]))
    mirror.is_declared = True
    return mirror


async def test_only_a_download_that_is_stored_earns_a_grant(guarded):
    await Pod(guarded, "right").download(OLD)
    await Pod(guarded, "resolving").download(OLD, accept="a/b, c/d, */*")
    await guarded.add(OLD, SOURCE)
    await Pod(guarded).download(OLD)  # into another namespace of containerd

    served = [await Pod(guarded, password).is_served() for password in ("resolving", "wrong", None, "right")]

    assert served == [False, False, False, True]
    assert await guarded.resolve() == 503  # Docker gives a mirror no login.


@pytest.fixture
def may_hash(monkeypatch):
    """Slow hashes do not finish until this event is set."""
    event = trio.Event()

    async def run_later(function, *args):
        await event.wait()
        return function(*args)

    monkeypatch.setattr(grants, "run_in_thread", run_later)
    return event


async def test_a_download_does_not_wait_for_its_hash_and_still_earns_its_grant(start, guarded, may_hash):
    other = await start("b", resolve_policies=ResolvePolicies.parse(["team/=login"]))
    with trio.fail_after(10):
        for password in ("first", "second"):
            await Pod(guarded, password).download(OLD)
        await Pod(guarded, "elsewhere").download(NEW)
        await guarded.add(OLD, SOURCE)
        assert await Pod(guarded, "second").is_served()
    assert not await Pod(guarded).is_served()

    may_hash.set()

    other.is_declared = True
    with trio.fail_after(20):
        while not await Pod(other, "second").is_served():  # noqa: ASYNC110
            await trio.sleep(0.01)
    assert not await Pod(other, "elsewhere").is_served()


IMAGE = pinned(NAME, Digest.parse(OLD.root.digest))


def own_login(password):
    return LoginIdentity(login_key(NAME.registry, b"u", password.encode(), None), is_own=True)


@pytest.mark.parametrize("login", [NO_LOGIN, UNREADABLE_LOGIN], ids=["withheld", "unreadable"])
@pytest.mark.parametrize(
    ("first", "server", "is_open"),
    [
        (ProbeOutcome.FOUND, None, True),
        (ProbeOutcome.DENIED, None, False),
        (ProbeOutcome.FOUND, ProbeOutcome.DENIED, False),
    ],
    ids=["public", "private", "an open cache"],
)
async def test_only_the_registrys_response_to_a_guest_opens_an_image(guarded, login, first, server, is_open):
    guarded.outcome, guarded.server_outcome, guarded.login = first, server, login
    await Pod(guarded).download(OLD)
    await guarded.add(OLD, SOURCE)
    await settle()

    assert [await Pod(guarded, one).is_served() for one in (None, "wrong")] == [is_open] * 2
    assert guarded.resolver.lacks_login(NAME, IMAGE.digest) != is_open


async def test_containerds_own_login_earns_a_grant_for_itself_alone(guarded):
    guarded.login = own_login("right")
    await Pod(guarded).download(OLD)
    await guarded.add(OLD, SOURCE)

    for guarded.login in (own_login("wrong"), NO_LOGIN, UNREADABLE_LOGIN):
        assert not await Pod(guarded).is_served()
    guarded.login = own_login("right")
    assert [await Pod(guarded, one).is_served() for one in (None, "wrong", "right")] == [True, False, True]


async def test_a_warm_copy_that_arrives_after_a_request_earns_it_neither_a_grant_nor_a_scope(guarded):
    await Pod(guarded, "unchecked").download(OLD)

    await guarded.resolver.on_content(BlobAdded(IMAGE.digest, OLD.root.size, is_hidden=True))
    await settle()

    assert not await guarded.resolver.scope.allows(NAME, IMAGE.digest)
    assert not await guarded.resolver.grants.has_grant(IMAGE, own_login("unchecked"))
    await guarded.add(OLD, SOURCE)
    assert await guarded.resolver.grants.has_grant(IMAGE, own_login("unchecked"))


async def test_a_secret_that_came_with_the_nodes_header_has_its_grant_only_beside_that_header(guarded):
    guarded.login = LoginIdentity("header", is_own=True, host_key="header")
    await Pod(guarded, "unchecked").download(OLD)
    await guarded.add(OLD, SOURCE)
    assert await Pod(guarded, "unchecked").is_served()

    guarded.login = NO_LOGIN
    assert not await Pod(guarded, "unchecked").is_served()


def grant_of_release_0_10(password):
    """Return the rows of `facts.json`."""
    hashed, topic = "none", f"{NAME.registry}/team/app logins {IMAGE.digest}"
    if password:
        fast = hashlib.sha256(json.dumps([NAME.registry, "u", password, None]).encode()).hexdigest()
        hashed = hashlib.scrypt(fast.encode(), salt=b"spegel-gossip login", n=2**14, r=8, p=1, dklen=32).hex()
    subjects = topic, f"{topic} at {Digest.of(f'{IMAGE} {hashed}'.encode())}"
    return [["granted", subject, 1, str(Digest.of(b""))] for subject in subjects]


@pytest.mark.parametrize("table", ["facts", "copies"])
@pytest.mark.parametrize(
    ("password", "guests_get", "served"),
    [
        ("right", ProbeOutcome.DENIED, [False, True]),
        (None, ProbeOutcome.DENIED, [False, False]),
        (None, ProbeOutcome.FOUND, [True, True]),
    ],
)
async def test_the_grants_of_release_0_10_count_only_for_a_secret(
    start, tmp_path, table, password, guests_get, served
):
    (tmp_path / "facts.json").write_text(json.dumps({"facts": []} | {table: grant_of_release_0_10(password)}))
    mirror = await start(state_dir=tmp_path, resolve_policies=ResolvePolicies.parse(["team/=login"]))
    mirror.outcome, mirror.is_declared = guests_get, True
    await mirror.add(OLD, SOURCE)
    await settle()

    assert [await Pod(mirror, one).is_served() for one in (None, "right")] == served
    assert await mirror.resolver.grants.has_any(IMAGE) == any(served)
    assert mirror.resolver.lacks_login(NAME, IMAGE.digest) != any(served)


async def test_use_keeps_a_grant_among_rotating_tokens_also_after_a_restart(start, tmp_path):
    saved = [*grant_of_release_0_10("daily"), *grant_of_release_0_10("unused")]
    (tmp_path / "facts.json").write_text(json.dumps({"facts": saved}))
    mirror = await start(state_dir=tmp_path, resolve_policies=ResolvePolicies.parse(["team/=login"]))
    facts, topic = mirror.node.lookup.facts, grants.topic_of(IMAGE)
    await mirror.add(OLD, SOURCE)
    for token in range(150):
        facts.keep_copy(FactKey(FactKind.GRANTED, f"{topic} at {token}"), Fact(int(mirror.clock() * 1000)))
        if token % 50 == 40:
            await Pod(mirror, "daily").is_served()
            await until_true(lambda: facts.shared(topic)[-1][0].subject == saved[1][1])
    mirror.is_declared = True

    assert [await Pod(mirror, one).is_served() for one in ("daily", "unused")] == [True, False]


async def test_a_hash_that_fails_costs_only_its_grant(guarded, monkeypatch):
    def fail(_login):
        raise ValueError("malloc failure")

    monkeypatch.setattr(grants, "_scrypt", fail)
    await Pod(guarded, "right").download(OLD)
    await guarded.add(OLD, SOURCE)

    assert not await Pod(guarded, "wrong").is_served()


@pytest.mark.usefixtures("may_hash")
@pytest.mark.parametrize("password", [None, "new"])
async def test_an_import_has_no_grant_so_its_pull_waits_for_no_hash(guarded, password):
    guarded.is_declared = False
    await guarded.add(OLD)

    with trio.fail_after(10):
        assert not await Pod(guarded, password).is_served()


async def test_the_topics_of_an_index_and_its_manifests_are_held_as_long_as_the_image(guarded, monkeypatch):
    facts, index, released = guarded.node.lookup.facts, images.index(4), []
    topics = {grants.topic_of(pinned(NAME, Digest.parse(one.digest))) for one in index.manifests}
    await guarded.add(index, SOURCE)
    assert len(topics) == 3
    assert topics <= set(facts.topics())

    monkeypatch.setattr(facts, "_on_topic_changed", released.append)
    await guarded.add(index, SOURCE)
    assert not topics & set(released)

    await guarded.add(NEW, SOURCE)
    assert not any(map(facts.is_followed, topics))
    await guarded.resolver.on_content(ImageRemoved(NAME))
    assert not facts._holds


async def test_a_login_beyond_the_budget_is_not_taken_for_a_pull_without_one(guarded, monkeypatch):
    await guarded.add(NEW, SOURCE)
    assert not await Pod(guarded, "known").is_served()
    monkeypatch.setattr(grants, "HASH_BURST", 0)
    await Pod(guarded, "known").download(OLD)
    await Pod(guarded, "new").download(OLD)
    await guarded.add(OLD, SOURCE)

    served = [await Pod(guarded, password).is_served() for password in ("new", None, "known")]

    assert served == [False, False, True]


async def test_logins_that_get_no_image_leave_the_budget_to_one_that_does(guarded, monkeypatch):
    monkeypatch.setattr(grants, "HASH_BURST", 1)
    guarded.is_declared = False
    for number in range(5):
        assert not await Pod(guarded, f"wrong-{number}").is_served()
    await Pod(guarded, "right").download(OLD)
    await guarded.add(OLD, SOURCE)
    guarded.is_declared = True

    assert await Pod(guarded, "right").is_served()


async def test_a_token_from_before_a_restart_is_not_taken_for_a_pull_without_a_login(start, guarded):
    pod = Pod(await start("before", resolve_policies=ResolvePolicies.parse(["team/=login"])), "right")
    await pod.download(OLD)
    pod.mirror = guarded
    await pod.download(OLD)
    await guarded.add(OLD, SOURCE)

    assert not await Pod(guarded).is_served()


async def test_explain_takes_the_next_pull_for_the_retry_of_a_login_that_has_failed(guarded):
    await guarded.add(OLD, SOURCE)
    guarded.is_declared = False
    await Pod(guarded, "right").is_served()
    await let_pass(RETRY_AFTER)

    assert (await guarded.resolver.preview(NAME)).situation.is_retry
