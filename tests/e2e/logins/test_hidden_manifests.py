"""containerd downloads the manifests of a warm or prefetched image, which until then only the mirror has."""

import pytest

from e2e.logins.private_images import POLICY, WRONG, downloads, hold, image_id, wait_grants
from lab import images, kubelet
from lab.built import previous_mirror
from lab.containerd import BOTH
from lab.kubelet import pull
from lab.process import wait_until
from lab.tokens import LOGIN
from lab.warming import ROOMY, placeholder_id, snapshots, wait_idle, wait_warm

CONTAINERD_VERSIONS = BOTH

WARM = ("--warm=team/app", ROOMY)
LISTINGS = "spegel_gossip_containerd_reconciles_total"


def serves(node, image):
    return node.mirror(f"/v2/team/app/manifests/{image.root.digest}?ns=registry.lab")[0] == 200


def test_the_last_holder_serves_its_warm_image_after_a_restart_in_an_outage(lab, tokens):
    a, b, c = lab.nodes
    lab.start_nodes(POLICY, *WARM, nodes=[a, b])
    name, image = hold(lab, a, seed=10_800, make=images.index)
    wait_warm(b, image)
    wait_grants(b, 2)
    a.stop()
    b.kill()
    lab.registry.stop()
    b.containerd.collect_garbage()
    assert b.containerd.digests().isdisjoint(one.digest for one in image.manifests)

    b.start(POLICY, *WARM, seeds=[c.address])
    c.start(POLICY, seeds=[b.address])
    c.wait_members("b", "c")
    c.wait_holders(name, "b")
    wait_until(
        lambda: (
            [(row["warm"], row["risk"]) for row in c.cli_json("images")["images"]] == [(1, "single copy")]
        ),
        what="`images` to show the warm image",
    )

    assert [pull(c, name, login).image_id for login in (WRONG, LOGIN)] == [None, image_id(image)]
    c.stop()
    outcomes = [pull(b, name, login).image_id for login in (WRONG, LOGIN, WRONG)]
    assert outcomes == [None, image_id(image), None]


def test_a_warm_pull_downloads_the_manifests_from_its_registry(lab, tokens):
    a, b, _ = lab.nodes
    name = lab.registry.push(image := images.index(10_801), "team/app", "v1")
    assert pull(a, name, LOGIN).image_id
    lab.start_nodes(*WARM, nodes=[a, b])
    wait_warm(b, image)
    lab.registry.forget()

    assert pull(b, name, LOGIN).image_id == image_id(image)

    assert set(downloads(lab)) == {image.root.digest, image.manifests[0].digest}
    assert "fast" in b.cli("doctor", name)


@pytest.mark.parametrize("is_mounted", [True, pytest.param(False, marks=pytest.mark.matrix)])
def test_a_second_secret_earns_its_grant_on_a_node_that_has_prefetched(lab, tokens, prefetch, is_mounted):
    a, b, c = lab.nodes
    for node in () if is_mounted else (a, b):
        # Beside an empty containerd, an empty directory would pass for its store.
        assert pull(node, lab.registry.push(images.image(10_805), "team/pause", "v1"), LOGIN).image_id
        script = 'mount -t tmpfs none "$0" && exec "$@"'
        node.wrapper = ("unshare", "-m", "sh", "-c", script, str(node.containerd.root))
    try:
        lab.start_nodes(POLICY)
    finally:
        a.wrapper = b.wrapper = ()
    a.wait_settled()
    assert ("mount the directory" in a.cli("status")) != is_mounted
    name = lab.registry.push(image := images.image(10_802), "team/app", "v1")
    listings = a.metrics()[LISTINGS]
    assert (ended := prefetch(a, name)).returncode == 0, ended.stderr
    if not is_mounted:  # Only the next listing shows that containerd has collected the pull's manifest.
        wait_until(lambda: a.metrics()[LISTINGS] > listings, what="a listing", logs=[a.log])
    logins = {a: ("lab", "on-the-first-node"), b: ("lab", "on-a-copy")}

    for node, tokens.login in logins.items():
        outcomes = [pull(node, name, login).image_id for login in (WRONG, tokens.login)]
        assert outcomes == [None, image_id(image)]
    lab.registry.stop()

    outcomes = [pull(c, name, login).image_id for login in (WRONG, *logins.values())]
    assert outcomes == [None, image_id(image), image_id(image)]


@pytest.mark.matrix
def test_the_kubelet_removes_them_with_the_placeholder_while_the_mirror_is_dead(lab, tokens):
    a, b, _ = lab.nodes
    lab.start_nodes(*WARM, nodes=[a, b])
    _, image = hold(lab, a, seed=10_803, make=images.index)
    wait_warm(b, image)
    wait_idle(b)
    a.stop()
    b.kill()

    kubelet.remove(b, placeholder_id(b))
    b.containerd.collect_garbage()

    assert (b.containerd.digests(), snapshots(b)) == (set(), [])
    b.start(*WARM, seeds=[])
    b.wait_ready()
    assert not serves(b, image)


@pytest.mark.matrix
@pytest.mark.parametrize("is_rollback", [False, True], ids=["upgrade", "rollback"])
def test_a_warm_image_of_the_other_release_still_saves_its_pull_the_work(lab, tokens, is_rollback):
    a, b, _ = lab.nodes
    releases = [previous_mirror(), {}]
    before, after = reversed(releases) if is_rollback else releases
    a.start(seeds=[b.address], environment=before)
    b.start(*WARM, seeds=[a.address], environment=before)
    b.wait_members("a", "b")
    name, image = hold(lab, a, seed=10_804, make=images.index)
    wait_warm(b, image)
    wait_idle(b)
    unpacked = snapshots(b)
    a.stop()
    b.stop()

    b.start(*WARM, environment=after)
    b.wait_ready()
    b.wait_holders(name, "b")
    assert serves(b, image)
    lab.registry.forget()

    assert pull(b, name, LOGIN).image_id == image_id(image)
    assert (snapshots(b), lab.registry.blob_bytes()) == (unpacked, 0)
    wait_until(lambda: all("spare" not in one for one in b.containerd.images()), what="the copy to go")
