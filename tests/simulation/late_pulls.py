"""Situations in which a pull used to wait for its peers without a bound. Node 1's last pull is the one."""

from simulation.scenario import (
    MB,
    Image,
    Import,
    Node,
    NodeFault,
    Pull,
    Registry,
    RegistryFault,
    Scenario,
    layers,
)

ALIKE = (Node(),) * 3
ONE = Image("registry.test/one:v1", layers("one", 8 * MB))
ELSEWHERE = Image("other.test/same:v1", ONE.layers)
TEN = Image("registry.test/ten:v1", layers("ten", *[MB] * 10))
SMALL = Image("registry.test/tools:small", layers("small", *[0.4 * MB] * 3))
LARGE = Image("registry.test/tools:large", (*layers("large", *[12 * MB] * 3), *SMALL.layers))
TWENTY = Image("registry.test/twenty:v1", layers("twenty", 20 * MB))
TINY = Image("registry.test/tiny:v1", layers("tiny", 3 * MB))
IMPORTED = Image("registry.test/ten:local", layers("local", *[MB] * 4))
SHARES_IMPORT = (("tag-policy", ":local$=cluster"),)


def after_node_0(image, delay=0.5):
    return Pull(0, 0, image.name), Pull(delay, 1, image.name)


slow_route = Scenario((Node(route=2), Node(), Node()), (ONE,), after_node_0(ONE))
slow_route_to_another_registry = Scenario(
    slow_route.nodes,
    (ONE, ELSEWHERE),
    (Pull(0, 0, ONE.name), Pull(12, 1, ELSEWHERE.name)),
    registries=(Registry(), Registry("other.test")),
)
slow_route_measured_first = Scenario(slow_route.nodes, (ONE,), after_node_0(ONE, 12))
queued_behind_a_large_pull = Scenario(
    (Node(route=8), Node(), Node()), (LARGE, SMALL), (Pull(0, 0, LARGE.name), Pull(1, 1, SMALL.name))
)
lease_holder_hangs = Scenario(
    ALIKE, (TEN,), (RegistryFault(0, "silent", 40, "blobs", node=0), *after_node_0(TEN))
)
lease_holder_is_rate_limited = Scenario(
    ALIKE, (TEN,), (RegistryFault(0, 429, 40, "blobs", node=0), *after_node_0(TEN, 0.1))
)
registry_was_once_late = Scenario(
    (Node(up=5), Node(), Node()),
    (TINY, TWENTY),
    (
        RegistryFault(0, "late", 6, "blobs", delay=1.5),
        Pull(0, 1, TINY.name),
        Pull(7, 0, TWENTY.name),
        Pull(10, 1, TWENTY.name),
    ),
)
holder_drops_tcp_beside_an_import = Scenario(
    ALIKE,
    (TEN,),
    (
        Import(0, 0, IMPORTED),
        Pull(0, 0, TEN.name),
        NodeFault(4, 0, "tcp blocked"),
        Pull(4, 1, IMPORTED.name, cancel_after=20),
        Pull(4.2, 1, TEN.name),
    ),
    settings=SHARES_IMPORT,
)
lease_holder_is_short_of_cpu = Scenario((Node(cpu=0.02), Node(), Node()), (TWENTY,), after_node_0(TWENTY, 2))
reader_is_short_of_cpu_and_a_node_is_lost = Scenario(
    (Node(), Node(cpu=0.1), Node(), Node()),
    (TEN,),
    (Pull(0, 0, TEN.name), NodeFault(3, 2, "node dies"), Pull(3.2, 1, TEN.name)),
)
reader_has_50m = Scenario((Node(), Node(cpu=0.05), Node()), (TWENTY,), after_node_0(TWENTY, 3))
reader_has_20m = Scenario((Node(), Node(cpu=0.02), Node()), (TWENTY,), after_node_0(TWENTY, 3))
import_fills_all_slots = Scenario(
    (Node(up=10), Node()),
    (TINY,),
    (
        Import(0, 0, IMPORTED),
        Pull(3, 1, IMPORTED.name, retries=0),
        NodeFault(3.3, 0, "tcp blocked"),
        Pull(4, 1, TINY.name),
    ),
    settings=SHARES_IMPORT,
)
MANY = Image("registry.test/many:v1", layers("many", *[50_000] * 60))
trial_behind_queued_requests = Scenario((Node(route=2), Node(), Node()), (MANY,), after_node_0(MANY))
HELD = Image("registry.test/held:v1", TEN.layers, held_by=(0,))
reader_stops_and_its_holder_dies = Scenario(
    (Node(up=10), *[Node()] * 4),
    (HELD,),
    (Pull(0, 1, HELD.name), NodeFault(1.2, 1, "mirror stops"), NodeFault(1.3, 0, "node dies")),
)
APP = Image("registry.test/app:v7", layers("i7-", 155_900, 333_900, 11_800, 120_800, 96_000, 110_700))
V8 = Image("registry.test/tool:v8", layers("i8-", 497_200, 659_000, 2_477_700, 834_800), has_index=True)
V9 = Image("registry.test/tool:v9", layers("i9-", 554_400, 1_259_300, 176_500, 509_900), has_index=True)
pulls_queue_behind_a_slow_peer = Scenario(
    (Node(up=2), Node()),
    (APP, V8, V9),
    (
        Pull(0, 1, V8.name),
        Pull(0.02, 0, V9.name),
        Pull(0.04, 0, APP.name),
        Pull(0.06, 1, APP.name),
        Pull(0.08, 1, V9.name),
    ),
    (Registry(rate=10_000, latency=0.001),),
)
BIG_TAG = Image("registry.test/app:big", layers("big", 15 * MB))
LITTLE_TAG = Image("registry.test/app:little", layers("little", 3 * MB), held_by=(3,))
another_tag_has_lost_a_trial = Scenario(
    (*ALIKE, Node(up=2)),
    (BIG_TAG, LITTLE_TAG),
    (Pull(0, 0, BIG_TAG.name), Pull(0.05, 2, BIG_TAG.name), Pull(6, 1, LITTLE_TAG.name)),
    (Registry(per_connection=8),),
)
FEW_BYTES = Image("registry.test/app:few", layers("few", 50_000))
lease_holder_hangs_and_another_zone_has_a_copy = Scenario(
    (Node(zone="a"), Node(zone="a"), Node(zone="b")),
    (FEW_BYTES,),
    (
        RegistryFault(0, "silent", 25, "blobs", node=0),
        *(Pull(at, node, FEW_BYTES.name) for at, node in ((0, 0), (0.3, 2), (0.6, 1))),
    ),
    (Registry(latency=0.15),),
)
