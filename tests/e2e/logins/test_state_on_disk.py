"""Who can read the mirror's state, and how long the hashes of secrets stay in it."""

from e2e.logins.private_images import POLICY, hold, image_id, wait_grants
from lab.containerd import BOTH
from lab.kubelet import pull
from lab.process import wait_until
from lab.tokens import LOGIN

CONTAINERD_VERSIONS = BOTH
NODES = 2


def open_files(state):
    return [path.name for path in state.iterdir() if path.lstat().st_mode & 0o077]


def test_the_state_is_the_mirrors_alone_and_loses_its_hashes_with_the_policy_or_the_mirror(lab, tokens):
    a, b = lab.nodes
    kept, uninstalled = (node.directory / "state" for node in lab.nodes)
    lab.start_nodes(POLICY)
    name, image = hold(lab, a, seed=9870)
    assert pull(b, name, LOGIN).image_id == image_id(image)
    for node in lab.nodes:
        wait_grants(node, 1)
    a.stop()
    assert open_files(kept) == []
    for file in kept.iterdir():
        file.chmod(0o644)  # as 0.19.0 leaves it

    a.start()
    a.wait_ready()
    a.wait_members("a", "b")

    assert open_files(kept) == []
    wait_until(lambda: not a.saved_facts("granted"), what="the hashes to expire", logs=[a.log])
    b.stop()
    assert b.saved_facts("granted")
    b.cli("cleanup", "node", "--keep-hosts", f"--state-dir={uninstalled}")
    a.stop()
    for node in lab.nodes:
        assert (b"granted" in node.saved_state(), b"team/app" in node.saved_state()) == (False, True)
