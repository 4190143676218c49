"""A listed limit: containerd drops the error of a request that resumes a response."""

from contextlib import closing

import pytest

from e2e.warming.pair import start_slow_puller_and_warmer
from lab import images, kubelet
from lab.containerd import BOTH
from lab.front import Front
from lab.images import MIB
from lab.process import wait_until
from lab.warming import boot

pytestmark = pytest.mark.matrix

NODES = 2
CONTAINERD_VERSIONS = BOTH


def test_if_the_rest_of_a_copied_layer_is_refused_only_the_retry_shows_why(lab):
    boot(lab)
    a, b = start_slow_puller_and_warmer(lab)
    name = lab.registry.push(image := images.image(5604, [64 * MIB]), "team/app")
    layer = max(image.blobs, key=lambda blob: blob.size)

    def refuse_layer(request):
        return 403 if request.client == b.address and request.path.endswith(layer.digest) else None

    with closing(Front(lab.registry)) as front, front.intercepting(refuse_layer):
        with kubelet.pulling(a, name) as pull:
            wait_until(lambda: b.containerd.ingested_bytes() >= 4 * MIB, what="some bytes", logs=[b.log])
            assert pull.cancel()
        first, retry = (kubelet.pull(b, name).error for _ in range(2))

    assert "short read" in first or "unexpected EOF" in first
    assert "403 Forbidden" in retry
