"""Recovery from faults that fail a pull: a corrupt blob on a holder, and a full disk on the puller.

The first pull cannot be saved. These scenarios check that the next pull succeeds, and where its bytes come
from.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from e2e.faults.fault_matrix import MEGABITS, Outcome, peer_bytes
from lab import images
from lab.cluster import Lab
from lab.containerd import Containerd
from lab.node import Node
from lab.process import CommandError, run, wait_until
from lab.registry import HOST

LAYER_SIZE = 40 * images.MIB
FULL_DISK_MIB = 16
ENOUGH_MIB = 256

WRONG_BLOBS = "spegel_gossip_containerd_wrong_blobs_total"
NO_SPACE = "no space left on device"


@dataclass(frozen=True)
class Recovery:
    """The results of the failed pull and the following pull."""

    first_error: str
    """containerd's error for the first pull, or empty if that pull succeeded."""

    next: Outcome


def corrupt(node: Node, digest: str, *, at: int) -> None:
    """Change one byte of a blob on disk, without containerd's knowledge."""
    with node.containerd.blob_path(digest).open("r+b") as file:
        file.seek(at)
        byte = file.read(1)
        file.seek(at)
        file.write(bytes([byte[0] ^ 1]))


def error_of_pull(node: Node, reference: str, *, local: bool = False) -> str:
    """Pull an image, and return containerd's error if the pull failed."""
    try:
        node.containerd.pull(reference, local=local)
    except CommandError as error:
        return error.output
    return ""


def wait_judged(node: Node) -> None:
    """Wait until a node has detected a corrupt blob."""
    wait_until(
        lambda: node.metrics().get(WRONG_BLOBS, 0) >= 1,
        what=f"node {node.name} to find the blob wrong",
        logs=[node.log],
    )


def upstream_only(lab: Lab) -> Path:
    """Return a hosts directory that makes containerd use only the upstream registry."""
    directory = lab.directory / "upstream-only"
    (directory / HOST).mkdir(parents=True, exist_ok=True)
    url = lab.registry.url
    text = f'server = "{url}"\n[host."{url}"]\n  capabilities = ["pull", "resolve"]\n'
    (directory / HOST / "hosts.toml").write_text(text)
    return directory


def observed_pull(lab: Lab, node: Node, reference: str, image: images.Artifact, *, local: bool) -> Outcome:
    """Pull an image, and return where its bytes came from."""
    before = peer_bytes(node)
    pull = node.containerd.begin_pull(reference, log=lab.directory / "pull.log", local=local)
    status = pull.wait()
    log = pull.log.read_text(errors="replace")
    return Outcome(status == 0, log, peer_bytes(node) - before, lab.registry.blob_bytes(image))


def lying_disk(lab: Lab, *, seed: int, local: bool) -> Recovery:
    """Pull from a holder with a corrupt blob, then pull again with a second holder and no registry."""
    a, b, c = lab.nodes
    image = images.image(seed, [LAYER_SIZE])
    layer = image.blobs[1].digest
    reference = lab.registry.push(image, f"faults/lying{seed}", "v1")
    lab.start_nodes()
    a.containerd.pull(reference)
    c.wait_holders(reference, "a")
    corrupt(a, layer, at=LAYER_SIZE // 2)
    first_error = error_of_pull(c, reference, local=local)
    wait_judged(c)
    b.containerd.pull(reference, hosts=upstream_only(lab))
    c.wait_holders(layer, "b")
    lab.registry.stop()
    lab.registry.forget()
    c.namespace.limit_bandwidth(MEGABITS)
    return Recovery(first_error, observed_pull(lab, c, reference, image, local=local))


def full_disk(lab: Lab, *, seed: int, local: bool) -> Recovery:
    """Pull onto a disk that is too small, then enlarge the disk and pull again."""
    a, _, c = lab.nodes
    image = images.image(seed, [LAYER_SIZE])
    reference = lab.registry.push(image, f"faults/full{seed}", "v1")
    with SmallDisk(c.containerd) as disk:
        lab.start_nodes(nodes=[a, c])
        a.containerd.pull(reference)
        c.wait_holders(reference, "a")
        lab.registry.stop()
        lab.registry.forget()
        c.namespace.limit_bandwidth(MEGABITS)
        first_error = error_of_pull(c, reference, local=local)
        disk.grow()
        recovery = Recovery(first_error, observed_pull(lab, c, reference, image, local=local))
        c.end()
    return recovery


RECOVERIES: Mapping[str, Callable[..., Recovery]] = {"wrong bytes": lying_disk, "disk full": full_disk}


class SmallDisk:
    """A context manager that puts a containerd's content on a disk that is too small.

    containerd starts empty both on entry and on exit. Start the mirror inside the block.
    """

    def __init__(self, containerd: Containerd) -> None:
        self._containerd = containerd
        self._path = str(containerd.content)

    def __enter__(self) -> SmallDisk:
        self._containerd.delete()
        self._containerd.content.mkdir(parents=True)
        run("mount", "-t", "tmpfs", "-o", f"size={FULL_DISK_MIB}m", "spegel-gossip-test", self._path)
        self._containerd.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._containerd.kill()
        run("umount", "--lazy", self._path)
        self._containerd.delete()
        self._containerd.start()

    def grow(self) -> None:
        """Enlarge the disk."""
        run("mount", "-o", f"remount,size={ENOUGH_MIB}m", self._path)
