"""A registry at a private address, to which containerd's destination policy forbids the mirror's redirect.

The twin's example `private_addresses` has a moved registry, Docker Hub, and token services of other classes.
"""

import json
import ssl
import threading
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from fakes.kube_cluster import FakeCluster
from fakes.kube_objects import mirror_pod, workload
from fakes.kubectl_server import serving_kubectl
from lab import images
from lab.kubelet import back_off, pull
from lab.platforms import CERTS, MIRROR, default_chart
from lab.process import wait_until
from lab.registry import HOST
from lab.stock_registry import SYSTEM_CAS
from lab.tokens import LOGIN, TOKEN_PORT
from spegel_gossip.admission.entry import COOKIE
from spegel_gossip.pullpath.containerd_config.configuration import has_destination_policy
from spegel_gossip.stores.containerd.config import ContainerdConfig
from spegel_gossip.stores.containerd.service import ContainerdService

IS_STOCK = True
DIFFERS_BY_VERSION = True
NODES = 2
SINCE = "2.0"

PUBLIC_ADDRESS = "11.88.0.1"
"""The node routes it to itself."""

TOKEN_ON_LOOPBACK = f'Bearer realm="http://127.0.0.1:{TOKEN_PORT}/token"'


def start(lab, nodes, *flags):
    for node in nodes:
        node.more_flags += flags
    lab.start_nodes(nodes=nodes)


def hold(lab, nodes, repository, login=None):
    """Return an image's name and ID, once the first node has it and the second knows that."""
    image, name = images.image(f"{repository} {nodes[0].platform.files}"), f"{HOST}/{repository}:v1"
    lab.registry.push(image, repository, "v1")
    assert pull(nodes[0], name, login).error == ""
    nodes[1].wait_holders(name, nodes[0].name)
    return name, image.blobs[0].digest


def has_saved(node, kind):
    file = node.path("/var/lib/spegel-gossip/facts.json")
    return file.exists() and any(row[0] == kind for row in json.loads(file.read_text())["facts"])


def causes(node, name):
    """Return the causes that `doctor IMAGE` finds, and that `why` shows in place of a hidden error."""
    findings = json.loads(node.doctor(name, "--json")[1])["findings"]
    return [one["image_cause"]["code"] for one in findings if "image_cause" in one]


def test_a_revoked_secret_gets_no_image_from_a_healthy_registry(lab, boot, monkeypatch):
    lab.registry.start(is_private=True)
    _, puller = nodes = boot(default_chart(), count=2)
    start(lab, nodes, "--resolve-policy=.=login")
    name, _ = hold(lab, nodes, "team/revoked", LOGIN)
    wait_until(lambda: has_saved(nodes[0], "granted"), what="the secret's grant")
    monkeypatch.setattr(lab.registry.tokens, "login", ("lab", "rotated"))

    assert pull(puller, name, LOGIN).image_id is None
    back_off()
    assert pull(puller, name, LOGIN).image_id is None
    assert puller.metrics()["spegel_gossip_registry_test_pulls_total"] > 0


@pytest.mark.parametrize("place", [pytest.param("store", marks=pytest.mark.matrix), "unmounted file"])
def test_a_public_image_has_cover_although_the_pod_lacks_the_ca(lab, boot, place):
    lab.registry.start(is_private=True)
    files = {
        "/etc/company/ca.pem": lab.registry.authority.read_text(),
        f"{CERTS}/{HOST}/hosts.toml": f'server = "https://{HOST}"\nca = "/etc/company/ca.pem"\n[host]\n',
        str(SYSTEM_CAS): "",
    }
    _, puller = nodes = boot(default_chart(files={} if place == "store" else files), count=2)
    for node in nodes:
        node.image_has_lab_ca = False
    start(lab, nodes)
    public, public_id = hold(lab, nodes, "public/app")
    private, _ = hold(lab, nodes, "team/app", LOGIN)
    puller.wait_covered(public, timeout=120)
    wait_until(lambda: has_saved(nodes[0], "private"), what="the private image's survey", timeout=120)

    lab.registry.stop()

    if (outcome := pull(puller, public)).error:
        back_off()
        outcome = pull(puller, public)
    assert outcome.image_id == public_id, outcome.error
    assert pull(puller, private, LOGIN).image_id is None


@pytest.mark.matrix
@pytest.mark.parametrize("policy", ["login", "fallback"])
def test_a_private_image_is_shared_and_covered_although_the_pod_lacks_the_ca(lab, boot, policy):
    """docs/installation.md#a-private-ca promises this."""
    lab.registry.start(is_private=True)
    _, puller = nodes = boot(default_chart(), count=2)
    for node in nodes:
        node.image_has_lab_ca = False
    start(lab, nodes, f"--resolve-policy=.={policy}")
    shared, _ = hold(lab, nodes, "team/shared", LOGIN)
    covered, covered_id = hold(lab, nodes, "team/covered", LOGIN)
    lab.registry.forget()

    assert pull(puller, shared, LOGIN).error == ""
    assert not any(one.is_blob for one in lab.registry.requests())
    assert [node.problems() for node in nodes] == [[], []]
    if policy == "login":
        wait_until(lambda: has_saved(nodes[0], "granted"), what="the secret's grant")

    lab.registry.stop()

    if (outcome := pull(puller, covered, LOGIN)).error:
        back_off()
        outcome = pull(puller, covered, LOGIN)
    assert outcome.image_id == covered_id, outcome.error


def test_a_failed_pull_shows_the_registrys_error_or_advice(lab, boot):
    lab.registry.start(is_private=True)
    (node,) = boot(default_chart(), count=1)
    start(lab, [node])
    lab.registry.push(images.image("advice"), "team/advice", "v1")
    name = f"{HOST}/team/advice:v1"

    assert pull(node, f"{HOST}/team/advice:typo", LOGIN).error.endswith("team/advice:typo: not found")
    for login in (None, ("lab", "mistyped")):
        error = pull(node, name, login).error
        assert "callscreen" not in error
        assert "pull secret" in error or "401" in error or "pull access denied" in error
    assert causes(node, name) == ["denied"]

    lab.registry.stop()

    error = pull(node, name, LOGIN).error
    assert "callscreen" not in error
    assert "temporarily unavailable" in error or "connection refused" in error
    assert causes(node, name) == ["unreachable"]
    assert "destination policy" not in node.containerd.log.read_text()


class Challenger(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.agents.add(self.headers["User-Agent"].partition("/")[0])
        self.send_response(401)
        self.send_header("WWW-Authenticate", self.server.challenge)
        self.send_header("Content-Length", "0")
        self.end_headers()

    do_HEAD = do_GET  # noqa: N815

    def log_message(self, *_):
        pass


@contextmanager
def challenging(node, address, port, tls=None, challenge=TOKEN_ON_LOOPBACK):
    """Run a server in the node's own namespace, and yield the programs that have asked it."""
    with node.namespace.entered():
        server = ThreadingHTTPServer((address, port), Challenger)
    server.agents, server.challenge = set(), challenge
    if tls:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
    with server:
        try:
            yield server.agents
        finally:
            server.shutdown()


@pytest.mark.parametrize("is_entry_in_clear", [pytest.param(False, marks=pytest.mark.matrix), True])
def test_a_public_registry_sends_nobody_to_a_token_service_on_loopback(lab, boot, is_entry_in_clear):
    files = {"/etc/hosts": f"127.0.0.1 localhost\n{PUBLIC_ADDRESS} {HOST}\n"}
    if is_entry_in_clear:
        files[f"{CERTS}/{HOST}/hosts.toml"] = f'[host."{MIRROR}"]\nheader = {{Cookie = "{COOKIE}"}}\n'
    (node,) = boot(default_chart(files=files), count=1)
    node.namespace.run("ip", "route", "replace", "local", PUBLIC_ADDRESS, "dev", "lo")
    start(lab, [node])
    name = f"{HOST}/team/app:v1"

    with (
        challenging(node, PUBLIC_ADDRESS, 443, lab.registry.token_tls) as at_registry,
        challenging(node, "127.0.0.1", TOKEN_PORT) as at_loopback,
    ):
        assert pull(node, name).image_id is None
        found = causes(node, name)

    with closing(ContainerdService(ContainerdConfig(address=node.containerd.socket))) as service:
        has_policy = has_destination_policy(service)
    assert at_registry == {"containerd", "spegel-gossip"}
    assert (at_loopback, found) == (
        (set(), ["destination-policy"]) if has_policy else (at_registry, ["denied"])
    )


@pytest.mark.matrix
def test_why_names_the_missing_secret_at_a_registry_that_rejects_the_entrys_certificate(
    lab, boot, tmp_path, monkeypatch
):
    (node,) = boot(
        default_chart(files={"/etc/hosts": f"127.0.0.1 localhost\n{PUBLIC_ADDRESS} {HOST}\n"}), count=1
    )
    node.namespace.run("ip", "route", "replace", "local", PUBLIC_ADDRESS, "dev", "lo")
    start(lab, [node])
    name, cluster = f"{HOST}/team/app:v1", FakeCluster(tmp_path, node.path("/var/lib/spegel-gossip"), 0)
    monkeypatch.setattr(lab.registry.token_tls, "verify_mode", ssl.CERT_OPTIONAL)

    with (
        challenging(node, PUBLIC_ADDRESS, 443, lab.registry.token_tls, 'Basic realm="lab"'),
        serving_kubectl(tmp_path / "kubectl", cluster.describe),
    ):
        error = pull(node, name).error
        pod = workload(name, state={"waiting": {"reason": "ErrImagePull", "message": error}})
        cluster.set(pods=[mirror_pod("n1"), pod])
        (found,) = json.loads(cluster.laptop().run("why", "api", "-n", "shop", "--json").stdout)["images"]

    assert "tls: unknown certificate authority" in error
    assert (found["cause"], found["is_inferred"]) == ("denied", False), found
    assert "the pod has no pull secret" in found["reason"]
