"""A Harbor that resolves a held image's name, and then refuses or fails to send its manifest."""

from contextlib import closing

import pytest

from e2e.logins.private_images import POLICY, image_id
from lab import images
from lab.containerd import BOTH, has_destination_policy
from lab.front import Front
from lab.harbor import LOGIN, Harbor
from lab.kubelet import back_off, outcome_of, pull, pulling
from lab.warming import ROOMY, boot, wait_warm

CONTAINERD_VERSIONS = BOTH
NODES = 2

IMAGE = images.index(10_600)
NAME = "registry.lab/team/app:v1"


def matrix(*values, **options):
    return pytest.param(*values, marks=pytest.mark.matrix, **options)


@pytest.fixture
def front(lab):
    """A Harbor from which node a has pulled the image."""
    holder, puller = boot(lab)
    hosts = puller.hosts / "registry.lab" / "hosts.toml"
    usual = hosts.read_text()
    lab.registry.push(IMAGE, "team/app", "v1")
    with closing(Front(lab.registry)) as front, front.intercepting(Harbor()):
        assert pull(holder, NAME, LOGIN).image_id
        yield front
    hosts.write_text(usual)


def start(lab, *flags, can_redirect=True):
    """Start the mirrors, and return the node that lacks the image."""
    puller = lab.nodes[1]
    if not can_redirect:
        hosts = puller.hosts / "registry.lab" / "hosts.toml"
        hosts.write_text('header = { X-Team = "blue" }\n' + hosts.read_text())
    lab.start_nodes(*flags)
    if ROOMY in flags:
        wait_warm(puller, IMAGE)
    else:
        puller.wait_holders(NAME, "a")
    lab.registry.forget()
    return puller


@pytest.mark.parametrize(
    ("refusal", "is_private", "flags", "can_redirect", "status"),
    [
        pytest.param("blocked", False, [], True, "412", id="public"),
        matrix("blocked", True, [], False, "502", id="no redirect"),
        matrix("forbidden", True, [POLICY], True, "403", id="policy login"),
        matrix("blocked", True, ["--resolve-policy=.=registry"], True, "412", id="policy registry"),
        matrix("blocked", True, ["--warm=team/app", ROOMY], True, "412", id="warm"),
    ],
)
@pytest.mark.differs_by_version
def test_a_blocked_image_stays_blocked_until_the_block_ends(
    lab, front, refusal, is_private, flags, can_redirect, status
):
    front.rule = Harbor(refusal, only=IMAGE.manifests[0].digest, is_private=is_private)
    node = start(lab, *flags, can_redirect=can_redirect)

    with pulling(node, NAME, LOGIN) as one_pod, pulling(node, NAME, LOGIN) as another_pod:
        outcomes = [outcome_of(one_pod), outcome_of(another_pod)]
    back_off()
    outcomes += [pull(node, NAME, (f"robot${number}", "secret")) for number in range(3)]

    shown = "502" if has_destination_policy(lab.build.version) else status
    assert [one for one in outcomes if f": {shown} " not in one.error] == []

    front.rule = Harbor(is_private=is_private)
    assert pull(node, NAME, LOGIN).image_id == image_id(IMAGE)
    assert lab.registry.blob_bytes() == 0


def failing_downloads(status, *, is_private):
    harbor = Harbor(is_private=is_private)

    def rule(request):
        is_download = request.is_manifest and request.method == "GET"
        return harbor(request) or (status if is_download else None)

    return rule


@pytest.mark.matrix
@pytest.mark.redirected
def test_a_rate_limit_that_probes_cannot_see_fails_no_pull_under_the_policy_login(lab, front):
    front.rule = failing_downloads(429, is_private=True)

    assert pull(start(lab, POLICY), NAME, LOGIN).image_id == image_id(IMAGE)


@pytest.mark.matrix
def test_a_rate_limit_without_a_redirect_is_covered_on_the_retry(lab, front):
    front.rule = failing_downloads(429, is_private=False)
    node = start(lab, can_redirect=False)

    assert pull(node, NAME).error
    back_off()
    assert pull(node, NAME).image_id == image_id(IMAGE)


@pytest.mark.matrix
@pytest.mark.redirected
def test_an_error_behind_the_login_is_covered_if_containerd_can_test_it(lab, front):
    front.rule = failing_downloads(503, is_private=True)
    node = start(lab, POLICY)
    release = tuple(map(int, lab.build.version.split(".")[:2]))

    assert pull(node, NAME, LOGIN).error
    back_off()
    assert pull(node, NAME, LOGIN).image_id == (image_id(IMAGE) if release >= (2, 3) else None)


@pytest.mark.matrix
@pytest.mark.parametrize("status", [502, 503])
def test_a_harbor_without_its_storage_is_covered_on_the_first_retry(lab, front, status):
    harbor = Harbor()
    front.rule = lambda request: harbor(request) or (status if "/manifests/sha256:" in request.path else None)
    node = start(lab)

    assert pull(node, NAME, LOGIN).error
    back_off()
    assert pull(node, NAME, LOGIN).image_id == image_id(IMAGE)


def test_a_block_holds_if_a_redirect_loses_the_login(lab, front):
    """containerd 1.x always sends the login, and its names are not redirected."""
    harbor = Harbor("blocked", only=IMAGE.manifests[0].digest, is_private=True)

    def ignore_redirected_logins(request):
        is_from_2x = request.headers["User-Agent"].startswith("containerd/v2")
        if is_from_2x and request.headers["Referer"]:
            del request.headers["Authorization"]
        return harbor(request)

    front.rule = ignore_redirected_logins
    node = start(lab)

    assert pull(node, NAME, LOGIN).error
    harbor.refusal = ""
    assert pull(node, NAME, LOGIN).image_id == image_id(IMAGE)
    assert lab.registry.blob_bytes() == 0
