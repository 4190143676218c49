"""Checks the Service through which builds inside pods reach the mirrors. The installer uses it too.

A build falls back to the registry at once if its connection is refused. If its packets are dropped, it first
waits for a timeout. So the check also connects from one mirror's pod, to the Service and to other mirrors.
"""

import json
import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from kubectl_spegel_gossip import session
from kubectl_spegel_gossip.in_pod import CONNECT_TIMEOUT, STDERR, STDOUT
from kubectl_spegel_gossip.kubectl import ForbiddenError, Json, Kubectl
from kubectl_spegel_gossip.output import format_names, print_line
from kubectl_spegel_gossip.releases import Release, mirror_container

PORT_NAME: Final = "pods"

MAX_TESTED: Final = 32
"""How many mirrors are tested, all at once. At the limit, the check tests an evenly spaced sample."""

_CONNECT: Final = f"""
import json, socket, sys
from concurrent.futures import ThreadPoolExecutor

def error_of(address):
    try:
        socket.create_connection(tuple(address), {CONNECT_TIMEOUT}).close()
    except OSError as exc:
        return exc.strerror or str(exc)
    return ""

addresses = json.loads(sys.argv[1])
print(json.dumps([*ThreadPoolExecutor(len(addresses)).map(error_of, addresses)]))
"""

type _Address = tuple[str, int]


@dataclass(frozen=True)
class ServiceProblem:
    level: str
    title: str
    summary: str
    remedy: str
    nodes: list[str] = field(default_factory=list)


def check_pod_service(kubectl: Kubectl, release: Release) -> list[ServiceProblem]:
    """Return nothing, and send no request, unless the release serves pods."""
    if _mirror_port(release.pod_spec) is None:
        return []
    selector = f"--selector=app.kubernetes.io/instance={release.name}"
    try:
        services = kubectl.items("services", selector, namespace=release.namespace)
    except ForbiddenError:
        print_line("note: you may not list Services, so the one for builds is not checked", err=True)
        return []
    service = next((one for one in services if service_port(one)), None)
    if service is None:
        summary = "builds inside pods pull their base images from the registry"
        remedy = "run the installer or `helm upgrade` again"
        return [ServiceProblem("warn", "the Service for builds is missing", summary, remedy)]
    return [*_check_spec(service), *_check_connections(kubectl, release, service)]


def service_port(service: Json) -> int | None:
    """Return the port for builds, or None for the release's other Services."""
    return _named_port(service["spec"], "port")


def _mirror_port(pod_spec: Json) -> int | None:
    return _named_port(mirror_container(pod_spec), "containerPort")


def _named_port(owner: Json, key: str) -> int | None:
    return next((int(one[key]) for one in owner.get("ports", []) if one.get("name") == PORT_NAME), None)


def _check_spec(service: Json) -> Iterator[ServiceProblem]:
    spec, subject = service["spec"], f"Service {service['metadata']['name']}"
    if spec["type"] != "ClusterIP" or spec.get("externalIPs"):
        yield ServiceProblem(
            "fail",
            f"{subject} is exposed outside the cluster",
            "a node forwards outside requests under its own address, so podClients does not keep them out",
            "give the Service the type ClusterIP, and remove its externalIPs",
        )
    if spec["sessionAffinity"] != "ClientIP":
        yield ServiceProblem(
            "warn",
            f"{subject} has no session affinity",
            "a build can ask one mirror for a manifest and another for its layers, which that mirror refuses",
            "set the Service's sessionAffinity to ClientIP",
        )
    if spec.get("internalTrafficPolicy") == "Local":
        yield ServiceProblem(
            "warn",
            f"{subject} has internalTrafficPolicy: Local",
            "on a node without a ready mirror, each build waits for timeouts before it uses the registry",
            "set the Service's internalTrafficPolicy to Cluster",
        )


def _check_connections(kubectl: Kubectl, release: Release, service: Json) -> Iterator[ServiceProblem]:
    # During the rollout that turns the feature on, the older pods have no such port.
    serving = {
        one.node: (one.pod["status"]["podIP"], port)
        for one in release.mirrors
        if one.is_ready and (port := _mirror_port(one.pod["spec"]))
    }
    if not serving:
        return  # The check `pods` says why.
    tested = list(serving)[:: math.ceil(len(serving) / MAX_TESTED)]
    addresses = [
        (service["spec"]["clusterIP"], service_port(service) or 0),
        *map(serving.__getitem__, tested),
    ]
    try:
        source, (service_error, *errors) = _connect(kubectl, release, addresses)
    except session.SessionError as exc:
        print_line(f"note: the port for builds was not tested: {exc.summary}", err=True)
        return
    closed: defaultdict[tuple[int, str], list[str]] = defaultdict(list)
    for node, error in zip(tested, errors, strict=True):
        if error:
            closed[serving[node][1], error].append(node)
    for (port, error), nodes in closed.items():
        yield ServiceProblem(
            "warn",
            f"{source} cannot connect to port {port} of {format_names(nodes)} ({error})",
            "a build that the Service sends there uses the registry, and may first wait for minutes",
            f"allow TCP port {port} from all pods and nodes to all nodes",
            nodes,
        )
    if service_error and not closed:
        name = service["metadata"]["name"]
        yield ServiceProblem(
            "warn",
            f"{source} cannot connect to Service {name} ({service_error})",
            "the mirrors accept connections, but the Service does not lead to them",
            f"see `kubectl -n {release.namespace} describe service {name}`, and check that node's kube-proxy",
            [source],
        )


def _connect(kubectl: Kubectl, release: Release, addresses: Sequence[_Address]) -> tuple[str, list[str]]:
    """Return the node that tried the addresses, and for each address its error or an empty string."""
    outcome = session.run(
        kubectl,
        release.running,
        [json.dumps(addresses)],
        program=(session.PYTHON, "-ISc", _CONNECT),
        capture=(STDOUT, STDERR),
        step_of="doctor",
    )
    if outcome.code:
        raise session.SessionError(f"the test exited with {outcome.code} on node {outcome.node}")
    return outcome.node, json.loads(outcome.stdout)
