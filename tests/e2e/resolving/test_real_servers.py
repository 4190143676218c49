"""Outages of real registry servers, which often fail only behind the login.

Three nodes run the chart's pod. `holder` has the images, `keyed` has a login in containerd's configuration,
and pods on `bare` have only their pull secrets.
"""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import cache
from itertools import count
from types import SimpleNamespace

import pytest

from lab import images
from lab.kubelet import back_off, enable_cri, pull
from lab.node import PEER_PORT
from lab.platforms import PLATFORMS
from lab.process import wait_until
from lab.registry import HOST
from lab.servers import FORMER_LOGIN, BehindNginx, Distribution, Gitea, Zot
from lab.shipped import ShippedNode
from lab.tokens import LOGIN
from spegel_gossip.resolving.outages.evidence import RUN_LENGTH

WRONG = ("lab", "mistyped-password")
ATTEMPTS = 3
"""An outage is covered by the second retry."""

_numbers = count(100)


def matrix(*values):
    return pytest.param(*values, marks=pytest.mark.matrix)


@dataclass(frozen=True)
class Held:
    name: str
    repository: str
    image: images.Artifact

    @property
    def id(self):
        return self.image.blobs[0].digest


@pytest.fixture(scope="module")
def server_of(shared_lab):
    with ExitStack() as stack:

        @cache
        def start(kind):
            number = next(_numbers)
            namespace = shared_lab.network.add(f"s{number}", number, open_ports=[443])
            return stack.enter_context(kind(namespace, shared_lab.directory / kind.__name__))

        yield start


@pytest.fixture
def cluster(lab, server_of):
    """Return a server, and a node for each of containerd's logins. Only `guarded-*` checks logins."""
    with ExitStack() as stack:

        def start(kind, logins=(None, None, LOGIN)):
            site = SimpleNamespace(build=lab.build, key=lab.key, registry=server_of(kind))
            nodes = [ShippedNode(site, host, k3s(one)) for host, one in zip(lab.nodes, logins, strict=False)]
            for node in nodes:
                node.more_flags = ("--resolve-policy=/guarded-=login", "--resolve-policy=.=fallback")
                stack.callback(node.delete)
            enable_cri(nodes)
            for node in nodes:
                node.start(seeds=[other.address for other in nodes if other is not node])
            for node in nodes:
                node.wait_ready()
                node.wait_members(*(one.name for one in nodes))
                node.wait_settled()
            return site.registry, nodes

        def k3s(login):
            plugin = "grpc.v1.cri" if lab.build.version.startswith("1.") else "cri.v1.images"
            table = f'[plugins."io.containerd.{plugin}".registry.configs."{HOST}".auth]'
            settings = f'{table}\nusername = "{login[0]}"\npassword = "{login[1]}"' if login else ""
            return replace(PLATFORMS["k3s"], settings=settings)

        yield start


def hold(server, nodes, prefix, login=LOGIN, sizes=(0, 0)):
    """Pull a new image on the first node, and wait until the others know all that they need to cover it."""
    holder, number = nodes[0], next(_numbers)
    image, repository = images.image(number, sizes), f"{prefix}-{number}"
    held = Held(server.push(image, repository), repository, image)
    outcome = pull(holder, held.name, login)
    assert outcome.image_id == held.id, outcome.error
    for node in nodes[1:]:
        node.wait_holders(held.name, holder.name)

    def is_surveyed():
        probes = [one for one in server.requests_of(holder) if is_probe(one) and repository in one.path]
        return sum(one.is_manifest for one in probes) >= (2 if isinstance(server, Gitea) else 1)

    wait_until(is_surveyed, what="a probe of the image", logs=[holder.log])
    if prefix == "guarded":
        wait_until(lambda: risk(nodes[1], held) == "single copy", what="the grant", logs=[holder.log])
    return held


def is_probe(request):
    return request.agent.startswith("spegel-gossip/")


def risk(node, held):
    return next(
        (row["risk"] for row in node.admin("/cluster/images")["images"] if row["name"] == held.name), None
    )


def start_pod(node, held, login=None):
    """Pull as the kubelet does, and return the last attempt's outcome."""
    for attempt in range(ATTEMPTS):
        if attempt:
            back_off()
        if (outcome := pull(node, held.name, login)).image_id:
            break
    return outcome


def start_pods(*pods):
    with ThreadPoolExecutor(len(pods)) as pool:
        return list(pool.map(lambda pod: start_pod(*pod), pods))


def assert_images(outcomes, expected):
    assert [one.image_id for one in outcomes] == expected, "\n".join(one.error for one in outcomes)


def doctor(node, *arguments):
    return " ".join(node.doctor(*arguments)[1].split())


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("kind", "fault"),
    [
        (Gitea, "unreadable_storage"),
        matrix(Zot, "unreadable_storage"),
        matrix(Distribution, "unreadable_storage"),
        matrix(BehindNginx, "stopped"),
        matrix(Gitea, "locked_table"),
    ],
)
def test_a_failure_behind_the_login_is_covered_for_the_logins_that_meet_it(cluster, kind, fault):
    server, nodes = cluster(kind)
    _, bare, keyed = nodes
    usual, guarded = hold(server, nodes, "usual"), hold(server, nodes, "guarded")
    former = hold(server, nodes, "guarded", FORMER_LOGIN)
    refused = [
        (bare, guarded, None),
        (bare, guarded, WRONG),
        (bare, former, FORMER_LOGIN),
        (bare, usual, None),
    ]

    with server.revoked(), getattr(server, fault)():
        outcomes = start_pods((keyed, usual), (bare, guarded, LOGIN), *refused)

        assert_images(outcomes, [usual.id, guarded.id, None, None, None, None])
        assert [pull(node, held.name, login).image_id for node, held, login in refused] == [None] * 4
        assert "considered down behind its login" in doctor(keyed)


@pytest.mark.matrix
def test_doctor_names_the_remedies_for_a_pull_secret_that_the_mirror_does_not_see(cluster):
    server, nodes = cluster(Gitea, (None, None))
    held, bare = hold(server, nodes, "usual"), nodes[1]

    with server.unreadable_storage():
        assert "500 Internal Server Error" in start_pod(bare, held, LOGIN).error
        back_off()  # The mirror counts an attempt as failed only once its retry is due.
        for advice in (doctor(bare), doctor(bare, held.name)):
            assert all(words in advice for words in ("pod's own error", "`login`", "outage start")), advice
        bare.cli("outage", "start", HOST, "--for=10m")
        assert pull(bare, held.name, LOGIN).image_id == held.id


@pytest.mark.parametrize(
    "fault", ["stopped_database", pytest.param("dropped_route", marks=pytest.mark.matrix)]
)
def test_a_failure_that_looks_like_a_refusal_is_covered_if_guests_meet_it_too(cluster, fault):
    server, nodes = cluster(Gitea)
    _, bare, keyed = nodes
    usual, guarded = hold(server, nodes, "usual"), hold(server, nodes, "guarded")

    with getattr(server, fault)():
        outcomes = start_pods((keyed, usual), (bare, usual, LOGIN), (bare, guarded, LOGIN))
        assert_images(outcomes, [usual.id, usual.id, guarded.id])
        assert [pull(bare, guarded.name, login).image_id for login in (None, WRONG)] == [None, None]
        assert "considered down" in doctor(keyed)
        assert "check the image name" not in (advice := doctor(keyed, usual.name)), advice

    assert pull(bare, usual.name).image_id is None


@pytest.mark.parametrize("kind", [Gitea, matrix(Zot), matrix(Distribution), matrix(BehindNginx)])
def test_a_working_registrys_404_and_its_refusal_stand(cluster, kind):
    server, nodes = cluster(kind, (None, FORMER_LOGIN, LOGIN))
    _, revoked, keyed = nodes
    deleted = [hold(server, nodes, prefix) for prefix in ("usual", "guarded")]
    usual, guarded = (hold(server, nodes, prefix, FORMER_LOGIN) for prefix in ("usual", "guarded"))
    for held in deleted:
        server.delete(held.image, held.repository)

    with server.revoked():
        outcomes = start_pods(
            (keyed, deleted[0]),
            (keyed, deleted[1], LOGIN),
            (revoked, usual),
            (revoked, guarded, FORMER_LOGIN),
        )

    assert_images(outcomes, [None] * 4)
    assert ["not found" in one.error for one in outcomes] == [True, True, False, False]
    assert count_test_pulls(revoked) <= 2, "registries lock accounts, so each login gets one test"


def count_test_pulls(node):
    return node.metrics().get("spegel_gossip_registry_test_pulls_total", 0)


@pytest.mark.matrix
@pytest.mark.parametrize(("prefix", "login"), [("usual", None), ("guarded", LOGIN)])
@pytest.mark.parametrize(("kind", "fault"), [(Gitea, "unreadable_storage"), (BehindNginx, "stopped")])
def test_thirty_pods_with_one_login_share_a_proof(cluster, kind, fault, prefix, login, record_property):
    server, nodes = cluster(kind)
    node = nodes[1 if login else 2]
    held = hold(server, nodes, prefix)
    before = len(server.requests_of(node))

    with getattr(server, fault)():
        assert_images(start_pods(*[(node, held, login)] * 30), [held.id] * 30)
        sent, tests = server.requests_of(node)[before:], count_test_pulls(node)
        node.kill()
        wait_until(lambda: not node.member_states(), what="the mirror to end")
        before = len(server.requests_of(node))
        assert pull(node, held.name, login).image_id is None
        without_mirror = 30 * ATTEMPTS * len(server.requests_of(node)[before:])

    senders = Counter("probes" if is_probe(one) else "containerd" for one in sent)
    record_property("requests", f"{dict(senders)}, {tests:g} test pulls; with no mirror {without_mirror}")
    assert 0 < tests < 2 * RUN_LENGTH
    assert len(sent) <= 2 * without_mirror


@pytest.mark.parametrize("other_login", [None, matrix(WRONG), matrix(FORMER_LOGIN)])
def test_containerds_own_login_covers_only_the_nodes_that_have_it(cluster, other_login):
    server, nodes = cluster(Gitea, (LOGIN, other_login, LOGIN))
    _, other, keyed = nodes
    held = hold(server, nodes, "guarded", None)

    with server.stopped():
        assert_images([start_pod(keyed, held)], [held.id])
        other.cli("outage", "start", HOST, "--for=10m")
        for name in (held.name, held.name.replace(":v1", f"@{held.image.root.digest}")):
            assert [pull(other, name, login).image_id for login in (None, WRONG)] == [None, None]
        assert pull(keyed, held.name, WRONG).image_id is None


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("prefix", "second_login", "fault"),
    [("guarded", WRONG, "unreachable"), ("usual", LOGIN, "stopped_database")],
    ids=["refused", "first attempt"],
)
def test_a_second_pod_does_not_send_a_slow_pull_to_the_dead_registry(cluster, prefix, second_login, fault):
    server, nodes = cluster(Gitea, (None, None))
    holder, bare = nodes
    hold(server, nodes[::-1], "measured", sizes=[32 * images.MIB])  # A known rate makes the next pull late.
    held = hold(server, nodes, prefix, sizes=[16 * images.MIB] * 4)
    holder.namespace.trickle(PEER_PORT, 2_000_000)
    sent = holder.namespace.bytes_sent()

    with getattr(server, fault)(), ThreadPoolExecutor() as pool:
        for _ in range(ATTEMPTS):
            first = pool.submit(pull, bare, held.name, LOGIN)
            wait_until(
                lambda first=first: first.done() or holder.namespace.bytes_sent() > sent + 2 * images.MIB,
                what="the first pod to read its layers",
            )
            if not first.done():
                break
            back_off()
        second = pull(bare, held.name, second_login)

        assert_images([first.result()], [held.id])
        assert second_login == LOGIN or second.image_id is None
