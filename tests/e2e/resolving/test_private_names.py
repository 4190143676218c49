"""With default values, a pod gets only the names that the registry would give it."""

import time

import pytest

from e2e.resolving.scenes import ATTEMPTS, REFUSED, result
from lab.containerd import BOTH
from lab.kubelet import back_off, pull
from lab.registry import HOST
from lab.tokens import LOGIN

CONTAINERD_VERSIONS = BOTH
HAS_DEFAULT_POLICY = True

WRONG = ("lab", "wrong")


def stop(bench):
    bench.registry.stop()


def lose_route(bench):
    bench.reject_registry_on(bench.puller)


def declare(bench):
    bench.registry.stop()
    bench.puller.cli("outage", "start", HOST, "--for=10m")


@pytest.mark.parametrize("outage", [stop, lose_route, pytest.param(declare, marks=pytest.mark.matrix)])
def test_in_an_outage_no_secret_gets_a_private_image_and_any_gets_a_public_one(bench, outage):
    bench.start(bench.registry.url)
    private = bench.hold("v1")
    bench.wait_surveyed()
    names = [bench.name("v1"), bench.name(private.root.digest)]
    bench.make_public()
    public = bench.hold("v1")
    bench.wait_covered("v1")
    revoked, bench.tokens.login = LOGIN, ("lab", "rotated")
    outage(bench)

    for _ in range(2):
        for name in names:
            assert [pull(bench.puller, name, login) for login in (None, WRONG, revoked)] == [REFUSED] * 3
        back_off()

    assert pull(bench.puller, bench.name("v1"), WRONG) == result(public)
    decision = bench.puller.admin("/explain", image=names[0])["tag"]["decision"]
    assert "the policy `public`" in decision["why"]
    assert r"'^registry\.lab/=login'" in decision["remedy"]
    assert names[0] in bench.holder.cli("images", "--uncovered")


@pytest.mark.matrix
def test_the_rule_that_explain_suggests_restores_the_cover_in_a_running_outage(bench):
    bench.start(bench.registry.url)
    image = bench.hold("v1")
    bench.wait_surveyed()
    bench.registry.stop()
    assert pull(bench.puller, bench.name("v1"), LOGIN) == REFUSED
    rule = r"^registry\.lab/=fallback"
    advice = " ".join(bench.puller.cli("explain", bench.name("v1")).split())
    assert f"'{rule}'" in advice.replace("=login'", "=fallback'")
    assert "`=fallback` in place of `=login`" in advice

    for node in (bench.holder, bench.puller):
        node.stop()
    bench.lab.start_nodes(f"--resolve-policy={rule}", nodes=[bench.holder, bench.puller])

    bench.assert_covered(image)


def test_a_repository_that_has_become_private_loses_its_cover(bench):
    bench.start(bench.registry.url)
    bench.make_public()
    bench.hold("v1")
    bench.wait_covered("v1")
    bench.tokens.public_prefix = "nothing/"
    bench.hold("v2")
    bench.wait_covered("v1", is_covered=False)

    bench.registry.stop()

    assert pull(bench.puller, bench.name("v1")) == REFUSED


@pytest.mark.matrix
@pytest.mark.timeout(600)
def test_one_silent_tag_is_no_outage(bench):
    front = bench.front()
    bench.make_public()
    bench.start(front.url)
    bench.hold("latest")
    bench.wait_covered("latest")
    new = bench.push("latest")
    synced_at = time.monotonic() + 110

    def sync(request):
        if request.path.endswith("/manifests/latest"):
            time.sleep(max(0, synced_at - time.monotonic()))  # noqa: TID251 - the delay is the case

    front.rule = sync
    outcomes = []
    while result(new) not in outcomes and len(outcomes) <= ATTEMPTS:
        outcomes.append(pull(bench.puller, bench.name("latest")))
        back_off()

    assert [one for one in outcomes if one != REFUSED] == [result(new)]
