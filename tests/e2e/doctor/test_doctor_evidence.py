"""Faults that leave a node's own configuration looking healthy. `pytest -rP` shows what `doctor` printed."""

import gzip
import itertools
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from lab import images
from lab.kubelet import enable_cri, pull
from lab.node import MIRROR_PORT, PEER_PORT
from lab.process import WAIT_TIMEOUT, wait_until
from lab.registry import HOST, REGISTRY_PORT

SEEDS = itertools.count(3500)


@pytest.fixture(scope="module")
def cluster(shared_lab):
    enable_cri(shared_lab.nodes)
    shared_lab.start_nodes()
    shared_lab.nodes[0].wait_settled()
    return shared_lab


def push(lab, image=None):
    seed = next(SEEDS)
    return lab.registry.push(image or images.image(seed), "team/app", f"v{seed}")


def doctor(node, *arguments):
    status, output = node.doctor(*arguments)
    print(node.name, status, *output.splitlines()[-4:], sep="\n")  # noqa: T201
    return status, output


def problems(node, check):
    found = [one for one in node.admin("/findings")["findings"] if one["check"] == check]
    return " ".join(f"{one['level']} {one['summary']}: {one['remedy']}" for one in found if one["remedy"])


def wait_for(node, check, text):
    wait_until(lambda: text in problems(node, check), what=f"{check} to report {text!r}", logs=[node.log])


def wait_stored(node, name):
    wait_until(lambda: node.admin("/explain", image=name).get("stored"), what=name, logs=[node.log])


def wait_pulled(node, name):
    """Wait until the mirror has seen the pull finish. containerd's events may arrive after its response."""

    def is_complete():
        explained = node.admin("/explain", image=name)
        return explained.get("stored") and explained.get("pull", {}).get("state") == "whole"

    wait_until(is_complete, what=f"the pull of {name} to be complete", logs=[node.log])


@contextmanager
def edited(path, edit):
    original = path.read_text()
    path.write_text(edit(original))
    try:
        yield
    finally:
        path.write_text(original)


def test_a_hosts_file_that_containerd_rejects_after_a_good_pull(cluster):
    a = cluster.nodes[0]
    assert pull(a, push(cluster)).image_id
    assert problems(a, "hosts-read") == ""
    typo = '[host."http://127.0.0.1:1"]\n  capabilities = ["pull", "reslove"]\n'

    with edited(a.hosts / HOST / "hosts.toml", lambda text: text + typo):
        status, output = doctor(a)

    assert (status, "unknown capability 'reslove'" in output) == (1, True)
    assert problems(a, "hosts-read") == ""


def test_a_bypass_without_a_known_cause_is_seen_in_the_pull(cluster):
    a = cluster.nodes[0]
    assert pull(a, push(cluster)).image_id

    def is_reported():
        # Pulls in the first seconds after the node's start do not count.
        name = push(cluster)
        assert pull(a, name).image_id
        wait_stored(a, name)
        return "without any request" in problems(a, "hosts-read")

    with edited(a.hosts / HOST / "hosts.toml", lambda text: text.replace("127.0.0.1", "127.0.0.2")):
        wait_until(is_reported, what="the bypass", logs=[a.log])
        assert doctor(a)[0] == 1

    assert pull(a, push(cluster)).image_id
    assert problems(a, "hosts-read") == ""


def test_an_import_of_a_pulled_image_is_not_a_bypass(cluster):
    a, b, _ = cluster.nodes
    name, archive = push(cluster), str(cluster.directory / "image.tar")
    assert pull(a, name).image_id
    a.containerd.ctr("images", "export", *cluster.build.locally, archive, name)

    b.containerd.ctr("images", "import", *cluster.build.locally, archive)

    wait_stored(b, name)
    assert problems(b, "hosts-read") == ""


def test_the_mirror_port_is_dropped_by_the_local_firewall(cluster):
    a = cluster.nodes[0]
    a.namespace.close_port(MIRROR_PORT, "tcp")
    status, output = doctor(a)
    a.namespace.heal()

    assert (status, f"allow TCP {MIRROR_PORT}" in output) == (1, True)
    assert problems(a, "hosts-read") == ""


def test_a_pull_that_skips_an_unpacked_layer_is_complete(cluster):
    a = cluster.nodes[0]
    plain = images.layer(random.Random(7))
    packed = images.Blob.of(images.LAYER_GZIP, gzip.compress(plain[0].head)), plain[1]
    assert pull(a, push(cluster, images.image_of([plain], "plain", "amd64"))).image_id
    name = push(cluster, images.image_of([packed, images.layer(random.Random(8))], "packed", "amd64"))

    assert pull(a, name).image_id

    assert packed[0].digest not in a.containerd.digests()
    wait_pulled(a, name)
    assert f"ok    {name} is here, pulled in" in doctor(a, name)[1]


def test_the_summary_names_who_resolves_and_who_sends(cluster):
    a, b, _ = cluster.nodes
    name = push(cluster, images.image(next(SEEDS), [0]))
    assert pull(a, name).image_id
    summary = "a pull gets 2 blobs from a, 1 blob from the registry; the registry resolves the image name"

    wait_until(lambda: b.admin("/explain", image=name)["summary"] == summary, what=summary)

    assert b.cli("explain", name).splitlines()[0].endswith(summary)
    assert f"ok    {name}: {summary}" in doctor(b, name)[1]


def throttling_registry(lab, image, refused, before_refusal=lambda: None):
    manifest = b"".join(image.root.chunks())

    class Handler(BaseHTTPRequestHandler):
        def do_HEAD(self):
            self.send_response(200)
            self.send_header("Content-Type", image.root.media_type)
            self.send_header("Content-Length", str(len(manifest)))
            self.send_header("Docker-Content-Digest", image.root.digest)
            self.end_headers()

        def do_GET(self):
            if refused in self.path:
                before_refusal()
                self.send_error(429)
            else:
                self.do_HEAD()
                self.wfile.write(manifest)

        def log_message(self, *_):
            pass

    return in_place_of_registry(lab, Handler)


@contextmanager
def in_place_of_registry(lab, handler):
    lab.registry.stop()
    with lab.registry.namespace.entered():
        server = ThreadingHTTPServer(("", REGISTRY_PORT), handler)
    with server:
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        try:
            yield
        finally:
            server.shutdown()
            server.server_close()
            lab.registry.start()


def test_a_ban_is_not_blamed_on_the_pull_secret(cluster):
    class Ban(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_error(403)

        def do_HEAD(self):
            self.send_error(403)

    name, (holder, node, _) = push(cluster), cluster.nodes
    assert pull(holder, name).error == ""
    node.wait_holders(name, holder.name)

    with in_place_of_registry(cluster, Ban):
        assert "403" in pull(node, name).error
        _, output = doctor(node, name)

    assert "403 Forbidden with a web page" in output
    assert f"outage start {name.rpartition(':')[0]} " in output
    assert "imagePullSecrets" not in output
    assert pull(node, name).error == ""


@pytest.mark.parametrize(
    ("form", "refused"),
    [
        ("{tag}@{digest}", "/"),
        pytest.param("{tag}", "/", marks=pytest.mark.matrix),
        pytest.param("{tag}", "/blobs/", marks=pytest.mark.matrix),
    ],
)
def test_a_registry_that_allows_head_and_throttles_get(cluster, form, refused):
    seed = next(SEEDS)
    image = images.image(seed)
    name = form.format(tag=f"{HOST}/throttled/{seed}:v1", digest=image.root.digest)
    _, bystander, puller = cluster.nodes

    with throttling_registry(cluster, image, refused):
        assert not pull(puller, name).image_id
        for node in (puller, bystander):
            assert "rate limited" in doctor(node, name)[1]
    if "@" not in form:
        wait_for(puller, "image", name)


def test_throttling_is_reported_while_a_peer_has_the_fetch_lease(cluster):
    image = images.image(next(SEEDS))
    name = f"{HOST}/throttled/leased@{image.root.digest}"
    _, bystander, puller = cluster.nodes
    requested, diagnosed = threading.Event(), threading.Event()

    def delay_first_request():
        if not requested.is_set():
            requested.set()
            diagnosed.wait(WAIT_TIMEOUT)

    with throttling_registry(cluster, image, "/", delay_first_request), ThreadPoolExecutor() as pool:
        pool.submit(pull, puller, name)
        assert requested.wait(WAIT_TIMEOUT)
        _, output = doctor(bystander, name)
        diagnosed.set()

    assert "rate limited" in output


@pytest.mark.matrix
def test_a_slow_registry_is_blamed_only_by_the_node_that_downloaded_from_it(cluster):
    name = push(cluster, images.image(next(SEEDS), [12 * images.MIB]))
    cluster.registry.namespace.limit_bandwidth(8)
    with ThreadPoolExecutor() as pool:
        assert all(pool.map(lambda node: pull(node, name).image_id, cluster.nodes))
    cluster.registry.namespace.lift_bandwidth_limit()
    for node in cluster.nodes:
        wait_pulled(node, name)

    outputs = [doctor(node, name)[1] for node in cluster.nodes]

    verdicts = {("the registry is slow" in one, "a layer came slowly through" in one) for one in outputs}
    assert verdicts == {(True, False), (False, True)}


@pytest.mark.matrix
def test_a_slow_peer_is_still_blamed(cluster):
    a, b, _ = cluster.nodes
    name = push(cluster, images.image(next(SEEDS), [12 * images.MIB]))
    assert pull(a, name).image_id
    b.wait_holders(name, "a")
    cluster.registry.stop()
    a.namespace.limit_bandwidth(8)
    assert pull(b, name).image_id
    a.namespace.lift_bandwidth_limit()
    cluster.registry.start()
    wait_pulled(b, name)

    assert f"a is slow: {name}" in doctor(b, name)[1]


@pytest.mark.matrix
def test_a_slow_peer_is_blamed_although_the_registry_sent_more(cluster):
    a, b, _ = cluster.nodes
    pair = images.derived_images(next(SEEDS), shared_layers=[6 * images.MIB], own_layers=[8 * images.MIB])
    base, name = (push(cluster, image) for image in pair)
    assert pull(a, base).image_id
    b.wait_holders(pair[0].blobs[-1].digest, "a")
    a.namespace.limit_bandwidth(4)
    assert pull(b, name).image_id
    a.namespace.lift_bandwidth_limit()
    wait_pulled(b, name)

    output = doctor(b, name)[1]

    assert "check the network path to a" in output
    assert "the registry is slow" not in output


@pytest.mark.matrix
def test_a_stalled_transfer_triggers_a_probe_of_the_path(cluster):
    a, b, _ = cluster.nodes
    name = push(cluster, images.image(next(SEEDS), [images.MIB]))
    assert pull(a, name).image_id
    b.wait_holders(name, "a")
    b.namespace.close_port_from(PEER_PORT, "tcp", above=1400)

    assert pull(b, name).image_id

    wait_until(lambda: "large ones are lost" in str(b.admin("/members")), what="the probe", logs=[b.log])
    b.namespace.heal()
    assert problems(b, "peer-tcp") == ""


def test_a_deleted_key_file(cluster):
    moved = cluster.key.rename(cluster.key.with_suffix(".gone"))
    status, output = doctor(cluster.nodes[0])
    moved.rename(cluster.key)

    assert (status, "restore the key file from another node" in output) == (1, True)
    assert "keyring new" not in output


def test_inbound_tcp_to_the_peer_port_is_dropped(cluster):
    a = cluster.nodes[0]
    a.namespace.close_port(PEER_PORT, "tcp")
    status, output = doctor(a)
    a.namespace.heal()

    assert (status, f"allow TCP port {PEER_PORT} from the other nodes to this node" in output) == (1, True)
    assert problems(a, "peer-tcp") == ""


def test_only_tls_to_the_peer_port_is_dropped(cluster):
    a, b, _ = cluster.nodes
    a.namespace.block_tls(PEER_PORT)
    status, output = doctor(a)
    wait_for(b, "peer-tcp", f"allow TLS on TCP port {PEER_PORT} from this node to a")
    a.namespace.heal()

    assert status == 1
    assert f"allow TLS on TCP port {PEER_PORT} from the other nodes to this node" in output
    assert problems(a, "peer-tcp") == problems(b, "peer-tcp") == ""


@pytest.mark.matrix
def test_an_advertised_address_that_no_machine_has(cluster):
    a, b, _ = cluster.nodes
    a.stop()
    a.start(f"--advertise-address={a.address.rpartition('.')[0]}.250")
    a.wait_ready()

    wait_for(a, "peer-tcp", f"set --advertise-address {a.address} on this node")
    assert doctor(a)[0] == 1
    wait_for(b, "peer-tcp", f"set --advertise-address {a.address} on a")
    assert f"set --advertise-address {a.address} on a" in doctor(b)[1]
    a.restart()
