"""Which of containerd's image records a private prefetch may delete as its own."""

import pytest

from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.media_type import OCI_MANIFEST
from spegel_gossip.stores.containerd.copies.pull_journal import PrivatePull
from spegel_gossip.stores.inventory import ImageRecord

PULLED, OTHER = (
    Descriptor(Digest.of(content), len(content), OCI_MANIFEST) for content in (b"pulled", b"other")
)
TAG = "registry.test/app:v1"
PINNED = f"registry.test/app@{PULLED.digest}"
ID = str(Digest.of(b"config"))
ALIAS = "registry.test/alias:v1"
ENDED_AT = 1_700_000_000


def own_names(*, before, others=()):
    pull = PrivatePull(TAG, {name: str(target.digest) for name, target in before.items()}, ENDED_AT)
    records = [ImageRecord(name, PULLED, ENDED_AT) for name in (TAG, PINNED, ID)]
    return [record.name for record in pull.own_records([*records, *others])]


@pytest.mark.parametrize(
    ("before", "own"),
    [
        pytest.param({}, [PINNED, ID, TAG], id="a new image"),
        pytest.param({TAG: OTHER}, [PINNED, ID, TAG], id="a tag that has moved"),
        pytest.param({ID: OTHER}, [PINNED, TAG], id="an ID that another manifest had"),
        pytest.param({TAG: PULLED}, [], id="present by tag"),
        pytest.param({PINNED: PULLED}, [], id="present by digest"),
    ],
)
def test_a_prefetch_owns_the_names_that_the_image_lacked_before(before, own):
    assert own_names(before=before) == own


def test_another_name_of_the_image_shows_a_pods_pull_unless_it_is_older_or_a_copy():
    alias = ImageRecord(ALIAS, PULLED, ENDED_AT)
    copy = ImageRecord("spare.invalid/app/copy", PULLED, ENDED_AT, spare_of=TAG)

    assert own_names(before={}, others=[alias]) == []
    assert own_names(before={ALIAS: PULLED}, others=[alias, copy]) == [PINNED, ID, TAG]
