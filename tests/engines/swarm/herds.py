"""Simulated herds: many nodes that pull one image at once."""

from engines.swarm.cluster import SimSwarm
from engines.swarm.containerd import SLOTS, Image
from engines.swarm.links import MBIT, Host

MB = 1_000_000
IMAGE = Image.of("app", [25 * MB] * 4)
LAYER = Image.of("layer", [100 * MB])


def cluster(count=6, *, rate=400, registry=1_000, first=None, zones=("",), slots=SLOTS, **options):
    """Return nodes with links of `rate` Mbit/s. `first` is the first node's download and upload rates."""
    hosts = [Host(rate * MBIT, rate * MBIT, zones[number % len(zones)]) for number in range(count)]
    if first is not None:
        hosts[0].down, hosts[0].up = (speed * MBIT for speed in first)
    swarm = SimSwarm(hosts, registry_rate=registry * MBIT, **options)
    for node in swarm.nodes.values():
        node.containerd.slots = node.containerd.free_slots = slots
    return swarm


def cold(swarm, image=IMAGE, *, head_start=0.0):
    first, *others = swarm.nodes.values()
    swarm.pull([first], image)
    swarm.pull(others, image, after=head_start)
    return swarm


def within(seconds, swarm, image):
    """Start the pulls at random times."""
    for node in swarm.nodes.values():
        swarm.pull([node], image, after=swarm.rng.uniform(0, seconds))
    return swarm


def warm(swarm, image=IMAGE):
    first, *others = swarm.nodes.values()
    swarm.hold(first, image)
    swarm.pull(others, image)
    return swarm


def seconds_of_others(swarm):
    """Run the pulls, and return the longest one's simulated seconds, leaving out the first node's."""
    swarm.run()
    return max(node.seconds for node in list(swarm.nodes.values())[1:])


def in_opposite_orders(swarm, images):
    """Queue the images behind downloads that end together, so that each node gets half the leases."""
    for number, node in enumerate(swarm.nodes.values()):
        swarm.pull([node], Image.of(f"busy {number}", [10 * MB] * node.containerd.slots))
    swarm.run_for(0.1)
    for number, node in enumerate(swarm.nodes.values()):
        for place, image in enumerate(images[:: -1 if number % 2 else 1]):
            swarm.pull([node], image, after=0.011 * place)
    return swarm
