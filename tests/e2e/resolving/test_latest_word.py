"""With default values, the registry's latest word about a public image ends its cover."""

import json
import time
from ipaddress import ip_address
from pathlib import Path

import pytest

from e2e.resolving.scenes import REFUSED, result
from lab.containerd import BOTH
from lab.kubelet import back_off, pull
from spegel_gossip.interfaces.facts import NO_DIGEST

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


def start_with_an_old_address(bench, request, old, new):
    """Name the registry in /etc/hosts. Only the holder's mirror has the address that leads to `old`."""
    place = bench.registry.namespace
    old_address = str(ip_address(place.address) + 200)
    redirect = f"PREROUTING -d {old_address} -p tcp --dport {new.port} -j REDIRECT --to-ports {old.port}"
    place.run("ip", "address", "add", old_address, "dev", "lo")
    request.addfinalizer(lambda: place.run("ip", "address", "del", f"{old_address}/32", "dev", "lo"))
    place.run("iptables", "-t", "nat", "-I", *redirect.split())
    request.addfinalizer(lambda: place.run("iptables", "-t", "nat", "-D", *redirect.split()))
    bench.name_for_containerd_alone("moved.lab")
    with pytest.MonkeyPatch.context() as patch:
        for node, address in ((bench.holder, old_address), (bench.puller, place.address)):
            (hosts := bench.directory / address).write_text(f"127.0.0.1 localhost\n{address} moved.lab\n")
            patch.setitem(node.namespace.files, Path("/etc/hosts"), hosts)
        bench.start(f"http://moved.lab:{new.port}")


@pytest.mark.matrix
def test_a_witness_with_the_registrys_old_address_rolls_no_tag_back(bench, request):
    old, new = bench.front(), bench.front()
    start_with_an_old_address(bench, request, old, new)
    (first,) = hold_public(bench, "v1")
    headers = {"Docker-Content-Digest": first.root.digest, "Content-Type": first.root.media_type}
    old.rule = lambda one: (200, headers, first.root.head) if one.path.endswith("/v1") else None
    second = bench.push("v1")
    assert pull(bench.puller, bench.name("v1")) == result(second)
    bench.wait_known(bench.name("v1"), second)
    bench.wait_covered("v1")

    new.close()

    assert [bench.compare("v1", None) for _ in range(3)] == [REFUSED] * 3
    assert any(one.path.endswith("/v1") for one in old.requests)
    old.close()
    bench.puller.cli("outage", "start", bench.host, "--for=10m")
    assert bench.compare("v1", None) == REFUSED
    assert pull(bench.puller, bench.name(second.root.digest)) == result(second)


@pytest.mark.matrix
def test_a_tag_with_the_policy_never_gets_no_manifest_from_a_peer(bench):
    front = bench.front()
    bench.start(front.url, arguments=["--tag-policy=:dev$=never"])
    bench.make_public()
    image = bench.hold("dev")
    front.rule = lambda one: 503 if one.method == "GET" and image.root.digest in one.path else None

    assert bench.compare("dev", None) == REFUSED
    back_off()
    assert bench.compare("dev", None) == REFUSED


@pytest.mark.matrix
def test_a_public_image_that_an_earlier_release_took_for_private_gets_cover(bench):
    bench.route(bench.registry.url)
    bench.make_public()
    image = bench.push("v1")
    assert pull(bench.holder, bench.name("v1")) == result(image)
    subject = f"{bench.host}/{bench.repository} logins {image.root.digest}"
    refusal = ["private", subject, int(time.time() * 1000), str(NO_DIGEST)]
    (state := bench.holder.directory / "state").mkdir(mode=0o700)
    (state / "facts.json").write_text(json.dumps({"facts": [refusal]}))

    bench.lab.start_nodes(nodes=[bench.holder, bench.puller])
    bench.wait_covered("v1")

    bench.registry.stop()
    bench.assert_covered(image)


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
    # The holder may still survey the images of earlier tests, by digest. A witness would ask for the tag.
    assert [one.path for one in cache.requests if "/manifests/sha256:" not in one.path] == []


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
