"""What a client without the entry's key gets, and which probes it causes."""

from dataclasses import replace
from functools import partial

import pytest
import trio

from fakes.lone_resolver import LAYER, ROOT, LoneResolver
from spegel_gossip.endpoint.keyless import PROBE_INTERVAL, PUBLIC_INTERVAL, KeylessAccess
from spegel_gossip.interfaces.declines import DeclineReason, DeferredToRegistryError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.oci.resolve_policy import ResolvePolicies
from spegel_gossip.probes.results import Contact, ProbeOutcome, ProbeResult, ResolveStep
from spegel_gossip.resolving.config import RegistryConfig

NAME = Reference.parse("registry.test/team/app:v1")
SERVER = RegistryEndpoint("https://registry.test/v2")
CACHE = RegistryEndpoint("https://cache.test/v2", is_cache=True)


class Node:
    def __init__(self, nursery, outcome, *, policy="public", pattern=".", lacks_key=True, digest=ROOT):
        self.probes = 0
        self.result = ProbeResult(outcome, "test", Contact.COMPLETED, SERVER, ResolveStep.DONE)

        async def probe(*_, **__):
            self.probes += 1
            own = replace(self.result, digest=digest)
            return replace(own, server=own)

        async def endpoints_of(_registry):
            return [CACHE, SERVER]

        async def has_no_key(_registry):
            return lacks_key

        config = RegistryConfig(resolve_policies=ResolvePolicies.parse([f"{pattern}={policy}"]))
        self.lone = LoneResolver(config, probe=probe, endpoints_of=endpoints_of, second_opinion=None)
        self.resolver, self.parts = self.lone.resolver, self.lone.parts
        self.keyless = KeylessAccess(self.parts.upstreams, self.parts.catalog, config, has_no_key)
        nursery.start_soon(self.parts.upstreams.probes.run)

    async def refusal(self, name=NAME, *, is_found=True):
        async def find():
            if not is_found:
                raise DeferredToRegistryError(DeclineReason.REGISTRY_DECIDES)
            return await self.lone.manifests.get(ROOT, may_lease=False), "found"

        try:
            await self.keyless.manifest(name, self.lone.manifests, find)
        except DeferredToRegistryError as exc:
            return exc.reason
        return None

    async def gets_layer(self, name=NAME, digest=LAYER):
        try:
            await self.keyless.admit_blob(pinned(name, digest))
        except DeferredToRegistryError:
            return False
        return True


@pytest.fixture
async def start(nursery):
    return partial(Node, nursery)


@pytest.mark.parametrize("lacks_key", [True, False])
@pytest.mark.parametrize("policy", ["public", "login", "registry", "fallback", "cluster"])
async def test_a_private_image_needs_a_policy_for_every_pod_and_a_runtime_without_the_key(
    start, policy, lacks_key
):
    node = start(ProbeOutcome.DENIED, policy=policy, lacks_key=lacks_key)
    is_shared = lacks_key and policy in {"fallback", "cluster"}

    refusals = [await node.refusal(is_found=is_found) for is_found in (True, False)]

    assert refusals == ([None, DeclineReason.REGISTRY_DECIDES] if is_shared else [DeclineReason.NO_KEY] * 2)
    assert await node.gets_layer() == is_shared
    assert await node.keyless.keeps_from_runtime(NAME, ROOT) == (lacks_key and not is_shared)
    assert (node.probes == 0) == (is_shared or policy == "registry")


async def test_the_first_pull_of_a_public_repository_is_probed_once_and_gets_its_layers(
    start, autojump_clock
):
    node = start(ProbeOutcome.FOUND)

    for _ in range(3):
        assert await node.refusal(is_found=False) is DeclineReason.REGISTRY_DECIDES
        assert await node.gets_layer()
        await trio.sleep(PROBE_INTERVAL)

    assert node.probes == 1


async def test_a_name_that_the_registry_hides_is_probed_once_in_each_interval(start, autojump_clock):
    node = start(ProbeOutcome.NOT_FOUND)

    for interval in (1, 2):
        for _ in range(3):
            assert await node.refusal(is_found=False) is DeclineReason.NO_KEY
        assert node.probes == interval
        await trio.sleep(PROBE_INTERVAL)


@pytest.mark.parametrize("outcome", [ProbeOutcome.DENIED, ProbeOutcome.NOT_FOUND], ids=["401", "404"])
@pytest.mark.parametrize("is_found", [True, False], ids=["from a peer", "from the registry"])
async def test_a_recorded_refusal_ends_access_although_the_client_keeps_asking(
    start, autojump_clock, outcome, is_found
):
    node, image = start(ProbeOutcome.FOUND), pinned(NAME, ROOT)
    access = node.parts.upstreams.probes.access
    assert (await node.refusal(image), await node.gets_layer()) == (None, True)
    await trio.sleep(1)

    node.result = replace(node.result, outcome=outcome)
    await access.record(image, node.result, 1)
    await access.record_refused(image, 1)

    for _ in range(3):
        await trio.sleep(PUBLIC_INTERVAL)
        assert await node.refusal(image, is_found=is_found) is DeclineReason.NO_KEY
        assert not await node.gets_layer(digest=Digest.of(b"another image's layer"))
        assert (await node.refusal(), await node.gets_layer()) == (DeclineReason.NO_KEY, False)

    await access.record(image, replace(node.result, outcome=ProbeOutcome.FOUND), 1)
    assert (await node.refusal(image), await node.gets_layer()) == (None, True)


async def test_a_policy_for_a_tag_also_gives_the_parts_of_its_image(start):
    node = start(ProbeOutcome.DENIED, policy="fallback", pattern=":v1$")
    assert not await node.gets_layer()

    assert [await node.refusal(one) for one in (NAME, pinned(NAME, ROOT))] == [None, None]
    assert [await node.gets_layer(digest=one) for one in (LAYER, Digest.of(b"other"))] == [True, False]


async def test_another_image_under_a_public_tag_is_refused(start):
    node = start(ProbeOutcome.FOUND, digest=Digest.of(b"the registry's image"))

    assert await node.refusal() is DeclineReason.NO_KEY


@pytest.mark.parametrize("is_found", [True, False])
async def test_an_image_that_a_cache_has_opened_gives_only_its_own_layers(start, is_found):
    node = start(ProbeOutcome.NOT_FOUND)
    image = pinned(NAME, ROOT)
    await node.parts.upstreams.probes.access.record_served(image, CACHE, 1)

    assert await node.refusal(image, is_found=is_found) is not DeclineReason.NO_KEY
    assert [await node.gets_layer(digest=one) for one in (LAYER, Digest.of(b"other"))] == [True, False]


@pytest.mark.parametrize(
    ("registry", "is_imported", "lacks_key", "is_served"),
    [
        ("cluster.invalid", True, True, True),
        ("cluster.invalid", True, False, False),
        ("cluster.invalid", False, True, False),
        ("spare.invalid", True, True, False),
        ("registry.test", True, True, False),
    ],
)
async def test_a_runtime_without_the_key_gets_an_import_under_a_reserved_name(
    start, registry, is_imported, lacks_key, is_served
):
    node, name = start(ProbeOutcome.DENIED, lacks_key=lacks_key), replace(NAME, registry=registry)
    if is_imported:
        await node.lone.import_image(name)
    else:
        node.lone.hold(name)

    assert (await node.refusal(name) is None, await node.gets_layer(name)) == (is_served, is_served)
