"""MessagePack holds only UTF-8 and 64-bit integers. File names, JSON and peers can bring in more."""

import json

import msgspec
from msgspec.structs import replace

from spegel_gossip.diagnostics.cluster.reports import reported_finding
from spegel_gossip.interfaces.messages import encode
from spegel_gossip.interfaces.pulling import PullProblem
from spegel_gossip.interfaces.spares import Image
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import parse_config_platform_untrusted, parse_manifest_untrusted
from spegel_gossip.oci.media_type import OCI_MANIFEST
from spegel_gossip.oci.reference import Reference
from spegel_gossip.replication.prefetch.messages import PullStatus
from spegel_gossip.replication.spares.offer import WireImage
from spegel_gossip.util.findings import Check

BLOB = Descriptor(Digest.of(b""), 0, "a/b")


def sent(message):
    return msgspec.msgpack.decode(encode(message))


def test_a_finding_may_quote_any_file_name():
    finding = Check.STATE_DIR.warn("/é\udcff is full", "empty /é\udcff", cause="/\udcff")

    assert sent(reported_finding(finding)) == ["state-dir", "warn", "/?", "/é? is full", "empty /é?", []]


def test_a_failed_prefetch_may_quote_any_error():
    assert sent(PullStatus.failed(PullProblem.FAILED, "no \ud800"))[-1] == "no ?"


def test_an_image_may_name_any_platform():
    config = json.dumps({"os": "\ud800", "architecture": "\udfff", "variant": "v\udcff"}).encode()

    assert sent(str(parse_config_platform_untrusted(config))) == "?/?/v?"


def test_a_manifest_may_name_any_media_type():
    config = {"digest": str(BLOB.digest), "size": 0, "mediaType": "a/\ud800"}
    document = {"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": config, "layers": []}
    manifest = parse_manifest_untrusted(json.dumps(document).encode(), OCI_MANIFEST)

    assert sent(manifest.config.media_type) == "a/?"


def test_an_offer_with_the_latest_time_can_be_passed_on():
    image = Image(name=Reference.parse("a.b/c:d"), manifests=(BLOB,), parts=(BLOB,), updated_at=0)
    offered = replace(WireImage.of(image), updated_at_ms=2**64 - 1).parse_untrusted()

    assert WireImage.of(offered).updated_at_ms < 2**64
