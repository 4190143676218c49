"""A simulated cluster that pulls images. The swarm engine is real; links, containerd and the ring are not."""

import math
import random
from collections import Counter, defaultdict

from engines.swarm.containerd import Image, SimContainerd
from engines.swarm.links import Host, Net
from engines.swarm.mirror import SimMirror
from spegel_gossip.interfaces.keys import pack_key, token_of
from spegel_gossip.swarm.state import Fallback
from spegel_gossip.swim.names import name_hash

OWNERS = 3
DETECTION_TIME = 8.0
"""Seconds until gossip declares a member dead."""


class SimDirectory:
    """One node's view of a directory that is always up to date."""

    def __init__(self, swarm, name):
        self.name, self.members, self.name_of = name, swarm.members, swarm.names.get
        self._swarm = swarm

    def live_owners(self, key):
        return self._swarm.owners_of(key)

    def former_owner(self, key, now):
        return None

    def is_young(self, key, now):
        return self._swarm.is_young

    def defer(self, key, until):
        self._swarm.deferred[self.name, key] = until

    def holders_of(self, key):
        return [name for name in self._swarm.holders[key] if name in self.members]


class SimNode:
    def __init__(self, swarm, name, host):
        self.name, self.host, self._swarm = name, host, swarm
        self.can_serve = True
        self.kept = {}
        self.started_at = self.ended_at = None
        self.containerd = SimContainerd(swarm, self)
        self.mirror = SimMirror(swarm, self)

    @property
    def seconds(self):
        return self.ended_at - self.started_at

    def pull_ended(self):
        self.ended_at = self._swarm.clock.now
        self._swarm.pulling[self] -= 1
        if self._swarm.pulling[self] <= 0:
            del self._swarm.pulling[self]


class SimSwarm:
    def __init__(self, hosts, *, registry_rate, seed=1, has_mirrors=True, latency=0.000_2, chunk=128 << 10):
        self.rng = random.Random(seed)
        self.net = Net(latency=latency, chunk=chunk)
        self.clock = self.net.clock
        self.registry = Host(registry_rate, registry_rate, site=None)
        self.registry_latency, self.per_connection = 0.02, math.inf
        self.has_mirrors, self.serves_blobs, self.is_young = has_mirrors, True, False
        self.fallback = Fallback.WHEN_LATE
        self.loss = 0.0
        """The fraction of datagrams that are lost."""
        self.members = {f"n{seed}-{number}": host.zone for number, host in enumerate(hosts)}
        self.names = {name_hash(name): name for name in self.members}
        self.holders = defaultdict(dict)
        self.deferred = {}
        self.from_registry = Counter()
        self.between_peers = 0
        self.decisions = []
        self.pulling = Counter()
        self._owners = {}
        self.nodes = {name: SimNode(self, name, host) for name, host in zip(self.members, hosts, strict=True)}

    def __getitem__(self, number):
        return list(self.nodes.values())[number]

    def directory_of(self, name):
        return SimDirectory(self, name)

    def distance(self, one, other):
        return 2 * self.net.delay(self.nodes[one].host, self.nodes[other].host)

    def owners_of(self, key):
        if key not in self._owners:
            ring = sorted(self.members, key=lambda name: hash((token_of(key), -1, name_hash(name))))
            self._owners[key] = tuple(ring[:OWNERS])
        return self._owners[key]

    def first_owner(self, blob):
        return self.nodes[self.owners_of(pack_key(blob.digest))[0]]

    def advertise(self, node, key):
        if (wait := self.deferred.pop((node.name, key), 0.0) - self.clock.now) > 0:
            self.clock.after(wait, self.advertise, node, key)
            return
        self.holders[key][node.name] = None
        for name in self.owners_of(key):
            owner = self.nodes[name]
            self.net.send(node.host, owner.host, owner.mirror.holder_added, key, node.name)

    def hold(self, node, image):
        """Give a node a complete copy."""
        for blob in (image.manifest, *image.layers):
            node.containerd.stored.add(blob)
            self.holders[pack_key(blob.digest)][node.name] = None

    def pull(self, nodes, image, *, after=0.0):
        """Start a pull on each node, within 10 ms of each other."""
        for node in nodes:
            delay = after + self.rng.uniform(0, 0.01)
            node.started_at = self.clock.now + delay if node.started_at is None else node.started_at
            self.pulling[node] += 1
            self.clock.after(delay, node.containerd.pull, image)

    def measure_registry(self, layers=(4 << 20,) * 4):
        """Let two nodes pull an image of their own, one after the other."""
        for node in list(self.nodes.values())[-2:]:
            self.pull([node], Image.of(f"earlier on {node.name}", layers))
            self.run()
            node.started_at = None
        self.run_for(15)
        return self

    def limit_cpus(self, limit):
        """Give every mirror a `CpuLimit`."""
        for node in self.nodes.values():
            node.mirror.cpu.limit = limit
        return self

    def lose(self, node):
        """Stop waiting for a node's pull, and let gossip declare it dead in time."""
        self.pulling.pop(node, None)
        self.clock.after(DETECTION_TIME, self._remove, node.name)

    def _remove(self, name):
        self.members.pop(name, None)
        self._owners.clear()

    def run_for(self, seconds):
        until = self.clock.now + seconds
        self.clock.after(seconds, lambda: None)
        self.clock.run(until, lambda: False)

    def run(self, limit=3_600.0):
        """Run until all pulls have ended, and return the time."""
        self.clock.run(self.clock.now + limit, lambda: not self.pulling)
        assert not self.pulling, f"unfinished after {limit} s: {[node.name for node in self.pulling]}"
        return self.clock.now

    def copies(self, *images):
        """Return the layer bytes that the registry sent, as a multiple of the images' size."""
        layers = {layer for image in images for layer in image.layers}
        return sum(self.from_registry[layer] for layer in layers) / sum(layer.size for layer in layers)

    @property
    def failures(self):
        return sum(node.containerd.failures for node in self.nodes.values())
