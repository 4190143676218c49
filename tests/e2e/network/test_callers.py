"""Who gets images and their names from a mirror in the host network.

The mirror sees no difference between root on the node, root in a `hostNetwork` pod with or without cgroup v2,
and a connection that root relays. So `curl` as root stands for all of them.
"""

import json
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest

from lab import images, kubelet
from lab.containerd import BOTH
from lab.node import MIRROR_PORT, PROGRAM, STATUS_PORT
from lab.page import read_page
from lab.process import run, wait_until
from lab.registry import HOST
from lab.tokens import LOGIN

CONTAINERD_VERSIONS = BOTH
pytestmark = pytest.mark.differs_by_version
IS_STOCK = True
NODES = 2

MIRROR = f"127.0.0.1:{MIRROR_PORT}"
AS_NOBODY = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "--")
COOKIE = ("--cookie", "spegel-gossip=1")
POSES = [(), ("--user-agent", "containerd/v2.4.4", *COOKIE), ("--user-agent", "podman/5.0"), COOKIE]
OPEN_PATHS = ("/metrics", "/readyz", "/livez")
CLOSED_PATHS = ("/", "/api/live", "/api/cluster-images.json", "/metrics/../api/images.json")
seeds = count(16_800)


@pytest.fixture
def lab(lab):
    lab.registry.start(is_private=True)
    return lab


def curl(node, url, *options, user=()):
    """Return the status and body that a program gets."""
    command = ("curl", "-sgk", "--path-as-is", "--max-time", "20", "--write-out", "\n%{http_code}")
    body, _, status = run(*node.namespace.argv(*user, *command, *options, url)).rpartition("\n")
    return int(status), body


def status_of(node, url, *options, **caller):
    return curl(node, url, "--output", "/dev/null", *options, **caller)[0]


def push(lab, project):
    """Return a new image, its name, and the paths of its tag, its manifest and its layer."""
    image = images.image(seed := next(seeds), [1_000_000])
    name = lab.registry.push(image, f"{project}/app{seed}", "v1")
    parts = ("manifests/v1", f"manifests/{image.root.digest}", f"blobs/{image.blobs[-1].digest}")
    return image, name, [f"/v2/{project}/app{seed}/{part}?ns={HOST}" for part in parts]


def hold(lab, project):
    """Have the first node pull a new image."""
    holder, reader = lab.nodes
    image, name, paths = push(lab, project)
    assert kubelet.pull(holder, name, LOGIN).error == ""
    for key in (name, *image.digests):
        reader.wait_holders(key, holder.name)
    lab.registry.forget()
    return image, name, paths


def copies_for_a_herd(lab, project):
    image, name, _ = push(lab, project)
    for node in lab.nodes:
        node.wait_settled()
    with ThreadPoolExecutor() as pool:
        assert [*pool.map(lambda node: kubelet.pull(node, name, LOGIN).error, lab.nodes)] == ["", ""]
    return round(lab.registry.blob_bytes(image) / sum(blob.size for blob in image.blobs))


@pytest.mark.parametrize("policy", ["public", pytest.param("cluster", marks=pytest.mark.matrix)])
def test_root_without_the_key_gets_only_public_images_and_learns_no_private_name(lab, policy):
    lab.start_nodes(f"--resolve-policy=.={policy}")
    _, _, public = hold(lab, "public")
    image, name, private = hold(lab, "team")
    _, _, unknown = push(lab, "team")
    # A public repository's name opens no other repository's layer.
    borrowed = f"{public[0].partition('/manifests/')[0]}/blobs/{image.blobs[-1].digest}?ns={HOST}"

    for node in lab.nodes:
        assert [status_of(node, f"http://{MIRROR}{path}") for path in public] == [200] * 3
        assert [node.mirror(path)[0] for path in private] == [200] * 3
        for pose in POSES:
            for scheme in ("http", "https"):
                assert status_of(node, f"{scheme}://{MIRROR}{borrowed}", *pose) != 200
                for path, other in zip(private, unknown, strict=True):
                    response = curl(node, f"{scheme}://{MIRROR}{path}", *pose)
                    assert (response[0], response) == (404, curl(node, f"{scheme}://{MIRROR}{other}", *pose))
        file = str(node.hosts / "_default" / "hosts.toml")
        key = ("--no-insecure", "--cacert", file, "--cert", file)
        with_key = [status_of(node, f"https://{MIRROR}{private[0]}", *key, *more) for more in (COOKIE, ())]
        assert with_key == [200, 404]
        status, body = curl(node, f"http://{MIRROR}{public[0]}", user=AS_NOBODY)
        assert (status, json.loads(body)["errors"][0]["code"]) == (403, "DENIED")
        assert status_of(node, f"http://{MIRROR}/livez", user=AS_NOBODY) == 200

    assert kubelet.pull(lab.nodes[1], name, LOGIN).error == ""
    assert lab.registry.blob_bytes(image) == 0
    assert copies_for_a_herd(lab, "team") == 1


def test_a_private_image_under_a_public_repositorys_name_stays_private(lab):
    holder, reader = lab.nodes
    lab.start_nodes()
    _, public, (path, *_) = hold(lab, "public")
    _, private, _ = hold(lab, "team")
    holder.containerd.ctr("images", "tag", private, public.replace(":v1", ":own"))
    path = path.replace("/v1?", "/own?")
    wait_until(lambda: reader.mirror(path)[0] == 200, what="the new tag", logs=[reader.log])

    assert [status_of(node, f"http://{MIRROR}{path}") for node in lab.nodes] == [404, 404]


def test_a_client_without_the_key_loses_an_image_whose_repository_turns_private(lab, monkeypatch):
    holder, reader = lab.nodes
    lab.start_nodes()
    _, name, paths = hold(lab, "public")
    reader.wait_covered(name)

    def statuses():
        return [status_of(reader, f"http://{MIRROR}{path}") for path in paths]

    assert statuses() == [200] * 3

    monkeypatch.setattr(lab.registry.tokens, "public_prefix", "nothing/")
    repository = name.removeprefix(f"{HOST}/").removesuffix(":v1")
    newer = lab.registry.push(images.image(next(seeds)), repository, "v2")
    assert kubelet.pull(holder, newer, LOGIN).error == ""

    wait_until(lambda: statuses() == [404] * 3, what="the refusal to take effect", logs=[reader.log])


def test_masquerading_refuses_every_client_but_containerd(lab, request):
    _, reader = lab.nodes
    lab.start_nodes()
    image, name, paths = hold(lab, "team")
    reader.namespace.run("iptables", "-t", "nat", "-A", "POSTROUTING", "-j", "MASQUERADE")
    request.addfinalizer(lambda: reader.namespace.run("iptables", "-t", "nat", "-F"))
    rule = ("INPUT", "-i", "lo", "-j", "ACCEPT")
    reader.namespace.run("iptables", "-I", *rule)
    request.addfinalizer(lambda: reader.namespace.run("iptables", "-D", *rule))

    for user in (AS_NOBODY, ()):
        assert [status_of(reader, f"http://{MIRROR}{path}", user=user) for path in paths] == [403] * 3
    assert kubelet.pull(reader, name, LOGIN).error == ""
    assert lab.registry.blob_bytes(image) == 0


def test_the_status_port_gives_every_client_only_metrics_and_probes(lab, request):
    node, other = lab.nodes
    lab.start_nodes(f"--status-listen=0.0.0.0:{STATUS_PORT}")
    rule = ("INPUT", "-s", other.address, "-j", "ACCEPT")
    node.namespace.run("iptables", "-I", *rule)
    request.addfinalizer(lambda: node.namespace.run("iptables", "-D", *rule))
    _, name, _ = hold(lab, "team")
    url, state = f"http://{node.address}:{STATUS_PORT}", node.directory / "state"

    assert name.removesuffix(":v1").encode() in read_page(state, "/api/images.json")[1]
    assert (read_page(state, "/keyring")[0], (state / "page.sock").stat().st_mode & 0o077) == (404, 0)
    for client, user in ((other, ()), (node, AS_NOBODY), (node, ())):
        for path in OPEN_PATHS:
            status, body = curl(client, url + path, user=user)
            assert (status, "team/app" in body, "sha256:" in body) == (200, False, False)
        assert {status_of(client, url + path, user=user) for path in CLOSED_PATHS} == {403}


@pytest.fixture
def keyless(lab):
    """Entries that an operator has written, as on GKE."""
    entry = f'server = ""\n[host."http://{MIRROR}"]\nheader = {{Cookie = "spegel-gossip=1"}}\n'
    for node in lab.nodes:
        (node.hosts / HOST).mkdir(exist_ok=True)
        (node.hosts / HOST / "hosts.toml").write_text(entry)
    yield lab
    lab.end_nodes()
    for node in lab.nodes:
        (node.hosts / HOST / "hosts.toml").write_text('server = ""\n')


@pytest.mark.parametrize("policy", ["public", pytest.param("login", marks=pytest.mark.matrix)])
def test_an_entry_without_the_key_shares_and_covers_only_public_images_and_says_so(keyless, policy):
    lab, reader = keyless, keyless.nodes[1]
    lab.start_nodes(f"--resolve-policy=.={policy}")
    assert (copies_for_a_herd(lab, "public"), copies_for_a_herd(lab, "team")) == (1, 2)
    _, public, _ = hold(lab, "public")
    _, private, _ = hold(lab, "team")
    reader.wait_covered(public)

    assert "no key" not in reader.cli("explain", public)
    assert "has no key" in reader.cli("explain", private)
    assert "no key, so private images come from the registry" in " ".join(reader.doctor()[1].split())
    lab.registry.stop()
    assert kubelet.pull(reader, public).error == ""
    assert kubelet.pull(reader, private, LOGIN).image_id is None


@pytest.mark.matrix
def test_an_entry_without_the_key_shares_private_images_under_fallback(keyless):
    keyless.start_nodes("--resolve-policy=.=fallback")

    assert copies_for_a_herd(keyless, "team") == 1


@pytest.mark.matrix
def test_the_pull_command_takes_a_public_image_from_the_mirror(lab, tmp_path):
    _, reader = lab.nodes
    lab.start_nodes()
    image, name, _ = hold(lab, "public")
    pull = (str(PROGRAM), "pull", name, f"--mirror=http://{MIRROR}")

    run(*reader.namespace.argv("env", f"--chdir={tmp_path}", *pull))

    assert lab.registry.blob_bytes(image) == 0
