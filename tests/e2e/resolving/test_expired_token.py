"""A pull falls back to the registry after the token that resolved its name has expired."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from e2e.resolving.scenes import result
from lab import images
from lab.containerd import BOTH
from lab.kubelet import pull
from lab.process import wait_until
from lab.tokens import LOGIN

pytestmark = pytest.mark.matrix

CONTAINERD_VERSIONS = BOTH


def test_the_holder_dies_after_the_readers_token_has_expired(bench, request):
    front = bench.front()
    bench.start(front.url)
    image = bench.hold("v1", images.image(7_204, [12 * images.MIB]))
    bench.holder.namespace.limit_bandwidth(10)
    request.addfinalizer(lambda: bench.holder.namespace.set_link(up=True))

    def expire(request):
        if request.headers["Authorization"] in issued:
            request.headers.replace_header("Authorization", "Bearer expired")

    with ThreadPoolExecutor() as threads:
        outcome = threads.submit(pull, bench.puller, bench.name("v1"), LOGIN)
        wait_until(lambda: bench.puller.containerd.ingested_bytes() >= 3 * images.MIB, what="a part")
        issued = {one.headers["Authorization"] for one in front.requests} - {None}
        front.rule = expire
        bench.holder.kill()
        bench.holder.namespace.set_link(up=False)  # or the kernel sends what it has queued

        assert outcome.result() == result(image), outcome.result().error
    assert any(one.client == bench.puller.address and one.headers["Range"] for one in front.requests)
