"""containerd downloads manifests from the registry with the pod's login, and layers from a peer."""

import threading
from contextlib import ExitStack, closing

import pytest

from e2e.logins.private_images import POLICY, WRONG, downloads, image_id, wait_grants
from lab import images
from lab.containerd import BOTH
from lab.front import WEB_PAGE, Front, delay
from lab.kubelet import back_off, outcome_of, pull, pulling
from lab.tokens import LOGIN, TokenService
from lab.warming import boot

CONTAINERD_VERSIONS = BOTH


@pytest.fixture
def held(lab):
    """A private image that node a pulled before the mirrors started."""
    boot(lab)
    with closing(TokenService(lab.registry.namespace, lab.directory)) as tokens:
        lab.registry.start(tokens=tokens)
        name = lab.registry.push(image := images.index(10_500), "team/app", "v1")
        assert pull(lab.nodes[0], name, LOGIN).image_id
        yield name, image


def start(lab, name, *flags):
    lab.start_nodes(*flags)
    for node in lab.nodes[1:]:
        node.wait_holders(name, "a")
    lab.registry.forget()


def test_the_registry_sends_each_node_the_manifests_and_none_of_the_layers(lab, held):
    name, image = held
    start(lab, name)

    for node in lab.nodes[1:]:
        lab.registry.forget()
        assert pull(node, name, LOGIN).image_id == image_id(image)

        assert {image.root.digest, image.manifests[0].digest} <= set(downloads(lab))
        assert lab.registry.blob_bytes() == 0


def test_a_download_earns_a_grant_with_which_doctors_remedy_for_a_lost_image_works(lab, held):
    (name, image), (a, b, c) = held, lab.nodes
    start(lab, name, POLICY)
    assert pull(b, name, LOGIN).image_id
    assert image.root.digest in downloads(lab)
    wait_grants(a, 2)

    lab.registry.delete_tag("team/app", "v1")
    assert pull(c, name, LOGIN).error.endswith(f"{name}: not found")
    remedies = " ".join(one["remedy"] for one in c.cli_json("doctor", name)["findings"])
    assert "the registry has lost the image, which is still on a and b" in remedies
    c.cli(*remedies.partition("run `spegel-gossip ")[2].partition("`")[0].split())

    assert [pull(c, name, login).image_id for login in (WRONG, LOGIN)] == [None, image_id(image)]


@pytest.mark.parametrize(
    ("response", "failures"),
    [
        pytest.param(429, 0, marks=pytest.mark.redirected),
        *(pytest.param(*one, marks=pytest.mark.matrix) for one in [(503, 1), (WEB_PAGE, 1)]),
    ],
)
def test_peers_send_a_manifest_that_the_registry_fails_to_send(lab, held, response, failures):
    (name, image), b, refused = held, lab.nodes[1], []
    # Until it has stored a blob, containerd's garbage collection fails, and never discards a web page.
    assert pull(b, lab.registry.push(images.image(10_501), "team/pause", "v1"), LOGIN).image_id
    start(lab, name)

    def refuse_downloads(request):
        if not (request.is_manifest and request.method == "GET" and request.headers["Authorization"]):
            return None
        refused.append(request)
        return response

    with closing(Front(lab.registry)) as front, front.intercepting(refuse_downloads):
        for _ in range(failures):
            assert pull(b, name, LOGIN).error
            back_off()
        assert pull(b, name, LOGIN).image_id == image_id(image)

    assert {one.path.rpartition("/")[2] for one in refused} == {image.root.digest, image.manifests[0].digest}


@pytest.mark.matrix
@pytest.mark.redirected
def test_a_herd_shares_the_manifests_that_the_registry_sends_to_one_client_at_a_time(lab):
    boot(lab)
    name = lab.registry.push(image := images.index(10_502), "team/app", "v1")
    lab.start_nodes()
    turn = threading.Lock()

    def one_at_a_time(request):
        if not (request.is_manifest and request.method == "GET"):
            return None
        if not turn.acquire(blocking=False):
            return 429
        delay(0.5)(request)
        turn.release()
        return None

    with closing(Front(lab.registry)) as front, front.intercepting(one_at_a_time), ExitStack() as stack:
        pulls = [stack.enter_context(pulling(node, name)) for node in lab.nodes]
        assert [outcome_of(one).image_id for one in pulls] == [image_id(image)] * len(pulls)
