"""An allowed image that lists a layer of a filtered image must not make that layer public."""

import random

import pytest

from e2e.resolving.scenes import REFUSED, result
from lab import images
from lab.kubelet import pull
from lab.tokens import LOGIN

FILTER = "--registry-filter=/secret/"


@pytest.mark.parametrize("order", ["before", pytest.param("after", marks=pytest.mark.matrix)])
def test_an_allowed_image_does_not_expose_a_filtered_layer(bench, order):
    layer = images.layer(random.Random(order), 100_000)
    secret, decoy = (images.image_of([layer], label, "amd64") for label in ("secret", "decoy"))
    secret_name = bench.registry.push(secret, "secret/app", order)
    decoy_name = bench.registry.push(decoy, "public/decoy", order)
    front = bench.front()
    front.rule = lambda request: 404 if f"/decoy/blobs/{layer[0].digest}" in request.path else None
    bench.start(front.url, arguments=[FILTER])
    if order == "before":
        assert pull(bench.holder, decoy_name) == REFUSED
    assert pull(bench.holder, secret_name, LOGIN) == result(secret)
    if order == "after":
        assert pull(bench.holder, decoy_name) == result(decoy)  # containerd reuses its own copy

    assert pull(bench.puller, decoy_name) == pull(bench.control, decoy_name) == REFUSED

    if order == "after":
        containerd = bench.holder.containerd
        names = containerd.ctr("images", "ls", "-q", f"target.digest=={secret.root.digest}").split()
        containerd.ctr("images", "rm", "--sync", *names)
        bench.holder.stop()
        bench.holder.start(FILTER)
        bench.holder.wait_ready()
        bench.puller.wait_holders(decoy.root.digest, bench.holder.name)
        assert pull(bench.puller, decoy_name) == REFUSED
