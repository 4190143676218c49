import json

import pytest

from fakes.memory_peers import MemoryRouter
from fakes.memory_store import MemoryStore
from spegel_gossip.config.values import parse_default_registry
from spegel_gossip.endpoint.responses import TagPolicyError
from spegel_gossip.endpoint.tags import Tags
from spegel_gossip.errors import ConfigError
from spegel_gossip.interfaces.routing import NoHolderError
from spegel_gossip.oci import media_type as types
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import TagName
from spegel_gossip.oci.tag_policy import CLUSTER, NEVER, TagPolicy
from spegel_gossip.resolving.candidates import Candidate

INDEX = json.dumps({"schemaVersion": 2, "manifests": []}).encode()
PULLED = Candidate.of_tag_record(Digest.of(INDEX), 1000.0)


def name(number: int) -> TagName:
    return TagName("docker.io", "library/nginx", f"v{number}")


def pull(store: MemoryStore, tag: TagName, *, at: float) -> None:
    store.add_blob(INDEX)
    store.tag(tag, Descriptor(Digest.of(INDEX), len(INDEX), types.OCI_INDEX), updated_at=at)


async def test_a_local_tag_is_dated_by_the_registry_response_not_by_the_store(
    store: MemoryStore, router: MemoryRouter
) -> None:
    tags = Tags(store=store, router=router)
    router.observed[name(1), PULLED.digest] = PULLED.confirmed_at
    for number in (1, 2):
        pull(store, name(number), at=5000.0)

    assert await tags.acceptable(name(1), CLUSTER, 5000.0) == [PULLED]
    assert await tags.acceptable(name(2), CLUSTER, 5000.0) == [Candidate.of_tag_record(PULLED.digest, 0.0)]


async def test_a_purged_local_tag_is_not_resolved(store: MemoryStore, router: MemoryRouter) -> None:
    tags = Tags(store=store, router=router)
    router.observed[name(1), PULLED.digest] = None
    pull(store, name(1), at=5000.0)

    with pytest.raises(NoHolderError):
        await tags.acceptable(name(1), CLUSTER, 5000.0)


@pytest.mark.parametrize(
    ("policy", "why"),
    [
        (NEVER, "the policy for this tag is `never`"),
        (TagPolicy(5.0), r"too old \(tag policy fresh:5s, seen 10 s ago\)"),
        (TagPolicy(15.0), None),
        (CLUSTER, None),
    ],
)
async def test_a_tag_left_to_the_registry_says_why(
    store: MemoryStore, router: MemoryRouter, policy: TagPolicy, why: str | None
) -> None:
    tags = Tags(store=store, router=router)
    router.observed[name(1), PULLED.digest] = PULLED.confirmed_at
    pull(store, name(1), at=5000.0)

    if why is None:
        assert await tags.acceptable(name(1), policy, 1010.0) == [PULLED]
    else:
        with pytest.raises(TagPolicyError, match=why):
            await tags.acceptable(name(1), policy, 1010.0)


@pytest.mark.parametrize("registry", ["", "http://docker.io", "a/b"])
def test_an_invalid_default_registry_is_rejected(registry: str) -> None:
    with pytest.raises(ConfigError, match="is not a registry"):
        parse_default_registry(registry)


def test_the_default_registry_is_normalized() -> None:
    assert parse_default_registry("Index.Docker.IO") == "docker.io"
