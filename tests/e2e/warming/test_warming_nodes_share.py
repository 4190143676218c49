"""Several nodes warm one large layer at once."""

import pytest

from lab import images, kubelet
from lab.images import MIB
from lab.warming import ROOMY, boot, wait_warm

NODES = 7


@pytest.mark.matrix
@pytest.mark.parametrize("flags", [[], ["--registry-filter=^other$"]], ids=["defaults", "with a filter"])
def test_the_first_node_sends_fewer_than_three_copies(lab, flags):
    first, *others = boot(lab)
    image = images.image(5500 + len(flags), [20 * MIB])
    lab.start_nodes("--warm=team/app", ROOMY, *flags)
    first.namespace.limit_bandwidth(50)
    sent = first.namespace.bytes_sent()

    assert kubelet.pull(first, lab.registry.push(image, "team/app")).image_id

    for node in others:
        wait_warm(node, image)
    assert first.namespace.bytes_sent() - sent < 3 * 20 * MIB
