"""Which manifests Docker Hub would send. tests/simulation has whole pulls."""

from dataclasses import replace

import pytest
import trio

from fakes.lone_resolver import LoneResolver
from spegel_gossip.endpoint.manifest_downloads import ManifestDownloads
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.results import NO_RESULT, Contact, ProbeKind, ProbeOutcome, ProbeResult
from spegel_gossip.pullpath.model import PullPath
from spegel_gossip.resolving.config import RegistryConfig
from spegel_gossip.resolving.upstreams import CHECK_INTERVAL
from spegel_gossip.swim.address import Address

MIRROR = '[host."http://127.0.0.1:21500"]\n'
CACHE = '[host."https://cache.test"]\n'
HUB = '[host."https://registry-1.docker.io"]\n'
GOOGLE = '[host."https://mirror.gcr.io"]\n'
AMAZON = '[host."https://public.ecr.aws/v2/docker"]\noverride_path = true\n'
OWN = Reference("own.test", "team/app", "v1", None)


class Node(LoneResolver):
    """The first host redirects the requests of the kinds in `redirected` to Docker Hub."""

    def __init__(self, directory):
        self.directory, self.redirected, self.asked, self.delay = directory, set(), [], 0
        self.prober = PullPath(
            hosts_dirs=[directory], mirror=Address("127.0.0.1", 21500), containerd_address=directory / "none"
        ).prober
        super().__init__(
            RegistryConfig(), probe=self._probe, endpoints_of=self.prober.endpoints_of, second_opinion=None
        )
        self.downloads = ManifestDownloads(
            self.resolver,
            self.parts.upstreams,
            self.parts.requested,
            self.prober.known_endpoints_of,
            lambda _: None,
        )

    def write(self, folder, text):
        (self.directory / folder).mkdir(exist_ok=True)
        (self.directory / folder / "hosts.toml").write_text(text)

    async def _probe(self, name, kind, **_):
        self.asked.append(kind)
        await trio.sleep(self.delay)
        if kind is ProbeKind.CONNECT:
            return NO_RESULT
        host = (await self.prober.endpoints_of(name.registry))[0]
        result = ProbeResult(ProbeOutcome.DENIED, "", Contact.RESPONDED, endpoint=host)
        return replace(result, is_from_docker_hub=kind in self.redirected)

    async def probe(self, kind):
        await self.parts.upstreams.probes.start(OWN, kind).done.wait()

    async def is_from_peer(self, ns=OWN.registry):
        return await self.downloads.is_from_docker_hub(OWN, ns)


@pytest.fixture
async def node(nursery, virtual_time, tmp_path):
    node = Node(tmp_path)
    nursery.start_soon(node.resolver.run)
    return node


@pytest.mark.parametrize(
    ("folder", "text", "ns", "is_from_peer"),
    [
        ("docker.io", MIRROR, "docker.io", True),
        ("docker.io", f'server = "https://cache.test"\n{MIRROR}', "docker.io", False),
        ("docker.io", MIRROR + CACHE, "docker.io", False),
        ("docker.io", MIRROR + HUB + CACHE, "docker.io", False),
        ("docker.io", f'{MIRROR}{CACHE}capabilities = ["pull"]', "docker.io", False),
        ("docker.io", f'{MIRROR}{CACHE}capabilities = ["push"]', "docker.io", True),
        ("docker.io", MIRROR + CACHE, "registry-1.docker.io", True),
        ("docker.io", MIRROR + GOOGLE, "docker.io", True),
        ("docker.io", f'server = "https://docker.io"\n{MIRROR}{GOOGLE}{AMAZON}{HUB}', "docker.io", True),
        ("docker.io", f'{MIRROR}[host."Mirror.GCR.io.:443"]', "docker.io", True),
        ("docker.io", MIRROR + GOOGLE + CACHE, "docker.io", False),
        ("docker.io", f'{MIRROR}[host."https://own.mirror.gcr.io"]', "docker.io", False),
        ("docker.io", f'server = "https://mirror.gcr.io"\n{MIRROR}', "docker.io", False),
        ("_default", MIRROR, "public.ecr.aws", False),
        ("_default", MIRROR + GOOGLE, "own.test", False),
        ("_default", MIRROR + CACHE, "registry-1.docker.io", False),
        ("own.test", f"unreadable = {'[' * 200}{']' * 200}\n{MIRROR}", "own.test", False),
        ("own.test", 'server = "http://127.0.0.1:21500"\n[host]', "own.test", True),
        ("hub.test", f'server = "https://Registry-1.Docker.io.:443"\n{MIRROR}', "hub.test", True),
        ("hub.test", MIRROR + HUB, "hub.test", False),
    ],
)
async def test_the_hosts_decide_without_a_request(node, folder, text, ns, is_from_peer):
    node.write(folder, text)

    assert (await node.is_from_peer(ns), node.asked) == (is_from_peer, [])


@pytest.mark.parametrize(
    ("hosts", "redirected", "is_from_peer"),
    [
        (MIRROR, {ProbeKind.PING}, True),
        (MIRROR, {ProbeKind.RESOLVE}, False),
        (MIRROR + CACHE, {ProbeKind.PING, ProbeKind.RESOLVE}, False),
    ],
    ids=["the check", "only a repository", "one of two hosts"],
)
async def test_only_the_check_of_a_single_host_shows_a_redirect(node, hosts, redirected, is_from_peer):
    node.write(OWN.registry, hosts)
    node.redirected = redirected
    await node.probe(ProbeKind.PING)
    await node.probe(ProbeKind.RESOLVE)

    assert await node.is_from_peer() == is_from_peer


async def test_a_redirect_says_nothing_about_the_host_that_replaces_it(node):
    node.write(OWN.registry, MIRROR)
    node.redirected = {ProbeKind.PING}
    await node.probe(ProbeKind.PING)
    node.write(OWN.registry, f'server = "https://cache.test"\n{MIRROR}')

    assert not await node.is_from_peer()


async def test_a_check_holds_until_the_next_has_ended(node):
    node.write(OWN.registry, MIRROR)
    node.redirected = {ProbeKind.PING}
    await node.probe(ProbeKind.PING)
    await trio.sleep(CHECK_INTERVAL)

    node.redirected, node.delay = set(), 5
    await node.is_resolved_by_cluster(OWN)
    assert await node.is_from_peer()
    await trio.sleep(node.delay)
    assert not await node.is_from_peer()
