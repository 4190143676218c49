"""What the network between two nodes can see and change, with default settings."""

from itertools import count

import pytest

from e2e.herds import Herd
from integration.net.wire.certificates import Authority
from lab import images, kubelet
from lab.built import previous_mirror
from lab.capture import between, capture, flipping_a_bit
from lab.node import PEER_PORT
from lab.process import wait_until
from lab.tokens import LOGIN

IS_STOCK = True

REPOSITORY, TAG = "payroll/salaries", "confidential-7"

_seeds = count(16_900)


def push(lab, sizes):
    image = images.image(seed := next(_seeds), sizes, compressed=True)
    return image, lab.registry.push(image, f"{REPOSITORY}-{seed}", TAG)


def pull(node, image, reference):
    assert kubelet.pull(node, reference, LOGIN).error == ""
    assert node.containerd.wrong_digests(image.digests) == []


def secrets_in(seen, image):
    """Return which of the image's content, names and digests occur in the bytes `seen`."""
    secrets = {"repository": REPOSITORY.partition("/")[0].encode(), "tag": TAG.encode()}
    for blob in (*image.manifests, *image.blobs):
        digest = blob.digest.removeprefix("sha256:")
        secrets[f"digest of {digest}"] = digest[:32].encode()
        secrets[f"binary digest of {digest}"] = bytes.fromhex(digest)[:8]
        for start in range(0, blob.size - 32, max(32, blob.size // 8)):
            secrets[f"content of {digest} at {start}"] = blob.head[start : start + 32]
    return {name.partition(" of ")[0] for name, secret in secrets.items() if secret in seen}


def start(lab, nodes, *, old="", flags=lambda _node: ()):
    """Start the mirrors. Those named in `old` run the previous release."""
    for node in nodes:
        environment = previous_mirror() if node.name in old else {}
        node.start(*flags(node), seeds=[one.address for one in nodes], environment=environment)
    for node in nodes:
        node.wait_ready()
        node.wait_members(*(one.name for one in nodes))


def share(lab, holder, reader):
    """Let `reader` get a new image from `holder`. Return what a capture between them reveals."""
    image, reference = push(lab, [20_000, 2 * images.MIB])
    with capture(reader.namespace) as packets:
        pull(holder, image, reference)
        reader.wait_holders(reference, holder.name)
        lab.registry.forget()
        pull(reader, image, reference)
    assert [one for one in lab.registry.requests() if one.is_blob] == []
    return secrets_in(between(packets, holder.address, reader.address), image)


def test_a_capture_holds_no_content_name_or_digest(lab):
    a, b, c = lab.nodes
    addresses = [node.address for node in lab.nodes]
    lab.registry.start(is_private=True)
    (held, held_name), (new, new_name) = (push(lab, [20_000, 3 * images.MIB]) for _ in range(2))

    with capture(a.namespace) as at_a, capture(b.namespace) as at_b:
        start(lab, lab.nodes)
        pull(a, held, held_name)
        b.wait_holders(held_name, "a")
        pull(b, held, held_name)
        with kubelet.pulling(a, new_name, LOGIN) as first, kubelet.pulling(b, new_name, LOGIN) as second:
            pull(c, new, new_name)
            assert [kubelet.outcome_of(one).error for one in (first, second)] == ["", ""]
        for command in (["explain", held_name], ["holders", new_name], ["leases"], ["images"]):
            c.cli(*command)
        c.cli("purge", held_name)

    seen = between(at_a + at_b, *addresses)
    assert len(seen) > 2 * 3 * images.MIB
    assert secrets_in(seen, held) | secrets_in(seen, new) == set()


def test_a_capture_holds_no_manifest_in_an_outage(lab):
    a, b, _ = lab.nodes
    image, reference = push(lab, [20_000])

    with capture(b.namespace) as packets:
        start(lab, [a, b])
        pull(a, image, reference)
        b.wait_holders(reference, "a")
        b.wait_covered(reference)
        b.cli("outage", "start", "registry.lab")
        lab.registry.stop()
        pull(b, image, reference)

    assert secrets_in(between(packets, a.address, b.address), image) == set()


def test_a_flipped_bit_does_not_fail_the_pull(lab):
    a, b, _ = lab.nodes
    image, reference = push(lab, [size := 6 * images.MIB])

    with flipping_a_bit(a.namespace, PEER_PORT, at=size // 2) as flipped:
        start(lab, [a, b])
        pull(a, image, reference)
        b.wait_holders(reference, "a")
        lab.registry.forget()
        pull(b, image, reference)

    assert flipped.is_set()
    assert lab.registry.blob_bytes(image) < 0.6 * size


def test_the_previous_release_shares_in_both_directions_in_tls(lab):
    a, b, _ = lab.nodes
    start(lab, [a, b], old="a")

    assert share(lab, a, b) | share(lab, b, a) == set()
    for node in (a, b):
        findings = node.admin("/findings")["findings"]
        assert [one["level"] for one in findings if one["check"] == "peer-tcp"] == ["ok"]


def test_the_previous_release_shares_in_both_directions_with_an_operators_certificates(lab, tmp_path):
    a, b, _ = lab.nodes
    authority = Authority(tmp_path)

    def flags(node):
        files = authority.issue(node.name)
        return (
            f"--peer-tls-cert={files.certificate}",
            f"--peer-tls-key={files.key}",
            f"--peer-tls-ca={files.authority}",
        )

    start(lab, [a, b], old="a", flags=flags)

    assert share(lab, a, b) | share(lab, b, a) == set()


@pytest.mark.matrix  # tests/integration/net/wire/test_derived_tls.py has each step
def test_a_key_rotation_during_a_herd_costs_no_pull_and_no_copy(lab, tmp_path):
    for name in ("old", "new"):
        lab.write_key(tmp_path / name)
    old, new = ((tmp_path / name).read_text() for name in ("old", "new"))

    def hand_out(keys):
        for node in lab.nodes:
            (tmp_path / "next").write_text(keys)
            (tmp_path / "next").chmod(0o600)
            (tmp_path / "next").rename(node.directory / "cluster.key")

    def reloads():
        return [node.log.read_text().count("reloaded the cluster keys") for node in lab.nodes]

    hand_out(old)
    start(lab, lab.nodes, flags=lambda node: [f"--cluster-key-file={node.directory / 'cluster.key'}"])
    lab.nodes[0].wait_settled()
    image = images.image(next(_seeds), [4 * images.MIB] * 24)
    reference = lab.registry.push(image, "team/rotated")
    lab.registry.forget()
    lab.registry.namespace.limit_bandwidth(16)

    with Herd(lab, image, reference) as herd:
        herd.begin(*lab.nodes)
        herd.wait_for(images.MIB)
        for keys in (old + new, new + old, new):
            expected = [number + 1 for number in reloads()]
            hand_out(keys)
            wait_until(lambda expected=expected: reloads() == expected, what="the nodes to reload their keys")
        assert all(herd.pull_of(node).is_running() for node in lab.nodes)
        herd.wait_ended()
    lab.registry.namespace.lift_bandwidth_limit()

    assert herd.result().failed == []
    assert herd.result().egress <= 1.02
