"""The policy `login`: in an outage, an image pulls only with a secret that has had it from the registry."""

import base64
import http.client
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import closing

import pytest

from e2e.logins.private_images import POLICY, WRONG, hold, image_id, wait_grants
from lab import images
from lab.containerd import BOTH
from lab.kubelet import back_off, pull
from lab.node import MIRROR_PORT
from lab.process import wait_until
from lab.registry import HOST
from lab.tokens import LOGIN
from lab.warming import ROOMY, wait_idle, wait_warm

CONTAINERD_VERSIONS = BOTH


def test_only_a_secret_that_has_had_an_image_gets_it_in_an_outage(lab, tokens):
    a, b, c = lab.nodes
    before = lab.registry.push(images.image(9800), "team/before", "v1")
    assert pull(a, before, LOGIN).image_id
    lab.start_nodes(POLICY, nodes=[a, b])
    name = lab.registry.push(image := images.image(9801), "team/app", "v1")
    with ThreadPoolExecutor() as pods:
        outcomes = [*pods.map(lambda login: pull(a, name, login).image_id, (WRONG, LOGIN, None))]
    assert outcomes == [None, image_id(image), None]
    public, open_image = hold(lab, a, seed=9802, repository="public/app", login=None)
    b.wait_covered(public)

    def risks():
        found = {row["name"]: row["risk"] for row in b.cli_json("images")["images"]}
        return found[before], found[name]

    # An image's cover is unknown until its survey, and surveys take the newest image first.
    wait_until(lambda: risks() == ("no known login", "single copy"), what="the older image's survey")
    assert "no outage cover: while the registry is up, run `kubectl spegel-gossip cover -A`" in b.cli(
        "explain", before
    )
    lab.registry.stop()

    c.start(POLICY, seeds=[a.address])
    c.wait_members("a", "b", "c")
    c.wait_holders(name, "a")
    by_digest = name.replace(":v1", f"@{image.root.digest}")
    for node in (a, c):
        for reference, login in ((name, None), (by_digest, None), (before, LOGIN), (name, WRONG)):
            assert "connection refused" in pull(node, reference, login).error
    assert "no node has pulled this image with this pull secret" in c.cli("explain", name)
    assert "no outage cover for this pull" in c.cli("doctor", name)
    for node, reference in ((b, by_digest), (c, name), (a, name)):
        assert pull(node, reference, LOGIN).image_id == image_id(image)
    assert [pull(b, public, login).image_id for login in (WRONG, None)] == [image_id(open_image)] * 2
    assert pull(c, name, WRONG).image_id is None

    for node in lab.nodes:
        written = node.log.read_bytes() + node.saved_state()
        texts = [written.decode(errors="replace"), str(node.metrics())]
        secrets = WRONG[1], base64.b64encode(":".join(WRONG).encode()).decode(), "spegel-gossip.none"
        assert not [secret for secret in secrets for text in texts if secret in text]


def test_grants_outlast_the_first_puller_a_restart_and_the_cluster_key(lab, tokens):
    a, b, c = lab.nodes
    flags = (POLICY, "--min-copies=2", "--spare-delay=1s", ROOMY)
    lab.start_nodes(*flags, nodes=[a, b])
    name, image = hold(lab, a, seed=9810, make=images.index)
    wait_until(lambda: b.containerd.images(), what="the spare", logs=[a.log, b.log])
    wait_grants(b, 2)
    a.stop()
    b.stop()
    lab.registry.stop()
    lab.write_key(lab.key)

    lab.start_nodes(*flags, nodes=[b, c])
    c.wait_settled()

    for reference in (name.replace(":v1", f"@{image.manifests[0].digest}"), name):
        outcomes = [pull(c, reference, login).image_id for login in (None, WRONG, LOGIN)]
        assert outcomes == [None, None, image_id(image)]


@pytest.mark.matrix
def test_a_warm_image_pulls_with_the_first_pullers_secret(lab, tokens):
    a, b, _ = lab.nodes
    lab.start_nodes(POLICY, "--warm-updates", ROOMY, nodes=[a, b])
    hold(lab, b, seed=9820)
    wait_idle(b)
    name, image = hold(lab, a, seed=9821, tag="v2")
    wait_warm(b, image)
    wait_grants(b, 2)
    a.stop()
    lab.registry.stop()

    assert [pull(b, name, login).image_id for login in (None, LOGIN)] == [None, image_id(image)]


@pytest.mark.parametrize("make", [images.index, pytest.param(images.image, marks=pytest.mark.matrix)])
def test_a_second_secret_earns_its_grant_on_a_warm_node(lab, tokens, make):
    a, b, c = lab.nodes
    lab.start_nodes(POLICY, "--warm-updates", ROOMY)
    hold(lab, b, seed=9870)
    wait_idle(b)
    name, image = hold(lab, a, seed=9871, tag="v2", make=make)
    wait_warm(b, image)
    tokens.login = second = ("lab", "second-password")

    assert [pull(b, name, login).image_id for login in (WRONG, second)] == [None, image_id(image)]
    lab.registry.stop()

    for reference in (name.replace(":v2", f"@{image.manifests[0].digest}"), name):
        outcomes = [pull(c, reference, login).image_id for login in (None, WRONG, second)]
        assert outcomes == [None, None, image_id(image)]


@pytest.mark.matrix
def test_a_replaced_secret_gets_only_the_images_that_it_has_had_also_in_a_declared_outage(lab, tokens):
    a, b, _ = lab.nodes
    lab.start_nodes(POLICY, nodes=[a, b])
    old_name, old = hold(lab, a, seed=9830)
    tokens.login = new_login = ("lab", "new-password")
    new_name, new = hold(lab, a, seed=9831, tag="v2", login=new_login)
    b.cli("outage", "start", HOST, "--for=10m")

    assert pull(b, new_name, LOGIN).image_id is None
    assert pull(b, old_name, LOGIN).image_id == image_id(old)
    assert pull(b, new_name, new_login).image_id == image_id(new)


@pytest.mark.matrix
def test_a_pod_without_its_secret_affects_nobody_while_only_guests_fail(lab, tokens):
    a, b, _ = lab.nodes
    lab.start_nodes(POLICY, nodes=[a, b])
    name, _ = hold(lab, a, seed=9840)
    lab.registry.push(new := images.image(9841), "team/app", "v1")
    tokens.anonymous_failure = 503

    for _ in range(2):
        assert pull(b, name).image_id is None
        back_off()

    assert pull(b, name, LOGIN).image_id == image_id(new)


@pytest.mark.matrix
def test_a_rule_for_a_tag_sees_the_login_of_its_download(lab, tokens):
    a, b, _ = lab.nodes
    lab.start_nodes("--resolve-policy=:v1$=login", nodes=[a, b])
    name, image = hold(lab, a, seed=9850)
    b.wait_holders(name, "a")
    lab.registry.stop()

    assert [pull(b, name, login).image_id for login in (None, LOGIN)] == [None, image_id(image)]


@pytest.mark.matrix
def test_a_flood_of_logins_takes_neither_the_memory_nor_a_valid_secrets_cover(lab, tokens):
    a, b, _ = lab.nodes
    lab.start_nodes(POLICY, nodes=[a, b])
    name, image = hold(lab, a, seed=9860)
    lab.registry.stop()

    def flood(thread):
        with b.namespace.entered(), closing(http.client.HTTPConnection("127.0.0.1", MIRROR_PORT)) as client:
            for number in range(100):
                client.request("POST", f"/login?registry={HOST}", f"username=u{thread}&password={number}")
                assert b"access_token" in client.getresponse().read()

    with ThreadPoolExecutor(30) as pool:
        floods = [pool.submit(flood, thread) for thread in range(30)]
        next(as_completed(floods))
        assert pull(b, name, LOGIN).image_id == image_id(image)
        assert [one.result() for one in floods] == [None] * 30

    assert b.metrics()["process_resident_memory_bytes"] < 160 * images.MIB
