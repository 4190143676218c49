"""The check `pod-service`. Sockets on loopback stand for the Service and for each mirror's port."""

import json
import socket
from contextlib import ExitStack

import pytest

from fakes.kube_cluster import write_program
from fakes.kube_objects import mirror_pod

HEALTHY = {"level": "ok", "checks": [], "findings": []}


@pytest.fixture
def port():
    """Returns a port that accepts or refuses connections."""
    with ExitStack() as stack:

        def bind(*, is_open=True):
            link = stack.enter_context(socket.socket())
            link.bind(("127.0.0.1", 0))
            if is_open:
                link.listen()
            return link.getsockname()[1]

        yield bind


@pytest.fixture
def check(cluster, plugin):
    """Returns the exit code of `doctor`, the check's findings and the notes."""
    write_program(cluster.directory / "python3")
    cluster.replace_command(f"print({json.dumps(HEALTHY)!r})")

    def run(**facts):
        cluster.set(**facts)
        result = plugin.run("doctor", "--json")
        findings = [one for one in json.loads(result.stdout)["findings"] if one["check"] == "pod-service"]
        return result.code, findings, result.stderr

    return run


def mirrors(*ports):
    pods = [mirror_pod(f"n{number + 1}") for number in range(len(ports))]
    for pod, port in zip(pods, ports, strict=True):
        if port:
            pod["spec"]["containers"][0]["ports"] = [{"name": "pods", "containerPort": port}]
    return pods


def service(port, *, name="pods", **changes):
    labels = {"app.kubernetes.io/instance": "mirror"}
    spec = {"type": "ClusterIP", "clusterIP": "127.0.0.1", "sessionAffinity": "ClientIP"}
    return {
        "metadata": {"name": f"mirror-{name}", "namespace": "spegel-gossip", "labels": labels},
        "spec": spec | {"ports": [{"name": name, "port": port}]} | changes,
    }


def test_a_release_that_serves_no_builds_needs_no_service(check):
    assert check(services=[]) == (0, [], "")


def test_a_service_that_works_passes_also_while_some_pods_are_older(check, port):
    assert check(pods=mirrors(port(), None), services=[service(port())]) == (0, [], "")


def test_the_other_services_do_not_stand_in_for_a_missing_one(check, port):
    code, (finding,), _ = check(pods=mirrors(port(), port()), services=[service(port(), name="status")])

    assert (code, finding["title"]) == (0, "the Service for builds is missing")


@pytest.mark.parametrize(
    ("change", "expected_code", "title"),
    [
        ({"type": "NodePort"}, 1, "is exposed outside the cluster"),
        ({"externalIPs": ["192.0.2.1"]}, 1, "is exposed outside the cluster"),
        ({"sessionAffinity": "None"}, 0, "has no session affinity"),
        ({"internalTrafficPolicy": "Local"}, 0, "has internalTrafficPolicy: Local"),
    ],
)
def test_a_harmful_change_to_the_service_is_reported(check, port, change, expected_code, title):
    code, (finding,), _ = check(pods=mirrors(port(), port()), services=[service(port(), **change)])

    assert (code, finding["title"]) == (expected_code, f"Service mirror-pods {title}")


def test_a_closed_port_is_blamed_on_its_node_and_not_on_the_service(check, port):
    closed = port(is_open=False)

    _, (finding,), _ = check(pods=mirrors(port(), closed), services=[service(closed)])

    assert finding["title"] == f"n1 cannot connect to port {closed} of n2 (Connection refused)"
    assert finding["nodes"] == ["n2"]


def test_a_service_that_leads_nowhere_is_reported(check, port):
    _, (finding,), _ = check(pods=mirrors(port(), port()), services=[service(port(is_open=False))])

    assert finding["title"] == "n1 cannot connect to Service mirror-pods (Connection refused)"


def test_a_service_that_the_user_may_not_see_is_not_called_missing(check, port):
    rights = [["pods", "spegel-gossip"], ["pods/exec", "spegel-gossip"]]

    code, findings, notes = check(pods=mirrors(port(), port()), services=[], rights=rights)

    assert (code, findings) == (0, [])
    assert "you may not list Services" in notes
