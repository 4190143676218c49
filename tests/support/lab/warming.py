"""Helpers for the tests of warm images."""

import glob
import json
from contextlib import closing

from lab import kubelet
from lab.process import wait_until
from spegel_gossip.stores.containerd.config import ContainerdConfig
from spegel_gossip.stores.containerd.service import ContainerdService

ROOMY = "--min-free-space=1MiB"


def boot(lab, settings=""):
    """Restart the containerds empty, with CRI and these settings for its images."""
    is_old = lab.build.version.startswith("1.")
    table = '"io.containerd.grpc.v1.cri".containerd' if is_old else '"io.containerd.cri.v1.images"'
    for node in lab.nodes:
        node.containerd.delete()
        node.containerd.more_config = f"[plugins.{table}]\n{settings}\n" if settings else ""
    kubelet.enable_cri(lab.nodes)
    return lab.nodes


def _is_warm(name):
    return name.startswith("spare.invalid/") and "/warm-" in name


def warm(node):
    """Return the root digests of a node's warm images."""
    with closing(ContainerdService(ContainerdConfig(address=node.containerd.socket))) as service:
        return [str(record.target.digest) for record in service.images() if _is_warm(record.name)]


def placeholder_id(node, is_wanted=_is_warm):
    """Return the ID under which CRI lists a node's only warm image, or only copy with a wanted name."""
    rows = [line.split() for line in node.containerd.ctr("images", "ls").splitlines()]
    (digest,) = (row[2] for row in rows if is_wanted(row[0]))
    return json.loads(node.containerd.blob_path(digest).read_bytes())["config"]["digest"]


def wait_warm(node, *wanted):
    digests = sorted(image.root.digest for image in wanted)
    wait_until(lambda: sorted(warm(node)) == digests, what=f"{digests} to be warm", logs=[node.log])


def wait_idle(node):
    wait_until(lambda: not node.metrics()["spegel_gossip_warming"], what="warming to end", logs=[node.log])


def wait_finding(node, words):
    wait_until(lambda: words in json.dumps(node.admin("/findings")), what=repr(words), logs=[node.log])


def wait_no_finding(node, words):
    wait_until(
        lambda: words not in json.dumps(node.admin("/findings")),
        what=f"the end of {words!r}",
        logs=[node.log],
    )


def snapshot_root(node, snapshotter="overlayfs"):
    return node.containerd.root / f"io.containerd.snapshotter.v1.{snapshotter}"


def snapshots(node, snapshotter="overlayfs"):
    """Return the directories of a node's snapshots that have files. Unpacking again makes a new one."""
    root = snapshot_root(node, snapshotter) / "snapshots"
    pattern = "*/fs/*" if snapshotter == "overlayfs" else "*/*"
    files = glob.glob(pattern, root_dir=root)  # noqa: PTH207 - pathlib fails if a directory disappears
    return sorted({path.partition("/")[0] for path in files})
