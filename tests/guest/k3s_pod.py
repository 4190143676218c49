"""Runs a pod with the given memory limit on one node of the k3s lab, and prints its cgroups' limits.

This program runs in the guest, where a whole `KubeCluster` would take too long.
"""

import json
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from kube.objects import pod
from kubelab.archives import program_image, write_archive
from kubelab.k3s import K3sNode
from kubelab.node import NodeSettings
from kubelab.programs import program
from kubelab.runtime import EMBEDDED, PAUSE_IMAGE, runtime
from lab.cgroups import Cgroup
from lab.network import Network
from lab.process import wait_until

# The pod is static, so it needs no scheduler.
MANIFEST = Path("/var/lib/rancher/k3s/agent/pod-manifests/limited.json")
UNUSED = ("scheduler", "cloud-controller", "network-policy", "kube-proxy")
CONFIG = {f"disable-{name}": True for name in UNUSED}


def main(limit: str) -> None:
    limited = pod("limited", PAUSE_IMAGE, node="n1")
    limited["spec"]["containers"][0]["resources"] = {"limits": {"memory": limit}}
    with Network() as network, tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        archive = Path(directory, "pause.tar")
        write_archive(program_image(program("pause")), archive, PAUSE_IMAGE)
        cgroup, namespace = Cgroup(network.prefix), network.add("n1", 11, open_ports=[])
        node = K3sNode("n1", 1, namespace, Path(directory), cgroup, runtime(EMBEDDED))
        stack.callback(node.machine.delete)
        settings = NodeSettings(role="server", config=CONFIG, images={"pause": archive})
        node.prepare(settings, joins=None, dns=None, files={MANIFEST: json.dumps(limited)})
        node.begin_start()
        node.finish_start()
        containers = cgroup.path("memory") / "k8s.io"
        wait_until(
            lambda: programs_in(containers) == ["pause", "pause"],
            what="the sandbox and the container to run",
            timeout=300,
            logs=node.machine.logs,
            still_possible=lambda: node.machine.is_up("k3s"),
        )
        print(*(one.read_text() for one in containers.glob("*/memory.max")))


def programs_in(parent: Path) -> list[str]:
    try:
        pids = [pid for one in parent.glob("*/cgroup.procs") for pid in one.read_text().split()]
        return [Path(f"/proc/{pid}/comm").read_text().strip() for pid in pids]
    except OSError:  # a process has exited
        return []


if __name__ == "__main__":
    main(sys.argv[1])
