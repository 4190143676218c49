"""Situations that may exceed the bound or the usual copies, each for a cause that the manual lists."""

from dataclasses import replace

from simulation.long_pulls import FAST, SIXTY, herd, with_measured_registry
from simulation.scenario import (
    MB,
    Cache,
    Image,
    Node,
    NodeFault,
    Pull,
    Push,
    Registry,
    RegistryFault,
    RemoveCache,
    Scenario,
    layers,
)

PRIVATE = Image("registry.test/private:v1", layers("private", 8 * MB), is_private=True, held_by=(0,))
retry_follows_a_failed_trial = Scenario(
    (Node(up=2), Node()),
    (PRIVATE,),
    (RegistryFault(0, 429, 3, "blobs"), Pull(0.3, 1, PRIVATE.name, has_login=True)),
    (Registry(has_logins=True),),
)

EVEN = Image(
    "registry.test/app:v0",
    layers(
        "i0-", *(100 * one for one in (22564, 21140, 18196, 22187, 20560, 20701, 19019, 19379, 18517, 17736))
    ),
    held_by=(1,),
    has_index=True,
)
TAIL = Image("registry.test/app:tail1", EVEN.layers[-1:])
holder_is_blocked_and_lease_holder_is_slow = Scenario(
    tuple(Node(up=up, discards_layers=True) for up in (None, None, None, 2)),
    (EVEN, TAIL),
    (
        NodeFault(0, 1, "tcp blocked", 3),
        Pull(0, 2, EVEN.name, has_login=True),
        Pull(0.3, 1, TAIL.name),
        Pull(1, 3, EVEN.name),
        RegistryFault(8.95, "silent"),
    ),
    (Registry(hesitation=0.3),),
    age=65,
    seed=20321,
)

TWO = Image("registry.test/two:v1", layers("two", 5 * MB, 5 * MB), has_index=True)
starved_mirror_resumes_its_downloads = Scenario(
    (Node(down=100, latency=0.01, cpu=0.02), *[Node(latency=0.01)] * 3),
    (TWO,),
    tuple(Pull(0.3 * node, node, TWO.name) for node in range(4)),
    (Registry(has_logins=True),),
)

OLD = Image("registry.test/app:v1", layers("old", 7 * MB), held_by=(0,))
tag_moves_before_the_retry_without_mirrors = Scenario(
    (Node(down=2),) * 2,
    (OLD,),
    (RegistryFault(0, 429, 1, "blobs"), Pull(0, 1, OLD.name), Push(1, Image(OLD.name, layers("new", 1000)))),
)

small_layers_in_different_orders = Scenario(
    (replace(FAST, up=10), *[FAST] * 3),
    (replace(SIXTY, layers=SIXTY.layers[:40]),),
    (*herd(SIXTY, range(1, 4), at=0),),
)

PYTHON = Image(
    "registry.test/python:v1",
    layers("python", 2_985_000, 1_547_000, 4_096_000, 14_331_000, 369_000, 1_674_000, 249),
    held_by=(0,),
    has_index=True,
)
first_readers_share_one_holder = Scenario(
    (Node(down=20, ingest=3200),) * 4,
    (PYTHON,),
    (Pull(0.2, 2, PYTHON.name), Pull(0.22, 3, PYTHON.name), Pull(0.27, 1, PYTHON.name)),
    (Registry(latency=0.001),),
    age=2,
    seed=41054,
)

LARGE = Image("registry.test/large:v1", layers("large", 25 * MB))
slow_node_leads_three_zones = with_measured_registry(
    [Node(zone=zone, up=None if node else 5, unpack=20, ingest=40) for node, zone in enumerate("accab")],
    LARGE,
    *(Pull(at, node, LARGE.name) for node, at in enumerate((4.5, 9.1, 5.35, 8.1, 6.95))),
    per_connection=20,
)

NODE = Image(
    "registry.test/node:v1", layers("node", 13_251_000, 23_448_000, 799_000), held_by=(0,), has_index=True
)
gateway_has_a_slow_disk = with_measured_registry(
    [Node(latency=0.0005, zone=zone, disk=20, unpack=60, ingest=300, slots=10) for zone in "baac"],
    NODE,
    *(Pull(at, node, NODE.name) for node, at in ((3, 5.17), (1, 5.21), (2, 6))),
    has_logins=True,
)

UNPACKING = Node(down=100, unpack=33, ingest=66)
small_layers_without_redirects = Scenario(
    (replace(UNPACKING, up=25), *[UNPACKING] * 5),
    (SIXTY,),
    (*herd(SIXTY, range(1, 6), at=4.5),),
    can_redirect=False,
    age=2,
    seed=43030,
)

FIRST = Image("registry.test/app:v0", layers("i0-", 5_221_700, 1_150_400, 1_442_500, 2_185_400))
SECOND = Image("registry.test/app:v4", (FIRST.layers[1], *layers("i4-", 50_000)))
free_slot_exposes_a_pull_to_a_fault = Scenario(
    (Node(down=10_000, containerd="2.1.4"),) * 3,
    (FIRST, SECOND),
    (
        Pull(0, 0, FIRST.name, cancel_after=3),
        Pull(1, 1, FIRST.name),
        Pull(2, 2, FIRST.name),
        RegistryFault(2.9, 503, 1, "blobs", node=2),
        Pull(3, 2, SECOND.name, retries=1),
    ),
    (Registry(rate=20),),
    can_redirect=False,
    age=2,
    seed=43061,
)

BINARY = Image("registry.test/binary:v1", layers("binary", 24 * MB, 400))
slow_route_to_a_far_registry = with_measured_registry(
    [Node(route=5), Node(), Node()],
    BINARY,
    Pull(12, 0, BINARY.name),
    *herd(BINARY, [1, 2], at=12.25),
    per_connection=200,
    latency=0.08,
    has_logins=True,
    is_hosted=True,
)

SMALL = Image("registry.test/small:v1", layers("small", 300_000))
failing_registry_falls_silent = Scenario(
    (Node(),) * 2,
    (SMALL,),
    (Pull(0, 0, SMALL.name), RegistryFault(4.5, 503), RegistryFault(11.5, "silent"), Pull(12, 1, SMALL.name)),
    (Registry(has_logins=True),),
    age=3,
)

EIGHT = Image("registry.test/eight:v1", layers("eight", *[MB] * 8))
cache_leaves_while_the_registry_is_silent = Scenario(
    (Node(down=8, containerd="2.1.4"),) * 2,
    (EIGHT,),
    (RegistryFault(0, "silent"), Pull(0.1, 0, EIGHT.name), RemoveCache(1)),
    (Registry(cache=Cache("public")),),
)

THREE_SMALL = Image("registry.test/tool:v0", layers("small", *[2.1 * MB] * 3), held_by=(0,))
first_trial_is_too_short = Scenario(
    (Node(up=2), Node()),
    (THREE_SMALL,),
    (Pull(0, 1, THREE_SMALL.name),),
    (Registry(latency=0.02, is_hosted=True),),
    age=2,
)

cache_leaves_before_the_manifest = Scenario(
    (Node(),) * 2,
    (replace(SMALL, held_by=(0,)),),
    (Pull(3, 1, SMALL.name), RemoveCache(3.02)),
    (Registry(cache=Cache("public")),),
)

HELD = Image("docker.io/team/app:v1", layers("held", 2000), is_private=True, held_by=(0,))
NEW = Image("docker.io/team/app:new", layers("new", 2000), is_private=True)
first_pull_misses_the_mirror_behind_a_firewall = Scenario(
    (Node(containerd="1.6.20"),) * 2,
    (HELD, NEW),
    (
        NodeFault(0, 1, "mirror dies", 0.5),
        Pull(0.1, 1, NEW.name, has_login=True),
        Pull(1, 1, HELD.name, has_login=True),
    ),
    (Registry("docker.io", has_logins=True, drops_probes=True),),
    age=3,
)
