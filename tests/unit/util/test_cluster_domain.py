import pytest

from spegel_gossip.membership.discovery.seeds import NamedSeeds
from spegel_gossip.util import cluster_domain

USUAL, REAL = "peers.images.svc.cluster.local.", "peers.images.svc.shop.internal."
IN_POD = "nameserver 10.0.0.10\nsearch images.svc.shop.internal svc.shop.internal shop.internal\n"


@pytest.mark.parametrize(
    ("settings", "given", "used"),
    [
        (IN_POD, USUAL, REAL),
        (IN_POD, USUAL.rstrip("."), REAL),
        ("search images.svc.shop.internal.\n", USUAL, REAL),
        ("search images.svc.cluster.local images.svc.shop.internal\n", USUAL, USUAL),
        (IN_POD, "peers.images.svc.chosen.", "peers.images.svc.chosen."),
        ("search other.svc.shop.internal\n", USUAL, USUAL),
        (None, USUAL, USUAL),
    ],
)
def test_only_the_default_domain_is_replaced_with_that_of_the_pod(
    monkeypatch, tmp_path, settings, given, used
):
    monkeypatch.setattr(cluster_domain, "RESOLV_CONF", tmp_path / "resolv.conf")
    if settings:
        (tmp_path / "resolv.conf").write_text(settings)

    assert NamedSeeds("--seed-dns", given, 1).name == f"--seed-dns {used}:1"
