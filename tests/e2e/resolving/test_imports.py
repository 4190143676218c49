"""With default values, other nodes get an import only under a name that no registry can have."""

import pytest

from e2e.resolving.scenes import REFUSED, SEEDS, result
from lab import images
from lab.containerd import BOTH
from lab.kubelet import back_off, pull
from lab.process import wait_until

CONTAINERD_VERSIONS = BOTH
HAS_DEFAULT_POLICY = True

NOWHERE = "http://127.0.0.1:1"
RESERVED = "cluster.invalid"


@pytest.mark.parametrize("probes_get", [403, pytest.param(404, marks=pytest.mark.matrix)])
def test_an_import_does_not_hide_a_newer_image_that_probes_cannot_see(bench, probes_get):
    front = bench.front()
    front.rule = lambda one: probes_get if "probe" in one.headers["User-Agent"] else None
    bench.start(front.url)
    bench.import_image("v1", images.image(next(SEEDS)))
    newer = bench.push("v1")

    assert bench.compare("v1", None) == REFUSED
    back_off()
    assert bench.compare("v1", None) == REFUSED
    assert bench.compare("v1") == result(newer)


def test_an_import_with_a_reserved_name_is_shared_and_opens_no_other_image(bench):
    for node in bench.lab.nodes:
        (folder := node.hosts / RESERVED).mkdir(exist_ok=True)
        (folder / "hosts.toml").write_text(f'server = "{NOWHERE}"\n[host]\n')
    bench.start(bench.registry.url)
    private = bench.hold("v1")
    bench.host = RESERVED
    image = images.image(next(SEEDS))
    # k3s labels its imports as if they had been pulled.
    bench.holder.containerd.ingest(image.root)
    label = f"containerd.io/distribution.source.{bench.host}={bench.repository}"
    bench.holder.containerd.ctr("content", "label", image.root.digest, label)
    bench.import_image("latest", image)

    for reference in ("latest", image.root.digest):
        assert pull(bench.puller, bench.name(reference)) == result(image)
    for node in (bench.holder, bench.puller):
        assert pull(node, bench.name(private.root.digest)) == REFUSED


def test_an_air_gap_needs_the_policy_that_the_diagnostics_name(bench):
    bench.start(NOWHERE)
    bench.import_image("v1", image := images.image(next(SEEDS)))
    name, puller = bench.name("v1"), bench.puller
    rule = rf"^registry\.lab/{bench.repository}$=cluster"
    wait_until(
        lambda: "in an air gap, the rule `.*=cluster`" in bench.findings(bench.holder), what="the note"
    )

    assert bench.compare("v1") == REFUSED

    assert f"'{rule}'" in puller.admin("/explain", image=name)["tag"]["decision"]["remedy"]
    assert [one["needs_policy"] for one in puller.cli_json("images", name)["images"]] == [True]
    wait_until(lambda: f"tried to pull {name}" in bench.findings(puller), what="the warning")
    bench.restart_mirrors(f"--resolve-policy={rule}")
    puller.wait_holders(name, "a")
    assert pull(puller, name) == result(image)
    assert name not in bench.findings(puller)
