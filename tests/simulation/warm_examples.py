"""Hard cases for warming. Most have a short second pull, for which the bound leaves only about 4 s.

`scripts/simulate --warming tests/simulation/warm_examples.py NAME` replays one.
"""

from dataclasses import replace

from simulation.rollouts import SAMPLES
from simulation.scenario import MB, Image, Inspect, Node, NodeFault, Pull, Scenario, layers
from simulation.warm_oracle import CLEANUP_SECONDS
from simulation.warm_rollouts import WARM

APP = Image("registry.test/app:v2", layers("app", 4 * MB, 3 * MB, 3 * MB))
FAST = Node(down=100)
WARMING = replace(FAST, settings=WARM)


def _second_pull(at, nodes, *faults):
    """Nodes 0 and 1 measure the registry. Node 0 pulls the image from second 1 to 2, and node 1 at `at`."""
    samples = (Pull(0, node, one.name) for node, one in enumerate(SAMPLES))
    events = *samples, Pull(1, 0, APP.name), *faults, Pull(at, 1, APP.name)
    return Scenario(nodes, (APP, *SAMPLES), events, age=1)


slow_warm_holders = _second_pull(7, (FAST, FAST, *[replace(WARMING, up=1)] * 3))
warm_holder_dies = _second_pull(4, (FAST, FAST, WARMING), NodeFault(4.2, 2, "node dies"))
frozen_warm_holders = _second_pull(
    4.1, (FAST, FAST, *[WARMING] * 3), *(NodeFault(4, node, "mirror hangs") for node in (2, 3, 4))
)
followers_share_a_holder = _second_pull(2.2, (replace(FAST, up=40), FAST, *[replace(WARMING, up=2)] * 4))
"""The holder's uplink can serve the pull in time, but only if the followers leave most of it."""

followers_take_the_first_pieces = Scenario(
    (replace(WARMING, down=10),) * 8,
    (replace(APP, layers=layers("small", 1.5 * MB), has_index=True),),
    (Pull(0, 0, APP.name), Pull(1, 1, APP.name)),
    age=2,
)
"""The followers get the layer's first pieces just before the second pull begins, and relay none to it."""

slow_follower_outlasts_a_failed_pull = Scenario(
    (replace(FAST, unpack=1), replace(WARMING, unpack=1)),
    (replace(APP, layers=layers("app", 4 * MB)),),
    (Pull(0, 0, APP.name, cancel_after=1), Inspect(2 + CLEANUP_SECONDS), Inspect(130)),
    age=1,
)
"""The follower unpacks for 32 s, and then waits that long again, and a minute, for the pull to end."""
