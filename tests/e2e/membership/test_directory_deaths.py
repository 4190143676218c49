"""Images can be pulled from the last holder when the other holders and the registry fail at once."""

import time

import pytest

from lab import images
from lab.cluster import Lab
from lab.process import wait_until

NODES = 5
IMAGES = 4
"""Few enough images that all are pulled before the failures are detected, which takes 14 s."""

SETTLED_AFTER = 5.0
"""Seconds after the failures by which every pull must succeed."""


@pytest.mark.matrix  # tests/integration/routing and tests/simulation kill owners and holders
def test_with_three_of_four_holders_killed_every_pull_succeeds(lab: Lab) -> None:
    *holders, puller = lab.nodes
    lab.start_nodes()
    pushed = [images.image(220 + number, [20_000]) for number in range(IMAGES)]
    references = [
        lab.registry.push(image, f"team/death{number}", "v1") for number, image in enumerate(pushed)
    ]
    for reference in references:
        for holder in holders:
            holder.containerd.pull(reference)
    for reference in references:
        puller.wait_holders(reference, *(holder.name for holder in holders))
    puller.wait_settled()
    lab.registry.stop()
    for holder in holders[:3]:
        holder.kill()
    killed_at = time.monotonic()
    wait_until(lambda: time.monotonic() - killed_at > SETTLED_AFTER, what="five seconds to pass")

    for reference, image in zip(references, pushed, strict=True):
        puller.containerd.pull(reference)
        assert puller.containerd.wrong_digests(image.digests) == []
