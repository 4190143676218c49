"""A reader waits for a lease that starts after containerd's response timeout, as behind three huge layers."""

import threading
from contextlib import closing

from e2e import herds
from e2e.herds import Herd
from lab import images
from lab.cluster import Lab
from lab.containerd import NEWEST
from lab.front import Front
from lab.process import wait_until

RESPONSE_TIMEOUT = 30


def test_the_reader_stays_with_the_lease_holder_and_can_still_fall_back():
    with Lab(nodes=2, containerd=NEWEST) as lab, closing(Front(lab.registry)) as front:
        lab.write_hosts(lab.nodes, lists_mirror=False)
        herds.start(lab)
        holder, reader = lab.nodes
        image = images.image(987, [60_000_000, 500_000, 600_000])
        _, _, late, lost = image.blobs
        gates = {late.digest: threading.Event(), lost.digest: threading.Event()}
        reference = lab.registry.push(image, "slow/queue")
        lab.registry.namespace.limit_bandwidth(8)

        def hold_back(request):
            if request.client == holder.address and (gate := gates.get(request.path.rpartition("/")[2])):
                gate.wait(2 * RESPONSE_TIMEOUT)

        with front.intercepting(hold_back), Herd(lab, image, reference) as herd:
            herd.begin(holder)
            herd.wait_for(1 << 20)
            herd.begin(reader)
            herd.wait_for(1 << 20, [reader])
            herd.let_pass(RESPONSE_TIMEOUT + 3)
            gates[late.digest].set()
            wait_until(reader.containerd.blob_path(late.digest).exists, what="the late layer")
            holder.process.kill()
            herds.lift(lab)
            herd.wait_ended([reader])
            gates[lost.digest].set()
            herd.wait_ended()

        assert herd.result().failed == []
        asked = {one.path.rpartition("/")[2] for one in front.requests if one.client == reader.address}
        assert asked & gates.keys() == {lost.digest}
