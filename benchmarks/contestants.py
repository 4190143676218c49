"""The mirrors that the lab benchmarks compare.

- `no_mirror`: nothing listens on the mirror's port, so containerd uses the registry.
- `spegel`: the program at $SPEGEL, or else the one from scripts/make spegel, with its default settings.
- `ours`: this checkout.
- `before`: the checkout at $BEFORE, such as `.tools/previous` from scripts/make previous.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from benchmarks.harness import Bench, product_commit
from benchmarks.programs import checkouts, running
from lab.cgroups import ROOT, own_cgroups
from lab.cluster import Lab
from lab.containerd import TOOLS
from lab.images import Artifact
from lab.node import MIRROR_PORT, PEER_PORT, STATUS_PORT, Node
from lab.process import Process, wait_until
from lab.registry import HOST

BASELINES = ("no_mirror", "spegel")

_FLAGS = (
    # The lab's defaults differ from those of a production node.
    "--log-level=info",
    "--bypass-slow-peers",
    # Another release may have other default ports than the lab has opened.
    f"--registry-listen=127.0.0.1:{MIRROR_PORT}",
    f"--peer-listen=[::]:{PEER_PORT}",
    f"--status-listen=127.0.0.1:{STATUS_PORT}",
)


def spegel_program() -> Path | None:
    """Return the Spegel executable, or None if there is none."""
    given = os.environ.get("SPEGEL")
    return Path(given) if given else max(TOOLS.glob("spegel-*/spegel"), default=None)


def is_available(bench: Bench, name: str) -> bool:
    """Return whether a contestant can run, and print the remedy if it cannot."""
    if name == "spegel" and spegel_program() is None:
        bench.progress("skipping spegel: run scripts/make spegel, or set SPEGEL to the program")
        return False
    if name == "before" and "before" not in checkouts():
        bench.progress(f"skipping {name}: set BEFORE to a checkout of the earlier release")
        return False
    return True


def record_version(bench: Bench, name: str) -> None:
    """Record which other program or release a contestant ran."""
    if name == "spegel":
        bench.figure("program", "/".join(spegel_program().parts[-2:]))
    elif name == "before":
        bench.figure("earlier commit", product_commit(checkouts()["before"]))


@contextmanager
def started(
    lab: Lab,
    name: str,
    *,
    flags: Sequence[str] = (),
    nodes: Sequence[Node] = (),
    members: Sequence[Node] = (),
) -> Iterator[dict[Node, Process]]:
    """Run a contestant on `nodes` (default: all), without earlier state, and yield its processes.

    The nodes join `members`, which already run it. `flags` are for our releases.
    """
    nodes = nodes or lab.nodes
    cluster = [*members, *nodes]
    lab.write_hosts(nodes, lists_mirror=name == "spegel")
    with ExitStack() as stack:
        if name == "no_mirror":
            yield {}
        elif name == "spegel":
            yield _start_spegel(nodes, cluster, stack)
        else:
            stack.callback(lab.end_nodes)
            _start_release(nodes, cluster, name, flags)
            if not members:
                nodes[0].wait_settled()
            yield {node: node.process for node in nodes}


def wait_advertised(name: str, holder: Node, readers: Sequence[Node], image: Artifact) -> None:
    """Wait until each reader's mirror can find every blob of an image, without transferring any."""
    for node in readers if name != "no_mirror" else ():
        for blob in image.blobs:
            if name == "spegel":
                _wait_for_spegel(node, "HEAD", f"/v2/bench/blobs/{blob.digest}?ns={HOST}")
            else:
                node.wait_holders(blob.digest, holder.name)


def _start_release(nodes: Sequence[Node], cluster: Sequence[Node], name: str, flags: Sequence[str]) -> None:
    for node in nodes:
        node.wrapper = _with_cpu_cgroups()
        with running(checkouts()[name]):
            node.start(*_FLAGS, *flags, seeds=[other.address for other in cluster if other is not node])
    for node in nodes:
        node.wait_ready()
        node.wait_members(*(member.name for member in cluster))


def _with_cpu_cgroups() -> list[str]:
    """Return a command prefix that mounts cgroup v1's CPU hierarchy, which `ip netns exec` hides.

    A mirror in a container sees it, and needs it to tell a busy node from a CPU limit.
    """
    controllers = next((names for names in own_cgroups() if "cpu" in names.split(",")), None)
    mounts = (
        f"mount -t tmpfs tmpfs {ROOT}; mkdir {ROOT}/cpu; mount -t cgroup -o {controllers} cgroup {ROOT}/cpu"
    )
    return ["sh", "-ec", f'{mounts}; exec "$@"', "sh"] if controllers else []


def _start_spegel(nodes: Sequence[Node], cluster: Sequence[Node], stack: ExitStack) -> dict[Node, Process]:
    processes = {}
    for node in nodes:
        rule = ("INPUT", "-p", "tcp", "--dport", str(MIRROR_PORT), "-j", "ACCEPT")
        node.namespace.run("iptables", "-A", *rule)
        stack.callback(node.namespace.run, "iptables", "-D", *rule)
        if node.writes_hosts:
            node.namespace.run(
                str(spegel_program()),
                "configuration",
                f"--containerd-registry-config-path={node.hosts}",
                f"--mirror-targets=http://127.0.0.1:{MIRROR_PORT}",
            )
        seed = next(other for other in cluster if other is not node)
        argv = node.namespace.argv(
            str(spegel_program()),
            "registry",
            "--bootstrap-kind=dns",
            f"--dns-bootstrap-domain={seed.address}",  # an address resolves to itself
            f"--registry-addr=:{MIRROR_PORT}",
            f"--router-addr={node.address}:{PEER_PORT}",
            f"--metrics-addr=127.0.0.1:{STATUS_PORT}",
            f"--data-dir={node.directory / 'spegel'}",
            f"--containerd-sock={node.containerd.socket}",
            f"--containerd-content-path={node.containerd.content}",
            f"--containerd-registry-config-path={node.hosts}",
        )
        processes[node] = Process(argv, log=node.log)
        stack.callback(processes[node].kill)
    for node in nodes:
        _wait_for_spegel(node, "GET", "/readyz")
    return processes


def _wait_for_spegel(node: Node, method: str, path: str) -> None:
    def succeeds() -> bool:
        try:
            with closing(node.namespace.http("127.0.0.1", MIRROR_PORT)) as connection:
                connection.request(method, path)
                return connection.getresponse().status == 200
        except OSError:
            return False

    wait_until(succeeds, what=f"Spegel on node {node.name} to serve {path}", logs=[node.log])
