"""containerd drops the error that follows a response that has ended early, so none ends without need."""

import pytest

from simulation.cluster import run
from simulation.registry import Catalog
from simulation.scenario import MB, Image, Node, Pull, Registry, RegistryFault, Scenario, layers

APP = Image("registry.test/app:v1", layers("app", 3 * MB, 3 * MB, MB))
MANY = Image("registry.test/many:v1", layers("many", *[MB // 4] * 12))


def errors_of(image, *events, count=2, **registry):
    pulls = [Pull(0.5 * number, number, image.name, retries=0) for number in range(count)]
    scenario = Scenario((Node(),) * count, (image,), (*pulls, *events), (Registry(**registry),), age=2)
    result = run(scenario, Catalog(), has_mirrors=True)
    return [attempt.error for attempts in result.pulls.values() for attempt in attempts]


@pytest.mark.parametrize("status", [403, 429])
def test_a_node_that_waited_for_a_refused_lease_reports_the_registrys_status(status):
    refusal = RegistryFault(0, status, requests="blobs", layer=APP.layers[2], delay=1)

    assert errors_of(APP, refusal, per_connection=10) == [f"status {status}"] * 2


def test_leases_that_an_error_has_sent_to_the_back_of_the_queue_do_not_deadlock():
    refusals = [RegistryFault(0, 403, requests="blobs", layer=one, delay=0.6) for one in MANY.layers]

    assert errors_of(MANY, *refusals)[0] == "status 403"
