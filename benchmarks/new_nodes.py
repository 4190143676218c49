"""Where the first images of new k3s nodes come from, and how long each step of their start takes.

A server holds four images. Each new node gets two pending pods, a DaemonSet, and a "network plugin": a
DaemonSet in the host's network that tolerates every taint. As on a cloud node, the pod network and cluster
DNS begin to work 10 s after the Node appears.

A part is SETUP-1 or SETUP-3, for one node or three at once. The setups are no_mirror, built_in (k3s's
Spegel), default, hints_gone, instant_network, preloaded, systemd, systemd_outage, taint and taint_outage.
Run scripts/make k3s and scripts/image first.
"""

import re
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from benchmarks.harness import Bench, run
from kube.objects import daemon_set, scheduled_pod
from kube.release import IMAGE, Release
from kubelab import systemd
from kubelab.archives import program_image, read_archive, write_archive
from kubelab.cluster import KubeCluster, missing_for_cluster
from kubelab.node import KubeNode
from kubelab.programs import program
from kubelab.runtime import EMBEDDED, PAUSE_IMAGE
from lab.built import image_archive
from lab.process import wait_until
from spegel_gossip.cli.untaint import DEFAULT_TAINT

LAYER_BYTES = 20_000_000
LAYERS = {"plugin": 3, "agent": 4, "web": 4, "api": 4}
WORKLOADS = ("agent", "web", "api")
START_TIMEOUT = 240.0
CNI_CONFIG = "etc/cni/net.d/10-lab.conflist"
GONE = [f"10.77.0.{host}" for host in range(240, 246)]
"""Unused addresses of the lab's network."""


@dataclass(frozen=True)
class Setup:
    network_delay: float = 10.0
    has_live_hints: bool = True
    is_preloaded: bool = False
    is_tainted: bool = False
    is_systemd: bool = False
    is_outage: bool = False
    target: float | None = None
    """The percentage of the workloads' bytes that should come from peers."""


OURS = {
    "default": Setup(target=90),
    "instant_network": Setup(network_delay=0),
    "preloaded": Setup(is_preloaded=True, target=90),
    "systemd": Setup(is_systemd=True, target=100),
    "systemd_outage": Setup(is_systemd=True, is_outage=True),
    "hints_gone": Setup(has_live_hints=False, target=90),
    "taint": Setup(is_tainted=True, target=100),
    "taint_outage": Setup(is_tainted=True, is_preloaded=True, is_outage=True),
}

_CONTAINERD = "var/lib/rancher/k3s/agent/containerd/containerd.log"
_MIRROR = "var/log/pods/spegel-gossip_*/mirror/0.log"
STEPS = {
    "mirror's pull starts": (_CONTAINERD, r"PullImage \S+/spegel-gossip:"),
    "mirror's pull ends": (_CONTAINERD, r"PullImage \S+/spegel-gossip:.* returns"),
    "mirror serves": (_MIRROR, "node started"),
    "mirror has joined": (_MIRROR, "joined"),
    "first workload's pull starts": (_CONTAINERD, rf"PullImage \S+/bench/({'|'.join(WORKLOADS)}):"),
}
"""The log file and the line that mark each step."""


def logged_at(node: KubeNode, files: str, pattern: str) -> list[float]:
    """Return the Unix times of the matching log lines."""
    return [
        datetime.fromisoformat(stamp[0]).timestamp()
        for file in node.machine.directory.glob(files)
        for line in file.read_text(errors="replace").splitlines()
        if re.search(pattern, line) and (stamp := re.search(r'\d{4}-\d\d-\d\dT[^ "]+', line))
    ]


def containers_started_at(node: KubeNode, namespace: str) -> list[float]:
    links = node.machine.directory.glob(f"var/log/containers/*_{namespace}_*.log")
    ids = [link.stem.rpartition("-")[2] for link in links]
    return [at for one in ids for at in logged_at(node, _CONTAINERD, f"StartContainer for .*{one}.* returns")]


class EmbeddedSpegelCluster(KubeCluster):
    """A cluster in which k3s's own Spegel mirrors every registry."""

    def __init__(self, **options) -> None:
        super().__init__(**options, config={"embedded-registry": True})

    def prepare_nodes(self, *arguments, **options):
        nodes = super().prepare_nodes(*arguments, **options)
        for node in nodes:
            node.machine.write(Path("/etc/rancher/k3s/registries.yaml"), 'mirrors:\n  "*":\n')
        return nodes


class Boot:
    """Follows a new node through its logs, and withholds its pod network and cluster DNS at first."""

    def __init__(self, cluster: KubeCluster, node: KubeNode, network_delay: float) -> None:
        self._node = node
        self._network_delay = network_delay
        self._registered_at = 0.0
        file = node.machine.directory / "upper" / CNI_CONFIG
        self._withheld = file.read_text()
        file.unlink()
        node.namespace.black_hole(address=cluster.dns.address)

    def advance(self) -> bool:
        """Start the network when it is due, and return whether all pods have started."""
        machine = self._node.machine
        if not self._registered_at:
            if b"Successfully registered node" in (machine.directory / "k3s.log").read_bytes():
                self._registered_at = time.time()
        elif self._withheld and time.time() >= self._registered_at + self._network_delay:
            self._node.namespace.heal()
            machine.write(Path("/", CNI_CONFIG), self._withheld)
            self._withheld = ""
        return len(list(machine.directory.glob("var/log/containers/*_default_*"))) == len(LAYERS)

    def timeline(self) -> dict[str, float]:
        """Return the seconds from the Node's creation to each step that took place."""
        times = {step: logged_at(self._node, *where) for step, where in STEPS.items()}
        times["mirror's first container starts"] = containers_started_at(self._node, "spegel-gossip")
        times["last pod starts"] = [max(containers_started_at(self._node, "default"))]
        return {step: min(found) - self._registered_at for step, found in times.items() if found}


class ScaleUp:
    """A server that holds the images, and to which nodes are added."""

    def __init__(self, cluster: KubeCluster, *, has_mirror: bool) -> None:
        self._cluster = cluster
        self._release = Release(cluster, IMAGE) if has_mirror else None
        self._values = self._values_of(Setup())
        if self._release:
            cluster.push(read_archive(image_archive()), "spegel-gossip", "dev")
            self._release.install(*self._values)
        self._references, self._layers = {}, {}
        for number, (name, count) in enumerate(LAYERS.items()):
            layers = {10 * number + layer: LAYER_BYTES for layer in range(count)}
            image = program_image(program("pause"), layers=layers)
            self._layers[name] = {blob.digest: blob.size for blob in image.blobs[-count:]}
            self._references[name] = cluster.push(image, f"bench/{name}", "v1")
            cluster.server.pull(self._references[name])

    def measure(self, bench: Bench, setup: Setup, count: int) -> None:
        cluster = self._cluster
        self._configure(setup)
        nodes = self._prepare(setup, count)
        try:
            boots = [Boot(cluster, node, setup.network_delay) for node in nodes]
            self._apply_workloads(nodes)
            cluster.registry.forget()
            if setup.is_outage:
                cluster.registry.stop()
            self._power_on(setup, nodes)
            wait_until(
                lambda: sum(boot.advance() for boot in boots) == count,
                what="the pods to start",
                timeout=START_TIMEOUT,
                logs=nodes[0].machine.logs,
            )
            timelines = [boot.timeline() for boot in boots]
            for step in sorted(timelines[0], key=timelines[0].__getitem__):
                bench.figure(f"{step}, s", [one[step] for one in timelines if step in one])
            share = self._from_peers(WORKLOADS, count)
            bench.figure("workloads from peers, %", share)
            bench.figure("network plugin from peers, %", self._from_peers(["plugin"], count))
            if setup.target is not None:
                bench.at_least("workloads from peers, %", share, setup.target)
        finally:
            cluster.registry.start()
            for node in nodes:
                cluster.remove_node(node)
                cluster.kubectl(
                    "delete", "pods", "-A", "--force", f"--field-selector=spec.nodeName={node.name}"
                )

    def _values_of(self, setup: Setup) -> tuple[str, ...]:
        hints = ",".join([self._cluster.server.address] if setup.has_live_hints else GONE)
        return f"discovery.seedHints={{{hints}}}", f"startupTaint.enabled={str(setup.is_tainted).lower()}"

    def _configure(self, setup: Setup) -> None:
        if self._release is None:
            return
        if self._values != (values := self._values_of(setup)):
            self._values = values
            self._release.begin_upgrade(*values)
        self._release.wait_ready(1)

    def _prepare(self, setup: Setup, count: int) -> list[KubeNode]:
        cluster, images = self._cluster, {}
        if setup.is_preloaded:
            images = {name: cluster.directory / f"{name}.tar" for name in ("mirror", "sandbox")}
            write_archive(read_archive(image_archive()), images["mirror"], IMAGE)
            write_archive(program_image(program("pause")), images["sandbox"], PAUSE_IMAGE)
        config = {"node-label": ["pool=new", *([systemd.LABEL] if setup.is_systemd else [])]}
        if setup.is_tainted:
            config["node-taint"] = [f"{DEFAULT_TAINT}=true:NoSchedule"]
        return cluster.prepare_nodes(count, images=images, config=config)

    def _apply_workloads(self, nodes: Sequence[KubeNode]) -> None:
        plugin, agent = (daemon_set(name, self._references[name]) for name in ("plugin", "agent"))
        for one in (plugin, agent):
            one["spec"]["template"]["spec"]["nodeSelector"] = {"pool": "new"}
        plugin["spec"]["template"]["spec"] |= {"hostNetwork": True, "tolerations": [{"operator": "Exists"}]}
        pods = [
            scheduled_pod(
                f"{name}-{node.name}", self._references[name], labels={"kubernetes.io/hostname": node.name}
            )
            for node in nodes
            for name in ("web", "api")
        ]
        self._cluster.apply(plugin, agent, *pods)

    def _power_on(self, setup: Setup, nodes: Sequence[KubeNode]) -> None:
        if setup.is_systemd:
            for node in nodes:
                systemd.install(node, key=self._release.key(), seeds=[self._cluster.server.address])
        for node in nodes:
            if setup.is_systemd:
                systemd.start(node)
            else:
                node.begin_start()
                node.finish_start()

    def _from_peers(self, names: Iterable[str], nodes: int) -> float:
        """Return the percentage of these images' layer bytes that the registry did not send."""
        sizes = {digest: size for name in names for digest, size in self._layers[name].items()}
        requests = self._cluster.registry.requests()
        sent = sum(one.size for one in requests if one.is_blob and one.path.rpartition("/")[2] in sizes)
        return 100 * (1 - sent / (nodes * sum(sizes.values())))


def measure(bench: Bench) -> None:
    if reason := missing_for_cluster(EMBEDDED):
        raise SystemExit(f"not run: {reason}")
    for kind, setups in (
        (KubeCluster, OURS),
        (EmbeddedSpegelCluster, {"built_in": Setup()}),
        (KubeCluster, {"no_mirror": Setup()}),
    ):
        parts = {f"{name}-{count}": (setup, count) for name, setup in setups.items() for count in (1, 3)}
        if any(map(bench.wants, parts)):
            with kind(nodes=1, containerd=EMBEDDED) as cluster:
                scale_up = ScaleUp(cluster, has_mirror=setups is OURS)
                for part, arguments in parts.items():
                    bench.run_part(part, scale_up.measure, *arguments)


if __name__ == "__main__":
    run("new_nodes", __doc__ or "", measure)
