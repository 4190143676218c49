"""Who sends a manifest after the registry has resolved its pull. tests/simulation has whole pulls."""

from itertools import chain, repeat

import pytest
import trio

from fakes.lone_resolver import ROOT
from spegel_gossip.endpoint.manifest_downloads import (
    ATTEMPT_MEMORY,
    MAX_DOWNLOAD_REDIRECTS,
    ManifestDownloads,
    PullRoute,
)
from spegel_gossip.interfaces.content import BlobAdded
from spegel_gossip.ledger.attempts import RETRY_AFTER
from spegel_gossip.ledger.pulls import STALL_TIMEOUT
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.probes.login import LoginIdentity
from spegel_gossip.probes.results import PROBE_PATIENCE, Contact, ProbeKind, ProbeOutcome
from spegel_gossip.resolving.outages.evidence import RUN_LENGTH
from unit.resolving.scripted import (
    APP,
    DENIED,
    FOUND,
    MANIFEST_ERROR,
    NOT_FOUND,
    REFUSED,
    REGISTRY,
    SILENT,
    THROTTLED,
    TOKEN_ERROR,
    ScriptedNode,
    changed,
)

MANIFEST = pinned(APP, ROOT)
BLOCKED = changed(FOUND, outcome=ProbeOutcome.INCONCLUSIVE, status=412)
BLOCKED_HEAD = changed(BLOCKED, contact=Contact.RESPONDED)
SLOWLY_BLOCKED = changed(BLOCKED, step_seconds=PROBE_PATIENCE - 1)
AS_AFTER_429 = MAX_DOWNLOAD_REDIRECTS + 1


class Connection:
    pass


class DownloadingNode(ScriptedNode):
    """A peer holds the image. Probes get `head` for a name, and `download` for the manifest."""

    def __init__(self, nursery, head=FOUND, download=BLOCKED, *, can_redirect=True, **options):
        super().__init__(nursery, **options)
        self.result = head
        self.downloads = repeat(download)
        self.can_redirect = can_redirect
        self.manifest_downloads = ManifestDownloads(
            self.resolver,
            self.parts.upstreams,
            self.parts.requested,
            self._endpoints_of,
            lambda _digest: None,
        )
        self.hold(APP)

    async def download(self, connection, requests=1):
        """Return who sends the manifest, if containerd asks up to this often."""
        for _ in range(requests):
            await self.fetch_manifest(APP)
            if not await self.manifest_downloads.is_left_to_registry(
                MANIFEST, ROOT, self.manifests, route=PullRoute(REGISTRY, connection), login=None
            ):
                return "peer"
            if self.can_redirect:
                self.manifest_downloads.redirected(MANIFEST)
        return "registry"

    async def pull(self, requests=1, connection=None):
        self.manifest_downloads.name_requested(APP)
        await self.is_resolved_by_cluster(APP)
        return await self.download(connection or Connection(), requests)

    async def retry(self):
        await trio.sleep(RETRY_AFTER + 1)
        return await self.pull()


@pytest.fixture
async def start(nursery, virtual_time):
    return lambda *results, **options: DownloadingNode(nursery, *results, **options)


RETRIES = {
    "server error": (FOUND, MANIFEST_ERROR, "peer"),
    "server error for a private image": (DENIED, MANIFEST_ERROR, "peer"),
    "timeout": (FOUND, SILENT, "peer"),
    "rate limit": (FOUND, THROTTLED, "peer"),
    "rate limit for a private image": (DENIED, THROTTLED, "registry"),
    "412": (FOUND, BLOCKED, "registry"),
    "slow 412": (FOUND, SLOWLY_BLOCKED, "registry"),
    "401": (DENIED, DENIED, "registry"),
    "404": (FOUND, NOT_FOUND, "registry"),
    "recovery": (FOUND, FOUND, "registry"),
    "all guests fail": (TOKEN_ERROR, TOKEN_ERROR, "registry"),
    "all guests are limited": (THROTTLED, THROTTLED, "registry"),
    "containerd may use other hosts": (FOUND, changed(MANIFEST_ERROR, has_unknown_hosts=True), "registry"),
}


@pytest.mark.parametrize(("head", "download", "sender"), RETRIES.values(), ids=RETRIES)
async def test_a_retry_is_covered_only_on_evidence(start, head, download, sender):
    node = start(head, download, can_redirect=False)

    assert await node.pull() == "registry"
    assert ProbeKind.MANIFEST not in node.sent
    assert await node.retry() == sender


@pytest.mark.parametrize(
    ("by_digest", "by_tag", "download", "sender"),
    [
        (MANIFEST_ERROR, FOUND, MANIFEST_ERROR, "peer"),
        (MANIFEST_ERROR, DENIED, MANIFEST_ERROR, "peer"),
        (SILENT, FOUND, SILENT, "peer"),
        (THROTTLED, FOUND, THROTTLED, "peer"),
        (MANIFEST_ERROR, FOUND, BLOCKED, "registry"),
        (MANIFEST_ERROR, NOT_FOUND, MANIFEST_ERROR, "registry"),
        (NOT_FOUND, FOUND, MANIFEST_ERROR, "registry"),
        (BLOCKED_HEAD, FOUND, MANIFEST_ERROR, "registry"),
    ],
)
async def test_the_name_stands_in_for_a_head_that_fails_but_is_not_refused(
    start, by_digest, by_tag, download, sender
):
    node = start(by_tag, download, can_redirect=False)
    node.by_name[MANIFEST] = by_digest

    assert [await node.pull(), await node.retry()] == ["registry", sender]


async def test_one_refusal_among_server_errors_keeps_the_block(node):
    node.downloads = chain([MANIFEST_ERROR] * (RUN_LENGTH - 1), [BLOCKED])

    assert [await node.pull(), await node.retry()] == ["registry", "registry"]


async def test_a_refusal_costs_each_retry_one_download(node):
    await node.pull()
    await trio.sleep(RETRY_AFTER + 1)
    await node.pull(requests=2)

    assert node.sent.count(ProbeKind.MANIFEST) == 1


async def test_a_limit_for_guests_does_not_cover_a_redirect_that_containerd_did_not_repeat(start):
    node = start(FOUND, THROTTLED)

    assert [await node.pull(), await node.retry()] == ["registry", "registry"]


@pytest.mark.parametrize(
    ("result", "sender"), [(TOKEN_ERROR, "peer"), (DENIED, "registry"), (FOUND, "registry")]
)
async def test_a_known_login_is_tested_if_guests_cannot_download(start, result, sender):
    node = start(DENIED, DENIED)
    node.containerd.login = LoginIdentity("node", is_own=True)
    node.containerd.login_result = result

    assert [await node.pull(), await node.retry()] == ["registry", sender]


@pytest.mark.parametrize(
    ("head", "download", "sender"),
    [
        (FOUND, THROTTLED, "peer"),
        (DENIED, DENIED, "peer"),
        (FOUND, DENIED, "registry"),
        (FOUND, BLOCKED, "registry"),
    ],
)
async def test_repeats_show_a_rate_limit_unless_a_probe_shows_a_refusal(start, head, download, sender):
    assert await start(head, download).pull(AS_AFTER_429) == sender


async def test_another_attempt_is_no_repeat(start):
    node = start(DENIED, DENIED)
    shared = Connection()

    pods_at_once = {await node.download(Connection(), MAX_DOWNLOAD_REDIRECTS) for _ in range(3)}
    secrets_in_turn = {await node.pull(MAX_DOWNLOAD_REDIRECTS, shared) for _ in range(3)}

    assert pods_at_once == secrets_in_turn == {"registry"}


@pytest.mark.parametrize(
    "options",
    [
        {"policy": "registry"},
        *({"policy": one, "tag_policies": [".=never"]} for one in ("public", "login", "cluster")),
    ],
)
async def test_the_policy_registry_has_no_cover_and_sends_no_probe(start, options):
    node = start(FOUND, MANIFEST_ERROR, **options)
    node.is_declared_down = True

    assert [await node.pull(AS_AFTER_429), await node.retry()] == ["registry", "registry"]
    assert node.sent == []


async def test_a_declared_outage_covers_a_running_pull(node):
    await node.is_resolved_by_cluster(APP)
    node.is_declared_down = True

    assert await node.download(Connection()) == "peer"


async def test_an_abandoned_pull_from_an_outage_does_not_open_the_image_to_another_tag(node):
    node.is_declared_down = True
    assert await node.pull() == "peer"
    node.is_declared_down = False
    await trio.sleep(STALL_TIMEOUT + 1)
    latest = Reference(REGISTRY, APP.repository, "latest", None)
    node.catalog.confirm(latest, ROOT, 1)

    assert not await node.is_resolved_by_cluster(latest)
    assert await node.download(Connection()) == "registry"


async def test_a_probe_that_may_use_up_a_rate_limit_spares_every_other_retry(start):
    node = start(FOUND, FOUND)
    await node.pull()
    for _ in range(4):
        await node.retry()

    assert node.sent.count(ProbeKind.MANIFEST) == 2


async def test_a_pull_after_a_stored_or_forgotten_download_is_no_retry(node):
    await node.pull()
    await node.manifest_downloads.on_content(BlobAdded(ROOT, 1))
    await node.retry()
    await trio.sleep(ATTEMPT_MEMORY)
    await node.retry()

    assert ProbeKind.MANIFEST not in node.sent


def stop(node):
    node.result = REFUSED


def declare(node):
    node.is_declared_down = True


def fail_downloads(node):
    node.downloads = repeat(MANIFEST_ERROR)


def limit_downloads(node):
    node.downloads = repeat(THROTTLED)


@pytest.mark.parametrize("outage", [stop, declare, fail_downloads, limit_downloads])
@pytest.mark.parametrize(
    ("download", "sender"), [(BLOCKED, "registry"), (NOT_FOUND, "peer")], ids=["412", "404"]
)
async def test_a_block_that_a_retry_has_met_outlasts_the_registry(start, outage, download, sender):
    node = start(FOUND, download, can_redirect=False)
    await node.pull()
    await node.retry()
    await node.observe(changed(FOUND, digest=ROOT))  # The name still resolves.

    outage(node)

    assert [await node.retry(), await node.retry()][-1] == sender


@pytest.mark.parametrize("seen_by", ["a probe", "containerd"])
async def test_a_download_from_the_registry_lifts_a_block(node, seen_by):
    await node.pull()
    await node.retry()
    node.downloads = repeat(FOUND)

    if seen_by == "containerd":
        await trio.sleep(ATTEMPT_MEMORY)
    await node.retry()
    if seen_by == "containerd":
        await node.manifest_downloads.on_content(BlobAdded(ROOT, 1))
    stop(node)

    assert await node.retry() == "peer"


async def test_a_login_that_passes_a_block_for_guests_does_not_lift_it(node):
    await node.pull()
    await node.retry()

    await node.manifest_downloads.on_content(BlobAdded(ROOT, 1))
    stop(node)

    assert await node.retry() == "registry"
