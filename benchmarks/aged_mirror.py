"""Runs `spegel-gossip`, and fills the mirror's tables as months of work would. `aged.py` starts this script.

Real pulls would take hours, so the script calls the components directly. Where only the network can add an
entry, it writes an entry of the same shape into the table. It imports nothing from the lab, whose modules
would count as the mirror's memory.
"""

import gc
import hashlib
import itertools
import json
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import trio

from spegel_gossip.cli.main import main
from spegel_gossip.endpoint import decline, manifest_downloads, pause
from spegel_gossip.endpoint.manifests import Manifests
from spegel_gossip.interfaces.content import BlobAdded, BlobRemoved, ImageRemoved
from spegel_gossip.interfaces.facts import Fact, FactKey, FactKind
from spegel_gossip.interfaces.spares import Image
from spegel_gossip.ledger.attempts import PullAttempt
from spegel_gossip.ledger.pulls import MAX_PULL_RECORDS
from spegel_gossip.net.wire.datagrams import REPLAY_WINDOW, checked_address
from spegel_gossip.node import lifecycle
from spegel_gossip.node.assembly import Parts
from spegel_gossip.node.heap import TRIM_INTERVAL
from spegel_gossip.oci import media_type
from spegel_gossip.oci.allowed_blobs import MAX_DIGESTS
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import parse_manifest_untrusted
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.oci.request import BlobRequest, ManifestRequest
from spegel_gossip.resolving import grants
from spegel_gossip.routing.directory import shard
from spegel_gossip.routing.directory.messages import Advertise, Record
from spegel_gossip.routing.lookup.facts import MAX_DURABLE_FACTS
from spegel_gossip.routing.lookup.holdings import RECENT_RECORDS
from spegel_gossip.routing.lookup.private_blobs import MAX_ABSENT
from spegel_gossip.swarm.turns import PullTurns
from spegel_gossip.swim import buckets, claim_codec, names
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.claims import Claim
from spegel_gossip.swim.member import MemberRecord, MemberState
from spegel_gossip.util.bounded import BoundedTable

REGISTRY = "registry.invalid"
URL = f"https://{REGISTRY}/v2"
LAYERS = 8
LAYER_BYTES = 10_000_000
LAYER_TYPE = "application/vnd.oci.image.layer.v1.tar+gzip"
PEERS = "peer-1", "peer-2"
"""A node stores three directory records for each of its own, in a cluster of any size."""

BUILD_INTERVAL = 180
"""Seconds between two builds."""

MEMBERS = 16_384
NOW_MS = 1_800_000_000_000

_numbers = itertools.count(1_000)


def new_time() -> float:
    return float(next(_numbers))


def new_digest() -> Digest:
    return Digest.parse(str(Digest.of(b"%d" % next(_numbers))))


def new_member() -> str:
    return f"ip-10-0-{next(_numbers)}.eu-west-1.compute.internal"


def new_address() -> Address:
    return checked_address("127." + ".".join(map(str, next(_numbers).to_bytes(3))), 21501)


def new_repository() -> str:
    return f"{REGISTRY}/team/service-{next(_numbers)}"


def new_pair() -> tuple[str, str]:
    return REGISTRY, new_repository()


def new_tag() -> Reference:
    return Reference.parse(f"{REGISTRY}/team/service:build-{next(_numbers)}")


def new_pinned() -> Reference:
    return pinned(new_tag(), new_digest())


def new_image() -> tuple[Image, bytes]:
    def blob(kind: str) -> dict[str, object]:
        return {"mediaType": kind, "digest": str(new_digest()), "size": LAYER_BYTES}

    document = {
        "schemaVersion": 2,
        "mediaType": media_type.OCI_MANIFEST,
        "config": blob(media_type.OCI_CONFIG),
        "layers": [blob(LAYER_TYPE) for _ in range(LAYERS)],
    }
    content = json.dumps(document).encode()
    root = Descriptor(Digest.of(content), len(content), media_type.OCI_MANIFEST)
    parts = parse_manifest_untrusted(content).children
    return Image(name=new_tag(), manifests=(root,), parts=parts, updated_at=new_time()), content


class Ageing:
    """The stages are the methods from `new` to `facts`. Each leaves its tables full for the next."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._owners: dict[str, Any] = {
            type(one).__name__: one
            for one in gc.get_objects()
            if str(type(one).__module__).startswith("spegel_gossip.")
        }

    async def new(self) -> None:
        """Change nothing."""

    async def builds(self) -> None:
        for number in range(MAX_DURABLE_FACTS):
            image, content = new_image()
            await self._cache_manifest(image, content)
            age = (MAX_DURABLE_FACTS - number) * BUILD_INTERVAL
            if number < 2 * MAX_PULL_RECORDS:
                self._pull_and_remove(image, content, trio.current_time() - age)
            self._owners["Attempts"].manifest_requested(image.name, new_digest(), NOW_MS - 1000 * age)
            self._parts.catalog.confirm(image.name, image.root.digest, NOW_MS + next(_numbers))
            await trio.lowlevel.checkpoint()
        self._fill("PullSpace._handled Suspects._senders", new_digest, lambda: None)
        self._fill("StickyPulls._promised_until", new_pinned, new_time)
        self._fill("StickyPulls._failed_until", new_digest, new_time)
        self._fill(
            "ManifestDownloads._attempts", new_pinned, lambda: manifest_downloads._DownloadAttempt(new_time())
        )
        self._fill("DiskKeeper._pulls", new_digest, lambda: (0.0, [new_digest() for _ in range(LAYERS)]))
        tables = "DiskKeeper.losses Slots._ended Region._lookups CopyChecker._verdicts"
        self._fill(tables, new_digest, lambda: (new_time(), None))

    async def members(self) -> None:
        own = self._parts.credentials
        for boot in range(NOW_MS, NOW_MS + MEMBERS):
            sender = replace(own, name=new_member(), boot=boot)
            sealed = sender.encrypt(b"", b"", counter=boot)
            own.decrypt_untrusted(sealed, b"", sender=sender.name, boot=boot, counter=boot)
            for counter in (boot, boot + REPLAY_WINDOW - 1):
                self._owners["ReplayGuard"].accept(sender.name, boot, counter)
            claim = Claim(MemberRecord(sender.name, boot, (new_address(),)), 1, MemberState.ALIVE)
            packed = claim_codec.pack_claim(claim)
            claim_codec.claim_untrusted(claim_codec.array_header(packed.count) + packed.fields(0))
            names.name_hash(sender.name)
            buckets._hash(sender.name, 1, 0, boot)
            downloads = self._parts.ledger.downloads
            downloads._meters[sender.name] = downloads.meter(sender.name)
            self._parts.peer_client._last_good_address[sender.name] = claim.record.addresses[0]
            for table in self._tables(
                "Signer._offsets FactSharing._gone_at HolderChoice._failed_at Peers.heard_at"
            ):
                table[sender.name] = new_time()
            await trio.lowlevel.checkpoint()

    async def repositories(self) -> None:
        await self._fill_facts(FactKind.PUBLIC, lambda: f"{new_repository()} at {URL}")
        await self._fill_facts(FactKind.PRIVATE, new_repository)
        self._fill("Attempts._attempts", new_repository, lambda: [PullAttempt(new_tag(), NOW_MS)])
        self._fill("Surveyor._due_at_ms Decliner._is_split Decliner._doubted_at", new_repository, new_time)
        self._fill("Decliner._downloads", new_repository, lambda: decline._RedirectedDownloads.for_slots(3))
        self._fill("PauseGate._pulls", new_pair, lambda: pause._Pull(new_time()))
        self._fill("Pulls._failing_until Pulls._failed_at", new_pair, new_time)
        self._fill("Pulls._turns", new_pair, PullTurns)
        self._fill("Holdings._expected", new_digest, lambda: (new_repository(), False))
        for _ in range(2 * RECENT_RECORDS - 1):
            self._parts.repositories.received(new_repository(), new_digest())

    async def filters(self) -> None:
        allowed, lookup = self._owners["AllowedBlobs"], self._parts.lookup
        for _ in range(MAX_DIGESTS // 10):
            allowed.add(digests := [new_digest() for _ in range(10)])
            for digest in digests:
                lookup._shared.blob_added(digest, LAYER_BYTES, is_hidden=False)
                lookup._shared.blob_removed(digest)
            await trio.lowlevel.checkpoint()
        for _ in range(MAX_ABSENT // 10):
            allowed.exclude("other.invalid", "team/service", [new_digest() for _ in range(10)])

    async def copies(self) -> None:
        room, ledger = self._owners["Room"], self._parts.ledger
        for _ in range(room._removals._limit):
            image, _ = new_image()
            for blob in image.parts:
                ledger.background.received(blob.digest, PEERS[0], blob.size, new_time(), is_partial=False)
            ledger.copy_stored(image.name, image.root.digest)
            self._owners["LatestImages"]._claim(replace(image, parts=image.parts[:1]))
            self._remove(image)
            room.on_evicted(image)
            await trio.lowlevel.checkpoint()

    async def facts(self) -> None:
        """Fill the facts about logins, imports, purges, and pulls that the mirror did not see."""
        await self._fill_facts(FactKind.GRANTED, lambda: grants._key(new_pinned(), "login").subject)
        await self._fill_facts(FactKind.LISTED, lambda: f"{new_tag()} at {URL}")
        await self._fill_facts(FactKind.LOCAL, new_pinned)
        for kind in (FactKind.PRESUMED, FactKind.UNLISTED, FactKind.PURGED):
            await self._fill_facts(kind, new_tag)
        self._fill("_SlowHashes._hashes", lambda: new_digest().hex, lambda: new_digest().hex)
        self._fill("Grants._downloads", lambda: (new_pinned(), new_digest().hex), new_time)

    async def _cache_manifest(self, image: Image, content: bytes) -> None:
        async def fetch_manifest(_digest: Digest, **_options: bool) -> bytes:
            return content

        fetcher: Any = SimpleNamespace(fetch_manifest=fetch_manifest)
        manifests = Manifests(store=self._parts.store, fetcher=fetcher, cache=self._owners["ManifestLru"])
        await manifests.get(image.root.digest, may_lease=False)

    def _pull_and_remove(self, image: Image, content: bytes, now: float) -> None:
        ledger, name, root = self._parts.ledger, image.name, image.root.digest
        ledger.requested(ManifestRequest(name.registry, name.repository, name.tag_name), now, is_head=True)
        manifests = Manifests(store=self._parts.store, fetcher=self._parts.fetcher)
        for blob in image.blobs:
            kind = ManifestRequest if blob is image.root else BlobRequest
            ledger.requested(request := kind(name.registry, name.repository, blob.digest), now, is_head=False)
            self._parts.resolver.admit_blob(request.name, blob.digest, manifests, is_head=False)
            relay = ledger.open_relay(blob.digest, 0, blob.size)
            for peer in PEERS:
                ledger.downloads.received(blob.digest, peer, blob.size // 2 + 1, now, is_partial=False)
            ledger.close_relay(relay, blob.size, now)
            ledger.on_content(BlobAdded(blob.digest, blob.size), now)
        ledger.manifest_read(root, manifest := parse_manifest_untrusted(content), now)
        ledger.image_stored(name, root, {root: manifest}, now)
        self._remove(image)

    def _remove(self, image: Image) -> None:
        for event in (ImageRemoved(image.name), *(BlobRemoved(blob.digest) for blob in image.blobs)):
            self._parts.ledger.on_content(event, trio.current_time())

    async def _fill_facts(self, kind: FactKind, new_subject: Callable[[], object]) -> None:
        for number in range(MAX_DURABLE_FACTS):
            self._parts.lookup.facts.publish(FactKey(kind, str(new_subject())), Fact(NOW_MS + next(_numbers)))
            if number % 64 == 0:
                await trio.sleep(0.05)

    def _tables(self, paths: str) -> Iterator[BoundedTable[Any, Any]]:
        for path in paths.split():
            owner, attribute = path.split(".")
            yield getattr(self._owners[owner], attribute)

    def _fill(self, paths: str, new_key: Callable[[], object], new_value: Callable[[], object]) -> None:
        """Fill tables twice over, because a dictionary grows when its entries are replaced."""
        for table in self._tables(paths):
            for _ in range(2 * table._limit):
                table[new_key()] = new_value()

    def _receive_records_of_peers(self) -> None:
        """Store as many records from each peer as this node has, all about other images."""
        directory, now = self._parts.lookup.directory, trio.current_time()
        own = [one for one in directory._advertisement.records.values() if not one.is_withdrawn]
        boot = next(_numbers)  # A higher number replaces the peer's earlier records.
        for peer in PEERS:
            directory._shard.member_alive(peer, boot, "", now)
            for one in own:
                key = one.key[:-16] + hashlib.sha256(one.key + peer.encode()).digest()[:16]
                digest = one.digest[:-16] + key[-16:]
                record = Record(key, one.kind, next(_numbers), 0, digest, one.observed_at_ms + 1)
                directory._shard.advertised(peer, Advertise(0, boot, 0, (record,)), now)

    def _unfilled_tables(self) -> list[str]:
        return sorted(
            f"{name}.{attribute}"
            for name, owner in self._owners.items()
            for attribute in (*getattr(owner, "__dict__", ()), *getattr(owner, "__slots__", ()))
            if isinstance(table := getattr(owner, attribute, None), BoundedTable)
            and len(table) < table._limit
        )

    async def run(self) -> None:
        """Run each stage that the file `stage` names, and then replace that file with `unfilled`."""
        request = trio.Path(self._parts.config.state_dir, "stage")
        while True:
            await trio.sleep(1)
            if await request.exists() and (stage := await request.read_text()):
                await getattr(self, stage)()
                self._receive_records_of_peers()
                await trio.sleep(1.5 * TRIM_INTERVAL)
                await request.with_name("unfilled").write_text(" ".join(self._unfilled_tables()))
                await request.unlink()


async def start_and_age(
    parts: Parts, stopping: trio.Event, nursery: trio.Nursery, **options: object
) -> object:
    status = await _start(parts, stopping, nursery, **options)
    nursery.start_soon(Ageing(parts).run)
    return status


if __name__ == "__main__":
    _start, lifecycle.start = lifecycle.start, start_and_age
    shard.TOMBSTONE_INTERVAL = 0.0  # Otherwise the withdrawals of months would be in memory at once.
    sys.exit(main())
