"""An idle node with warm images or spares does not keep listing containerd's images."""

from unittest import mock

import trio

from simulation.cluster import run
from simulation.containerd_api import Channel
from simulation.registry import Catalog
from simulation.scenario import Image, Inspect, Node, Scenario, layers
from spegel_gossip.stores.containerd.copies import spares

READABLE_AT, SETTLED_AT = 3, 20
SETTINGS = ("warm", "warmed"), ("min-copies", "2"), ("min-copies-match", "spared"), ("spare-delay", "2s")


def test_the_images_are_listed_only_after_a_change_or_a_failed_read():
    images = [
        Image(f"registry.test/{one}:v1", layers(one, 2000), held_by=(0,)) for one in ("warmed", "spared")
    ]
    scenario = Scenario((Node(),) * 2, tuple(images), (Inspect(2 * SETTLED_AT),), settings=SETTINGS, age=0)
    listed_at = []

    def images_list(*arguments, respond=Channel.images_list):
        listed_at.append(trio.current_time())
        return respond(*arguments)

    async def local_manifest(*arguments, read=spares.local_manifest):
        return await read(*arguments) if trio.current_time() >= READABLE_AT else None

    with (
        mock.patch.object(Channel, "images_list", images_list),
        mock.patch.object(spares, "local_manifest", local_manifest),
    ):
        result = run(scenario, Catalog(), has_mirrors=True)

    assert {one.name for _, one in result.namings if one.is_by_mirror} == {one.name for one in images}
    assert [at for at in listed_at if at > SETTLED_AT] == []
