"""Situations in which a long pull is tempted to leave its peers. The last image of each is the one.

The links are slow, so that few bytes make a long pull.
"""

import math
from dataclasses import replace

from simulation.rollouts import SAMPLES, SHAPES, measuring_pulls
from simulation.scenario import (
    MB,
    Cache,
    ChangeRate,
    Image,
    Node,
    NodeFault,
    Partition,
    Pull,
    Registry,
    RegistryFault,
    Scenario,
    layers,
)

APP = Image("registry.test/app:v1", layers("app", 4 * MB, 36 * MB, 1000))
HELD = replace(APP, held_by=(0,))
SMALL = Image("registry.test/small:v1", layers("small", 3 * MB, 1000))
LINK = Node(down=25)


def with_measured_registry(nodes, image, *events, **registry):
    return Scenario(tuple(nodes), (*SAMPLES, image), (*measuring_pulls(), *events), (Registry(**registry),))


def herd(image, nodes, at=5):
    return [Pull(at, node, image.name) for node in nodes]


def busy(count):
    return [NodeFault(4, node, "cpu busy") for node in range(count)]


holder_pauses = with_measured_registry([LINK] * 2, HELD, *herd(HELD, [1]), NodeFault(9, 0, "mirror hangs", 3))
own_containerd_pauses = with_measured_registry(
    [LINK] * 2, HELD, *herd(HELD, [1]), NodeFault(9, 1, "containerd hangs", 4)
)
own_disk_pauses = with_measured_registry([LINK] * 2, HELD, *herd(HELD, [1]), NodeFault(9, 1, "disk hangs", 8))
own_disk_is_slow = with_measured_registry([Node(), Node(), Node(disk=25)], HELD, *herd(HELD, [2]), rate=200)
registry_pauses = with_measured_registry(
    [Node()] * 4, APP, *herd(APP, range(4)), RegistryFault(9, "hangs", 5), per_connection=25
)
registry_slows_down = with_measured_registry(
    [Node()] * 4, APP, *herd(APP, range(4)), ChangeRate(4.5, 1 / 3), rate=45
)
registry_has_recovered = with_measured_registry(
    [Node(down=80, up=20), Node(down=80)],
    HELD,
    ChangeRate(0, 0.25),
    ChangeRate(4.5, 1),
    *herd(HELD, [1]),
    rate=80,
)
registry_was_slow_once = Scenario(
    registry_has_recovered.nodes,
    (*SAMPLES, HELD),
    (
        *herd(SAMPLES[0], [1], at=0),
        ChangeRate(1, 0.25),
        *herd(SAMPLES[1], [1], at=2),
        ChangeRate(4.5, 1),
        *herd(HELD, [1]),
    ),
    registry_has_recovered.registries,
)
busy_cold_herd = with_measured_registry([Node()] * 4, APP, *busy(4), *herd(APP, range(4)), rate=200)
busy_readers = with_measured_registry([Node()] * 8, HELD, *busy(8), *herd(HELD, range(1, 8)), rate=200)
dead_cache = Scenario(
    (Node(),) * 6, (SMALL,), (*herd(SMALL, range(6), at=0),), (Registry(cache=Cache("dead")),)
)
LAYER = Image("registry.test/layer:v1", layers("layer", 80 * MB), held_by=(0,))
unmeasured_and_nearly_done = Scenario((Node(down=50),) * 2, (LAYER,), (Pull(0, 1, LAYER.name),))
EVEN = Image("registry.test/even:v1", layers("even", *[15 * MB] * 3), held_by=(0,))
only_one_connection_was_measured = with_measured_registry(
    [Node(up=12), Node()], EVEN, *herd(EVEN, [1]), per_connection=20
)
holder_is_cut_off = with_measured_registry(
    [Node()] * 2, EVEN, NodeFault(4.9, 0, "tcp blocked"), *herd(EVEN, [1]), per_connection=20
)
lease_holder_pauses = with_measured_registry(
    [LINK] * 4, APP, *herd(APP, [0]), *herd(APP, [1, 2, 3], at=5.5), NodeFault(9, 0, "mirror hangs", 5)
)
lease_holder_is_lost = replace(
    lease_holder_pauses, events=(*lease_holder_pauses.events[:-1], NodeFault(9, 0, "node dies", math.inf))
)
SIX = Image("registry.test/six:v1", layers("six", 3 * MB, 2 * MB, 4 * MB, 30 * MB, MB, 2 * MB), held_by=(0,))
first_trial_gets_most_of_the_link = Scenario(
    (Node(down=20, slots=6),) * 4, (SIX,), (*herd(SIX, [1], at=0), *herd(SIX, [2, 3], at=0.7))
)
two_slow_nodes = Scenario(
    (Node(down=10), Node(down=10), Node(down=100)),
    (*SAMPLES, APP),
    (
        *herd(SAMPLES[0], [1], at=0),
        *herd(SAMPLES[1], [2], at=0),
        *herd(APP, [0]),
        *herd(APP, [1], at=5.5),
        *herd(APP, [2], at=9),
    ),
)
herd_follows_the_winner = with_measured_registry(
    [Node(down=25, up=5), *[LINK] * 4], HELD, *herd(HELD, range(1, 5))
)
LARGE = Image("registry.test/large:v1", layers("large", 25 * MB))
herd_follows_the_winner_beside_a_complete_copy = with_measured_registry(
    [Node(up=None if node else 5, unpack=20, ingest=40) for node in range(5)],
    LARGE,
    *(Pull(at, node, LARGE.name) for node, at in enumerate((4.5, 9.1, 5.35, 8.1, 6.95))),
    per_connection=20,
)
TINY = Image("registry.test/tiny:v1", layers("tiny", *[30_000] * 20), held_by=(0, 1))
one_of_two_holders_is_slow = with_measured_registry([Node(up=0.3), Node(), Node()], TINY, *herd(TINY, [2]))
QUEUE = [Image(f"registry.test/q{at}:v1", layers(f"q{at}", *[2 * MB] * 3), held_by=(0,)) for at in range(4)]
pulls_queue_behind_a_slow_holder = Scenario(
    (Node(up=2), Node()),
    (*SAMPLES, *QUEUE),
    (*measuring_pulls(), *(Pull(5 + at / 10, 1, one.name) for at, one in enumerate(QUEUE))),
)
FOUR = Image("registry.test/four:v1", layers("four", 5 * MB, *[15 * MB] * 3), held_by=(0,))
first_trial_meets_a_throttled_connection = Scenario(
    (Node(up=12), Node(slots=4)), (FOUR,), (Pull(0, 1, FOUR.name),), (Registry(per_connection=20),)
)
another_nodes_trial_hangs = with_measured_registry(
    [Node(route=5), Node(), Node()],
    APP,
    Pull(8, 0, APP.name),
    Pull(9, 1, APP.name),
    RegistryFault(10, "hangs", 60, node=1),
    Pull(11, 2, APP.name),
)
TWO = Image("registry.test/two:v1", layers("two", 5 * MB, 40 * MB), held_by=(0,))
slow_spell_ends_after_a_trial = with_measured_registry(
    [Node(up=5), Node()], TWO, *herd(TWO, [1]), ChangeRate(4.5, 1 / 100), ChangeRate(18, 1), rate=400
)
registry_hangs_during_a_trial = with_measured_registry(
    [Node(up=3), Node()], HELD, *herd(HELD, [1]), RegistryFault(6, "hangs", 13)
)
LAST = Image("registry.test/last:v1", layers("last", *[MB // 2] * 6, 40 * MB))
large_layer_follows_a_hiccup = with_measured_registry(
    [LINK] * 3, LAST, *herd(LAST, [0]), *herd(LAST, [1, 2], at=5.1), RegistryFault(5.3, "hangs", 4, node=0)
)
GAUGE = Image("registry.test/gauge:v1", layers("gauge", 2_200_000))
one_write_takes_over_20_seconds = Scenario(
    (Node(),) * 2,
    (GAUGE, SMALL),
    (Pull(0, 1, GAUGE.name), Pull(52, 0, SMALL.name), Pull(53, 1, SMALL.name)),
    (Registry(per_connection=0.38),),
)
ONE = Image("registry.test/one:v1", layers("one", 40 * MB), held_by=(0,))
registry_owner_missed_the_measurements = Scenario(  # node 2 owns the registry on the ring
    (Node(up=10), Node(), Node()),
    (*SAMPLES, ONE),
    (
        Partition(0, (2,), 30),
        Pull(12, 1, SAMPLES[0].name),
        Pull(14, 0, SAMPLES[1].name),
        Pull(60, 2, ONE.name),
    ),
)
small_layers_use_up_the_slack = Scenario(  # only the small layers' holder is slow
    (Node(down=25, up=1), replace(LINK, containerd="1.7.27"), LINK),
    (
        *SAMPLES,
        Image("registry.test/last:head", LAST.layers[:-1], held_by=(0,)),
        Image("registry.test/last:tail", LAST.layers[-1:], held_by=(2,)),
        LAST,
    ),
    (*measuring_pulls(), *herd(LAST, [1])),
)
FAST = Node(down=100)
EARLIER = Image("registry.test/earlier:v1", layers("earlier", 20 * MB), held_by=(2,))
slow_holder_and_unmeasured_registry = Scenario(
    (replace(FAST, up=25), FAST, FAST), (EARLIER, LAYER), (Pull(0, 1, EARLIER.name), *herd(LAYER, [1]))
)
slow_holder_after_a_slow_spell = Scenario(
    slow_holder_and_unmeasured_registry.nodes,
    (*SAMPLES, EARLIER, LAYER),
    (
        ChangeRate(0, 0.025),
        *measuring_pulls(),
        ChangeRate(4.5, 1),
        *slow_holder_and_unmeasured_registry.events,
    ),
)
fast_holder_pauses_beside_a_slow_registry = Scenario(
    (FAST,) * 3,
    (*SAMPLES, EARLIER, ONE),
    (*measuring_pulls(), Pull(0, 1, EARLIER.name), *herd(ONE, [1]), NodeFault(6.5, 0, "mirror hangs", 5)),
    (Registry(rate=25),),
)
"""After a longer pause, the order of SWIM's probes decides whether the holder is declared dead first."""

BRIEF = replace(EARLIER, layers=layers("brief", 6 * MB))
slow_holder_after_a_brief_fast_pull = replace(slow_holder_and_unmeasured_registry, images=(BRIEF, LAYER))
SIXTY = Image("registry.test/sixty:v1", layers("sixty", *[MB] * 60), held_by=(0,))
herd_requests_in_different_orders = with_measured_registry(
    [replace(FAST, up=10), *[FAST] * 5], SIXTY, *herd(SIXTY, range(1, 6))
)
every_uplink_is_slow = replace(herd_requests_in_different_orders, nodes=(replace(FAST, up=10),) * 6)
TOMCAT = Image(
    "registry.test/tomcat:v1",
    layers("tomcat", 59.5 * MB, 392, 28.4 * MB, 75 * MB, 156, 2500, 138, 32, 20.5 * MB, 230_000),
    held_by=(0,),
)
herd_leaves_for_throttled_connections = with_measured_registry(
    [Node(up=4), Node(), Node()], TOMCAT, *herd(TOMCAT, [1, 2]), per_connection=20, latency=0.04
)
COMMON = Image("registry.test/m:v1", layers("m", *[12 * MB] * 5, 30 * MB), held_by=(0, *range(2, 9)))
other_holders_are_slow_too = with_measured_registry(
    [Node(up=0.5), Node(), *[Node(up=0.5)] * 7], COMMON, *herd(COMMON, [1]), per_connection=20
)
TEN = Image("registry.test/ten:v1", layers("ten", *[1.3 * MB] * 10))
silent_peers_have_nothing_under_way = Scenario(
    (Node(),) * 3,
    (TEN,),
    (Pull(0, 1, TEN.name), RegistryFault(0, "silent", 25, "blobs", node=0), Pull(3, 0, TEN.name)),
    (Registry(per_connection=5),),
)
COLD = replace(LAYER, held_by=())
lease_holder_is_slow_and_a_trial_hangs = with_measured_registry(
    [replace(FAST, route=12), FAST, FAST],
    COLD,
    *(Pull(at, node, COLD.name) for node, at in enumerate((5, 5.5, 7))),
    RegistryFault(6, "hangs", 20, node=1),
)
trial_is_challenged = replace(  # the manifest's download would fetch the token first
    with_measured_registry([Node(up=10), FAST], ONE, *herd(ONE, [1]), has_logins=True),
    settings=(("renew-manifests", "false"),),
)
WEB = Image("registry.test/web:v1", layers("web", *SHAPES["nginx"]))
first_herd = Scenario((Node(down=50),) * 3, (WEB,), (*herd(WEB, range(3), at=0),))
CROSSED = [Image(f"registry.test/x{at}:v1", layers(f"x{at}", *[MB] * 4)) for at in range(3)]
crossed_leases_queue_again = Scenario(
    (LINK,) * 2,
    (*SAMPLES, *CROSSED),
    (*measuring_pulls(), *(pull for one in CROSSED for pull in herd(one, range(2)))),
    can_redirect=False,
)
config_wins_a_trial = Scenario(  # node 0 has its lease, and node 2 has the layers
    (LINK,) * 3,
    (*SAMPLES, Image("registry.test/app:twin", APP.layers[:2], held_by=(2,)), APP),
    (
        *measuring_pulls(),
        RegistryFault(5, "silent", 4, "blobs", node=0),
        *herd(APP, [0]),
        Pull(5.3, 1, APP.name),
    ),
)
BUSY = Image("registry.test/busy:v1", layers("busy", 7 * MB, 13 * MB))
unpacking_shares_busy_cpus = with_measured_registry(
    [Node(down=100, unpack=33, ingest=165)] * 3,
    BUSY,
    *(NodeFault(4, node, "cpu busy", time_slice=0.01) for node in range(3)),
    *herd(BUSY, range(3)),
)
THIRTY = Image("registry.test/thirty:v1", layers("thirty", 30 * MB))
busy_lease_holder_leaves_its_readers_little_to_do = with_measured_registry(
    [Node(down=100, ingest=66)] * 3,
    THIRTY,
    *(NodeFault(4, node, "cpu busy", time_slice=0.01) for node in range(3)),
    *herd(THIRTY, range(3)),
)
slow_node_leads_the_first_herd = Scenario(
    (Node(down=20), *[Node(down=200)] * 2), (THIRTY,), (*herd(THIRTY, [0], 0), *herd(THIRTY, [1, 2], 0.25))
)
slow_registry_in_the_first_herd = replace(
    slow_node_leads_the_first_herd, nodes=(Node(down=200),) * 3, registries=(Registry(rate=20),)
)
PAIR = Image("registry.test/pair:v1", layers("pair", 9 * MB, 16 * MB))
lease_holder_pauses_before_its_first_write = with_measured_registry(
    [Node(down=20)] * 2,
    PAIR,
    *herd(PAIR, [0]),
    NodeFault(5.3, 0, "mirror hangs", 3),
    *herd(PAIR, [1], at=6.2),
)
HALVES = Image("registry.test/halves:v1", layers("halves", 50 * MB, 55 * MB), held_by=(0,))
two_layers_hide_the_rate_of_the_link = Scenario(
    (replace(FAST, up=10), *[FAST] * 4), (HALVES,), tuple(herd(HALVES, range(1, 5)))
)
busy_reader_leaves_a_slow_holder = with_measured_registry(
    [Node(up=2), Node(unpack=200)], HELD, NodeFault(4, 1, "cpu busy"), *herd(HELD, [1]), rate=200
)
idle_reader_leaves_a_busy_lease_holder = with_measured_registry(
    [Node(ingest=200), Node()], APP, *busy(1), *herd(APP, [0]), *herd(APP, [1], at=9), rate=200
)
THIN = Image("registry.test/thin:v1", layers("thin", *[2.5 * MB] * 3))
thin_uplink = Scenario((Node(),) * 3, (THIN,), tuple(herd(THIN, range(3), at=0)), (Registry(rate=2),))
thin_uplink_to_a_private_image = replace(  # probes have no login, so one layer is the trial
    thin_uplink,
    images=(replace(THIN, is_private=True),),
    # Node 0 gets all leases. If chance spreads them, several nodes try the registry, which is a listed limit.
    events=tuple(replace(one, has_login=True, at=0.2 * bool(one.node)) for one in thin_uplink.events),
)
OTHER = Image("registry.test/other:v1", layers("other", *[10 * MB] * 3))
SIXTEEN = Image("registry.test/sixteen:v1", layers("sixteen", 16 * MB))
uplink_is_shared_with_another_pull = replace(
    with_measured_registry([Node()] * 4, SIXTEEN, *herd(OTHER, [3]), *herd(SIXTEEN, range(3), at=6), rate=20),
    images=(*SAMPLES, OTHER, SIXTEEN),
)
TRIPLE = Image("registry.test/triple:v1", layers("triple", *[6.25 * MB] * 3))
pull_recovers_during_each_probe = replace(
    with_measured_registry(
        [Node()] * 4,
        TRIPLE,
        Pull(4.5, 3, OTHER.name),
        Pull(5, 0, TRIPLE.name),
        *herd(TRIPLE, [1, 2], 5.1),
        rate=20,
    ),
    images=(*SAMPLES, replace(OTHER, layers=layers("other", *[19 * MB] * 3)), TRIPLE),
)
SERIES = [Image(f"registry.test/s{at}:v1", layers(f"s{at}", 12 * MB), held_by=(0,)) for at in range(2)]
slow_reader_has_lost_a_trial = Scenario(
    (Node(down=200), Node(down=200), Node(down=20)),
    (*SAMPLES, *SERIES),
    (*measuring_pulls(), Pull(5, 2, SERIES[0].name), Pull(25, 2, SERIES[1].name)),
)
THIRDS = Image("registry.test/thirds:v1", layers("thirds", *[10 * MB] * 3))
only_concurrent_downloads_were_measured = Scenario(
    (replace(FAST, route=14), FAST),
    (THIRDS, THIRTY),
    (Pull(0, 1, THIRDS.name), Pull(10, 0, THIRTY.name), Pull(10.5, 1, THIRTY.name)),
)
NODE_JS = Image("registry.test/app:v1", layers("app", 21_202_000, 3300, 37_517_000, 1_278_000, 448))
slow_leader_measures_after_a_small_trial = Scenario(
    tuple(Node(down=rate, containerd="2.1.4", ingest=8000) for rate in (20, *[200] * 5)),
    (NODE_JS,),
    (*herd(NODE_JS, [0], at=4.5), *herd(NODE_JS, range(1, 6), at=4.75)),
    (Registry(rate=2000),),
    age=2,
    seed=131036,
)
TWELVE = Image("registry.test/twelve:v1", layers("twelve", 12 * MB))
only_source_pauses = Scenario(
    (FAST,) * 3,
    (SAMPLES[0], TWELVE),
    (
        *herd(SAMPLES[0], [0], at=0),
        *herd(TWELVE, [0], at=4),
        *herd(TWELVE, [1, 2], at=4.1),
        NodeFault(4.5, 0, "disk hangs", 1.6),
    ),
    age=2,
)
only_source_pauses_in_a_long_pull = replace(only_source_pauses, nodes=(Node(down=20),) * 3)
