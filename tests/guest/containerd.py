"""The guest's containerd."""

import shlex
from pathlib import Path

from guest.qemu import PYTHON, Guest

CTR = "/opt/newest/ctr --namespace k8s.io"
IMPORTED = Path("/srv/imported")
"""A root directory of containerd with the mirror's image, which is slow to unpack under emulation."""

_PULL = """
import sys
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from lab import kubelet

node = SimpleNamespace(containerd=SimpleNamespace(socket="/run/containerd/containerd.sock"))
for outcome in ThreadPoolExecutor(len(sys.argv)).map(lambda one: kubelet.pull(node, one), sys.argv[1:]):
    print(outcome.image_id or outcome.error)
"""


def start_anew(guest: Guest, program: str, config: str, *, has_mirror_image: bool = False) -> None:
    """Run containerd's unit with this program and configuration, on a node that has never had a mirror."""
    guest.run("systemctl stop containerd; rm -rf /etc/containerd /var/lib/containerd /var/lib/spegel-gossip")
    if has_mirror_image:
        guest.run(f"mv {IMPORTED} /var/lib/containerd")
    guest.write("/etc/containerd/config.toml", config)
    guest.write(
        "/etc/systemd/system/containerd.service.d/lab.conf", f"[Service]\nExecStart=\nExecStart={program}\n"
    )
    guest.run("systemctl enable --now containerd")


def pull(guest: Guest, *references: str) -> list[str]:
    """Pull images at once through CRI. Returns the ID of each image, or its error."""
    return guest.run(f"{PYTHON} -c {shlex.join([_PULL, *references])}").splitlines()
