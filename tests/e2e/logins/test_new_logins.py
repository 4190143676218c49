"""Under `login`, a secret earns its grant even if every node already has the image."""

import json

import pytest

from e2e.logins.private_images import POLICY, WRONG, image_id, wait_grants
from kubectl_spegel_gossip.pull_secrets import encode_logins
from lab import images
from lab.containerd import BOTH
from lab.kubelet import pull
from lab.node import PROGRAM
from lab.process import run, wait_until
from lab.tokens import LOGIN

CONTAINERD_VERSIONS = BOTH

ROTATED = ("lab", "rotated-password")


def cover_of(node):
    return next(one for one in node.admin("/findings")["findings"] if one["check"] == "cover")


@pytest.mark.parametrize("command", ["Always", pytest.param("prefetch", marks=pytest.mark.matrix)])
def test_a_rotated_secret_earns_a_grant_for_an_image_from_before_the_install(lab, tokens, prefetch, command):
    a, b, c = lab.nodes
    name = lab.registry.push(image := images.index(9900 + len(command)), f"team/{command.lower()}", "v1")
    assert [pull(node, name, LOGIN).image_id for node in (a, b)] == [image_id(image)] * 2
    lab.start_nodes(POLICY, nodes=[a, b])
    wait_until(lambda: name in cover_of(a)["summary"], what="doctor's warning", logs=[a.log])
    assert cover_of(a)["level"] == "warn"
    assert "spegel-gossip cover" in cover_of(a)["remedy"]
    tokens.login = ROTATED

    assert pull(a, name, WRONG).image_id is None
    if command == "Always":
        assert pull(a, name, ROTATED).image_id == image_id(image)
    else:
        done = prefetch(a, name, logins={"registry.lab": ROTATED})
        assert done.returncode == 0, done.stdout + done.stderr
    wait_grants(a, 1)
    wait_until(lambda: name not in cover_of(b)["summary"], what="the warning to end", logs=[b.log])

    lab.registry.stop()
    c.start(POLICY, seeds=[a.address])
    c.wait_members("a", "b", "c")
    c.wait_holders(name, "a", "b")
    outcomes = [pull(c, name, login).image_id for login in (None, WRONG, LOGIN, ROTATED)]
    assert outcomes == [None, None, None, image_id(image)]


def earn(node, image, *logins, tries=9):
    """Return the outcome of the request that the plugin's `cover` sends."""
    flags = f"--grant-tries={tries}", f"--state-dir={node.directory}/state"
    argv = node.namespace.argv(str(PROGRAM), "prefetch", image, *flags)
    return json.loads(run(*argv, input_text=encode_logins(logins).decode()))["outcome"]


def test_cover_earns_a_grant_for_the_stored_image_of_a_moved_tag_and_stores_nothing(lab, tokens):
    a, b, _ = lab.nodes
    name = lab.registry.push(image := images.index(9920), "team/covered", "v1")
    by_digest = f"{name.removesuffix(':v1')}@{image.root.digest}"
    assert pull(a, name, LOGIN).image_id == image_id(image)
    lab.start_nodes(POLICY, nodes=[a, b])
    b.wait_holders(name, "a")
    lab.registry.push(images.index(9921), "team/covered", "v1")
    lab.registry.forget()

    assert earn(a, by_digest, LOGIN, tries=0) == "untried"
    assert earn(b, by_digest, LOGIN) == "not-stored"
    assert earn(a, by_digest) == "no-secret"
    assert earn(a, by_digest, WRONG) == "unauthorised"
    assert earn(a, by_digest, WRONG, LOGIN) == "earned"
    assert lab.registry.blob_bytes() == 0

    lab.registry.stop()
    assert [earn(a, by_digest, login) for login in (LOGIN, ROTATED)] == ["known", "registry_down"]
    assert [pull(b, name, login).image_id for login in (WRONG, ROTATED, LOGIN)] == [
        None,
        None,
        image_id(image),
    ]
