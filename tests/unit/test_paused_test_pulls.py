"""A pause keeps test pulls from containerd."""

from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from spegel_gossip.interfaces.content import ContentStoreUnavailableError
from spegel_gossip.node.resolution import make_second_opinion
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.results import NO_RESULT
from spegel_gossip.resolving.testpull.results import FailedHost, Route
from spegel_gossip.stores.containerd.config import ContainerdConfig


class RecordingContainerd:
    def __init__(self):
        self.pulls = []
        self.cri_images = SimpleNamespace(PullImage=SimpleNamespace(future=self._pull))

    def _pull(self, request, **_options):
        self.pulls.append(request.image.image)
        raise ContentStoreUnavailableError("the test ends here")

    def ingests(self):
        return []

    async def call(self, function):
        return function(self)


@pytest.mark.parametrize(("is_paused", "pulls"), [(False, 1), (True, 0)])
def test_containerd_gets_a_test_pull_unless_the_mirror_is_paused(is_paused, pulls):
    containerd, path = RecordingContainerd(), SimpleNamespace(mirror=SimpleNamespace(port=21500))
    config, store = (
        SimpleNamespace(containerd=ContainerdConfig(), state_dir=Path()),
        SimpleNamespace(link=containerd),
    )
    tester = make_second_opinion(config, path, store, lambda: is_paused).tester
    name = Reference("registry.test", "app", "v1", None)
    host = FailedHost(RegistryEndpoint("https://registry.test/v2"), NO_RESULT, ())

    trio.run(lambda: tester.pull(name, host, Route.ALONE, deadline=float("inf")))

    assert len(containerd.pulls) == pulls
