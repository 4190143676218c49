"""With default values, the registry's latest word about a public image ends its cover."""

import pytest

from e2e.resolving.scenes import REFUSED, result
from lab.containerd import BOTH
from lab.kubelet import back_off, pull

CONTAINERD_VERSIONS = BOTH
HAS_DEFAULT_POLICY = True


def hold_public(bench, *tags):
    bench.make_public()
    held = [bench.hold(tag) for tag in tags]
    for tag in tags:
        bench.wait_covered(tag)
    return held


@pytest.mark.parametrize("target", ["REJECT", pytest.param("DROP", marks=pytest.mark.matrix)])
def test_a_node_without_a_route_gets_only_what_the_registry_still_serves(bench, target):
    bench.start(bench.registry.url)
    current, _, _, closed = hold_public(bench, "current", "moved", "deleted", "closed")
    bench.push("moved")
    bench.registry.delete_tag(bench.repository, "deleted")
    bench.reject_registry_on(bench.puller, target)

    assert pull(bench.puller, bench.name("current")) == result(current)
    if target == "DROP":  # Each refusal takes containerd's timeout.
        assert pull(bench.puller, bench.name("moved")) == REFUSED
        return
    assert [pull(bench.puller, bench.name(tag)) for tag in ("moved", "deleted")] == [REFUSED] * 2
    assert "another node" in bench.puller.cli("explain", bench.name("deleted"))
    bench.tokens.public_prefix = "nothing/"
    assert [pull(bench.puller, bench.name(one)) for one in (closed.root.digest, "closed")] == [REFUSED] * 2

    bench.registry.stop()
    assert [pull(bench.puller, bench.name(tag)) for tag in ("moved", "closed")] == [REFUSED] * 2


@pytest.mark.matrix
def test_a_stale_cache_that_only_the_witness_uses_ends_no_cover(bench):
    cache = bench.front()
    cache.rule = lambda _request: (200, {"Docker-Content-Digest": f"sha256:{0:064}"})
    bench.start(bench.registry.url)
    (image,) = hold_public(bench, "v1")
    hosts = bench.holder.hosts / bench.host / "hosts.toml"
    hosts.write_text(f'{hosts.read_text()}\n[host."{cache.url}"]\n')

    bench.registry.stop()

    assert pull(bench.puller, bench.name("v1")) == result(image)
    assert cache.requests == []


def test_a_pod_that_waits_on_a_blocked_image_does_not_get_it_in_an_outage(bench):
    front = bench.front()
    bench.start(front.url)
    blocked, other = hold_public(bench, "blocked", "other")
    front.rule = lambda one: 412 if one.method == "GET" and blocked.root.digest in one.path else None
    assert bench.compare("blocked", None) == REFUSED
    back_off()
    assert bench.compare("blocked", None) == REFUSED

    front.close()

    assert pull(bench.puller, bench.name("other")) == result(other)
    assert bench.compare("blocked", None) == REFUSED
    assert "has blocked" in bench.puller.cli("explain", bench.name("blocked"))
    bench.puller.cli("outage", "start", bench.host, "--for=10m")
    assert bench.compare(blocked.root.digest, None) == REFUSED
