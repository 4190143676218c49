"""Which image a node keeps warm, given its own images and those of other nodes."""

from dataclasses import replace

import pytest

from spegel_gossip.interfaces.spares import Image
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.replication.warming.succession import ImageRelease, choose_successors


def release(tag, built=0, *, pulled=0, base="base"):
    """A tag that starts with `@` stands for a pull by digest."""
    manifest = Descriptor(Digest.of(f"{tag.removeprefix('@')} {built}".encode()), 1, "a/m")
    name = Reference.parse("r.example/app" + (f"@{manifest.digest}" if tag[0] == "@" else f":{tag}"))
    image = Image(name=name, manifests=(manifest,), parts=(), updated_at=pulled)
    return ImageRelease(image=image, built_at=built, arrived_at=pulled, base=base)


CASES = {
    "another app": ([release("api-1", 1)], [release("api-2", 2)], [release("ml-7", 3)]),
    "two apps": ([release("api-1"), release("ml-6")], [release("api-2"), release("ml-7")], []),
    "an old version": ([release("v2")], [release("v3")], [release("v1", pulled=9)]),
    "a skipped version": ([release("v1")], [release("v10")], [release("v9", pulled=9)]),
    "a late fix of an old version": ([release("2.0", 2)], [], [release("1.9", 3)]),
    "two major versions": ([release("14.1", 1)], [release("14.2", 3)], [release("16.3", 4)]),
    "the next major version": ([release("1.9", 1)], [release("2.0", 2)], []),
    "a mistyped version": ([release("v2", 1)], [release("v3", 3)], [release("v99", 2)]),
    "a variant": ([release("1.2-slim")], [release("1.3-slim")], [release("1.4")]),
    "canaries": ([release("v2", 1)], [release("v3", 2)], [release("canary", 3), release("v4-canary", 4)]),
    "commits": ([release("main-ab12cd3", 2)], [release("main-0000001", 3)], [release("main-fffffff", 1)]),
    "reproducible commits": (
        [release("ab12cd3", pulled=2)],
        [release("1b12cd3", pulled=3)],
        [release("fb12cd3")],
    ),
    "a base update": ([release("ab12cd3", 1)], [release("1b12cd3", 2, base="new")], []),
    "apps by digest": ([release("@a", 1)], [release("@b", 2)], [release("@c", 3, base="other")]),
    "a rollback": ([release("v2", 2), release("v3", 3)], [], [release("v2", 2, pulled=9)]),
    "a fix after a rollback": ([release("v2", 2), release("v3", 3)], [release("v4", 4)], []),
    "a tag that moves back": ([release("prod", 2)], [release("prod", 1, pulled=9)], [release("prod", 3)]),
    "a stale copy of a tag": ([release("prod", 2, pulled=9)], [], [release("prod", 1, pulled=1)]),
    "what moved tags leave": ([release("@a", 1), release("prod", 3)], [], [release("@b", 2)]),
    "a skipped patch": ([release("1.3.0", 1), release("1.4.0", 3, pulled=3)], [], [release("1.3.1", 2)]),
    "one of two versions is updated first": (
        [release("15.6", 1), release("16.2", 2), release("16.3", 4, pulled=4)],
        [release("15.7", 3, pulled=3)],
        [],
    ),
    "a new name of an own image": ([release("v1", 1), release("@v2", 2)], [], [release("v2", 2)]),
}


@pytest.mark.parametrize(("used", "expected", "ignored"), CASES.values(), ids=CASES)
@pytest.mark.parametrize("order", [1, -1])
def test_the_successor_of_what_a_node_uses(used, expected, ignored, order):
    successors = choose_successors(used, [*expected, *ignored][::order], lambda _name, is_used: is_used)

    assert set(successors) == set(expected)


@pytest.mark.parametrize("step", [1, 0], ids=["dated builds", "reproducible builds"])
@pytest.mark.parametrize(
    ("has", "others_pull", "warmed"),
    [
        ("20240601-153000", "20240602-090000", "20240602-090000"),
        ("20240601.3", "20240601.4 20240602.1 20240531.9", "20240602.1"),
        ("2024-06-01T15-30-00Z", "2024-06-30T15-30-00Z 2024-07-01T09-00-00Z", "2024-07-01T09-00-00Z"),
        ("1.4-20240601", "1.4-20240602 1.5-20240602", "1.4-20240602"),
        ("15.6 16.2", "15.7", "15.7"),
        ("15.6 16.2", "15.7 16.3 17.0", "15.7 16.3"),
        ("3.11.8-slim", "3.11.9-slim 3.12.3-slim", "3.11.9-slim"),
        ("2.3.0-cuda11.8", "2.3.1-cuda11.8 2.3.1-cuda12.1", "2.3.1-cuda11.8"),
        ("2.3.0-cuda11.8", "2.4.0-cuda11.8 2.3.0-cuda12.1", "2.4.0-cuda11.8"),
        ("3.9.6-temurin-17", "3.9.7-temurin-17 3.9.7-temurin-21", "3.9.7-temurin-17"),
        ("1.26-alpine3.19", "1.27-alpine3.20", "1.27-alpine3.20"),
        ("py3.11-1.4", "py3.11-1.5 py3.12-1.5", "py3.11-1.5"),
        ("ab12cd3-py3.11", "1b12cd3-py3.11 1b12cd3-py3.12", "1b12cd3-py3.11"),
        ("ab12cd3-2", "1b12cd3-1", "1b12cd3-1"),
        ("1.2.3-r0", "1.2.3-r1 1.3.0-r0", "1.2.3-r1"),
        ("v1.19.0-eksbuild.1", "v1.19.0-eksbuild.3 v1.20.0-eksbuild.1", "v1.19.0-eksbuild.3"),
        ("v1.19.0-eksbuild.2", "v1.19.2-eksbuild.1 v1.20.0-eksbuild.2", "v1.19.2-eksbuild.1"),
        ("v1.19.0-eksbuild.1", "v1.20.0-eksbuild.1 v1.20.0-eksbuild.2", "v1.20.0-eksbuild.2"),
        ("v1.19.0-eksbuild.3", "v1.19.0-eksbuild.2", ""),
        ("v1.8.2-gke.9", "v1.8.2-gke.10 v1.9.0-gke.9", "v1.8.2-gke.10"),
        ("2.4-hotfix-2", "2.4-hotfix-3 2.5-hotfix-2", "2.4-hotfix-3"),
        ("v0.26.1-rancher1", "v0.26.1-rancher2 v0.27.0-rancher1", "v0.26.1-rancher2"),
        ("v0.26.1-rancher2", "v0.26.1-rancher3 v0.27.0-rancher1 v0.27.0-rancher2", "v0.26.1-rancher3"),
        ("v1.28.5-k3s1", "v1.28.5-k3s2 v1.29.0-k3s1", "v1.28.5-k3s2"),
        ("7.2-debian-11-r4", "7.2-debian-11-r5 7.2-debian-12-r4 7.4-debian-11-r4", "7.2-debian-11-r5"),
        ("2.3-cuda11.8-acme.1", "2.3-cuda11.8-acme.2 2.3-cuda12.1-acme.1", "2.3-cuda11.8-acme.2"),
        ("3.9.6-temurin-17", "3.9.7-temurin-17 3.9.6-temurin-21", "3.9.7-temurin-17"),
        ("1.4-py2", "1.5-py2 1.4-py3", "1.5-py2"),
        ("1.4-openssl1.1", "1.5-openssl1.1 1.4-openssl3.0", "1.5-openssl1.1"),
        ("1.0.0-rc.1", "1.0.0-rc.2 2.0.0-rc.1", "1.0.0-rc.2"),
        ("v1.2-14-gab12cd3", "v1.3-2-g1b12cd3", "v1.3-2-g1b12cd3"),
        ("3.0.0-rc.3", "3.0.0-rc.4 3.0.0 2.9.1", "3.0.0"),
        ("3.0.0rc3-slim", "3.0.0-slim 3.0.0", "3.0.0-slim"),
        ("3.0.0-rc.3", "3.0.0-rc.2", ""),
        ("3.0.0", "3.0.0-rc.4 3.1.0-rc.1 3.0.0-2-gab12cd3", ""),
        ("1.2.0-21.g3f9c2ab", "1.3.0 1.2.0", "1.3.0"),
        ("1.2.0-21.g3f9c2ab", "1.2.0-22.g1234567 1.2.0-20.gab12cd3", "1.2.0-22.g1234567"),
        ("0.17.7", "v0.17.8 v0.17.6", "v0.17.8"),
        ("api-v1", "api-2 apiv3", "api-2"),
        ("1.2-dev", "1.3-dev 1.4", "1.3-dev"),
        ("15", "15 16", "15"),
        ("pr-123", "pr-123 pr-124", "pr-123"),
        ("v1 v2 v3", "v4 v5", "v5"),
    ],
)
def test_tags_as_people_write_them(has, others_pull, warmed, step):
    tags, count = f"{has} {others_pull}".split(), len(has.split())
    releases = [replace(release(tag, at, pulled=at), built_at=at * step) for at, tag in enumerate(tags)]

    successors = choose_successors(releases[:count], releases[count:], lambda _name, is_used: is_used)

    assert sorted(one.image.name.tag for one in successors) == warmed.split()


def test_a_node_without_the_image_gets_the_newest_of_each_series():
    newest = [release("api-2", 2), release("ml-7", 1)]

    successors = choose_successors([], [*newest, release("api-1", 1, pulled=9)], lambda *_: True)

    assert set(successors) == set(newest)
