"""The generated hosts.toml sends containerd to the mirror, and to the registry if the mirror is down."""

from lab import images
from lab.cluster import Lab
from lab.containerd import BOTH
from lab.node import Node
from lab.process import wait_until

CONTAINERD_VERSIONS = BOTH
BACK_TIMEOUT = 30.0
"""Timeout for repairing hosts.toml: above the usual second, and below the one-minute full rescan."""


def test_containerd_tries_the_mirror_first_and_falls_back_when_it_stops(lab: Lab) -> None:
    a, b = lab.nodes[:2]
    image = images.image(81, [0, 200_000])
    lab.registry.push(image, "team/default", "v1")
    # This registry has no hosts directory, so containerd contacts the host in the name over plain HTTP.
    reference = f"{lab.registry.url.removeprefix('http://')}/team/default:v1"

    def pull(node: Node) -> None:
        node.containerd.pull(reference, arguments=["--plain-http"], hosts=node.directory / "own-certs.d")

    for node, other in ((a, b), (b, a)):
        certs = node.directory / "own-certs.d"
        certs.mkdir()
        node.start("--write-hosts", f"--hosts-dir={certs}", seeds=[other.address])
    for node in (a, b):
        node.wait_ready()
        node.wait_members("a", "b")
        assert (node.directory / "own-certs.d" / "_default" / "hosts.toml").is_file()
    pull(a)
    b.wait_holders(reference, "a")
    lab.registry.stop()
    pull(b)
    assert b.containerd.wrong_digests(image.digests) == []

    lab.registry.start()
    for node in (a, b):
        node.kill()
    b.containerd.remove(reference)
    pull(b)
    assert b.containerd.wrong_digests(image.digests) == []


def test_pulls_use_the_mirror_again_after_another_program_rewrites_the_files(lab: Lab) -> None:
    (node,) = lab.nodes[:1]
    certs = node.directory / "rewritten-certs.d"
    file = certs / lab.registry.url.removeprefix("http://") / "hosts.toml"
    file.parent.mkdir(parents=True)
    # As k3s does whenever its service starts.
    theirs = f'server = "{lab.registry.url}/v2"\n\n[host]\n[host."{lab.registry.url}/v2"]\n'
    file.write_text(theirs)
    node.start("--write-hosts", f"--hosts-dir={certs}", seeds=[])
    node.wait_ready()
    for number in (82, 83, 84):
        reference = f"{file.parent.name}/team/rewritten:{number}"
        lab.registry.push(images.image(number, [20_000]), "team/rewritten", str(number))
        before = node.metrics().get("spegel_gossip_registry_requests_total", 0)

        file.write_text(theirs)
        wait_until(
            lambda: "127.0.0.1" in file.read_text(),
            what="the mirror to be back",
            timeout=BACK_TIMEOUT,
            logs=[node.log],
        )

        node.containerd.pull(reference, arguments=["--plain-http"], hosts=certs)
        assert node.metrics()["spegel_gossip_registry_requests_total"] > before
