"""What `images` predicts before a whole outage must come true. `scripts/simulate --cover` has more."""

import pytest

from simulation.cover import GUEST, HOLDERS, MEMBER, draw_cover, predictions
from simulation.scenario import Image, ListImages, Node, Pull, RegistryFault, Scenario, layers

SEEDS = 3, 7, 10, 25, 33
"""In the first three, an import replaces a pulled image. In the others, a filter withholds a layer."""


@pytest.mark.parametrize(
    "seed", [*SEEDS[:2], *(pytest.param(one, marks=pytest.mark.matrix) for one in SEEDS[2:])]
)
def test_every_prediction_comes_true(seed):
    found = predictions(draw_cover(seed))

    assert found
    assert [one for one in found if one.is_false_promise or one.is_false_alarm] == []


def test_an_image_has_no_cover_if_a_filter_withholds_its_base_layer():
    base = layers("base", 10_000)
    app, secret = (
        Image(f"registry.test/{name}:v1", base + layers(name, 10_000), held_by=(0,))
        for name in ("app", "secret")
    )
    pulls = (Pull(12, node, app.name, retries=1) for node in (GUEST, MEMBER))
    events = ListImages(10, GUEST), RegistryFault(11, "refuses"), *pulls

    (found,) = predictions(
        Scenario((Node(),) * (HOLDERS + 2), (app, secret), events, settings=(("registry-filter", "/secret"),))
    )

    assert (found.cause, found.served) == ("withheld", (False, False))
