"""Injects one fault at a time on real nodes, and checks that `doctor` reports it, and follows its remedy.

`pytest -rP` shows how long the node took to detect each fault.
"""

import os
import signal
import socket
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass

import pytest

from lab import images
from lab.cluster import Lab
from lab.containerd import ANY
from lab.node import MIRROR_PORT, PEER_PORT, PROGRAM, Node
from lab.process import CommandError, run, wait_until

CONTAINERD_VERSIONS = ANY
DAY = 86_400
CRI = 'plugins."io.containerd.grpc.v1.cri"'
"""The CRI plugin's configuration table in the containerd version under test."""

NO_RIGHT = ("setpriv", "--bounding-set=-dac_override,-dac_read_search", "--")
"""A command prefix that subjects root to ordinary file permissions."""


@dataclass(frozen=True)
class Fault:
    """A fault, and the report that `doctor` should give."""

    name: str
    says: str
    """Text that the finding must contain."""

    remedy: str
    inflict: Callable[[Lab, ExitStack], None]
    """Starts some or all of the nodes, with the fault in place."""

    follow: Callable[[Lab, ExitStack], None] | None
    """Does what the remedy says. None if the finding reports an event, and so only expires."""

    asked: int = 0
    """The index of the node on which `doctor` runs."""


def start_alone(lab: Lab, *arguments: str) -> None:
    """Start only the first node, for a fault that concerns no peer."""
    lab.nodes[0].start(*arguments, seeds=[])


def join(lab: Lab, *arguments: str, peers: int = 1, **more: object) -> None:
    """Start some other nodes normally, and then the first node with these faulty settings."""
    a, *others = lab.nodes[: 1 + peers]
    lab.start_nodes(nodes=others)
    a.start(*arguments, seeds=[others[0].address], **more)


def containerd_killed(lab: Lab, _stack: ExitStack) -> None:
    lab.start_nodes(nodes=lab.nodes[:1])
    lab.nodes[0].containerd.kill()


def socket_closed(lab: Lab, stack: ExitStack) -> None:
    path = lab.nodes[0].containerd.socket
    path.chmod(0)
    stack.callback(path.chmod, 0o660)
    start_alone(lab)


def root_elsewhere(lab: Lab, stack: ExitStack) -> None:
    # Simulate a pod with the wrong volume, in which containerd's content directory is not visible.
    containerd = lab.nodes[0].containerd
    containerd.ingest(images.image(1, [0]).blobs[0])
    mode = containerd.content.stat().st_mode
    containerd.content.chmod(0)
    stack.callback(containerd.content.chmod, mode)
    start_alone(lab, f"--containerd-root={lab.directory}")


def with_cri(lab: Lab, stack: ExitStack, config: str, *arguments: str) -> None:
    containerd = lab.nodes[0].containerd
    usual = containerd.config_path

    def undo() -> None:
        containerd.stop()
        containerd.has_cri, containerd.config_path, containerd.more_config = False, usual, ""

    stack.callback(undo)
    containerd.stop()
    containerd.has_cri, containerd.config_path, containerd.more_config = True, None, config
    containerd.start()
    hosts = lab.nodes[0].directory / "own"
    hosts.mkdir(exist_ok=True)
    start_alone(lab, "--write-hosts", f"--hosts-dir={hosts}", *arguments)


def config_path_unset(lab: Lab, stack: ExitStack) -> None:
    with_cri(lab, stack, "")


def not_named(lab: Lab, stack: ExitStack) -> None:
    hosts = lab.nodes[0].directory / "by-hand"
    (hosts / "docker.io").mkdir(parents=True, exist_ok=True)
    (hosts / "docker.io" / "hosts.toml").write_text('[host."http://127.0.0.1:5000"]\n')
    with_cri(
        lab,
        stack,
        f'[{CRI}.registry]\n  config_path = "{hosts}"\n',
        "--no-write-hosts",
        f"--hosts-dir={hosts}",
    )


def layers_discarded(lab: Lab, stack: ExitStack) -> None:
    with_cri(lab, stack, f"[{CRI}.containerd]\n  discard_unpacked_layers = true\n", "--no-keep-layers")


def other_key(lab: Lab, _stack: ExitStack) -> None:
    key = lab.directory / "other-key"
    lab.write_key(key)
    join(lab, f"--cluster-key-file={key}")


def other_cluster(lab: Lab, _stack: ExitStack) -> None:
    join(lab, "--cluster-name=staging")


def seed_unknown(lab: Lab, _stack: ExitStack) -> None:
    lab.nodes[0].start(seeds=["no-such-host.invalid"])


def udp_blocked(lab: Lab, _stack: ExitStack) -> None:
    lab.start_nodes()
    lab.nodes[1].namespace.close_port(PEER_PORT, "udp")


def tcp_blocked_at_start(lab: Lab, _stack: ExitStack) -> None:
    lab.nodes[1].namespace.close_port(PEER_PORT, "tcp")
    lab.start_nodes()


def tcp_blocked_later(lab: Lab, _stack: ExitStack) -> None:
    lab.start_nodes()
    lab.nodes[1].namespace.close_port(PEER_PORT, "tcp")


def all_blocked(lab: Lab, _stack: ExitStack) -> None:
    lab.start_nodes()
    lab.nodes[0].namespace.black_hole(port=PEER_PORT)


def clock_off(lab: Lab, _stack: ExitStack) -> None:
    # This runs before the product is imported, and only in this node's process.
    (lab.directory / "sitecustomize.py").write_text(
        f"import time\nright = time.time\ntime.time = lambda: right() + {DAY}\n"
    )
    join(lab, peers=2, environment={"PYTHONPATH": str(lab.directory)})


def disk_full(lab: Lab, stack: ExitStack) -> None:
    state = lab.nodes[0].directory / "state"
    state.mkdir(mode=0o700, exist_ok=True)
    run("mount", "-t", "tmpfs", "-o", "size=2m,mode=700", "tmpfs", str(state))
    stack.callback(run, "umount", "--lazy", str(state))
    lab.start_nodes(nodes=lab.nodes[:2])
    with (state / "filler").open("wb", buffering=0) as file, suppress(OSError):
        while True:
            file.write(bytes(4096))


def one_name_twice(lab: Lab, _stack: ExitStack) -> None:
    lab.start_nodes(nodes=lab.nodes[:2])
    lab.nodes[2].start("--node-name=a", seeds=[lab.nodes[1].address])


def frozen(lab: Lab, _stack: ExitStack) -> None:
    lab.start_nodes()
    a, b, _ = lab.nodes
    a.process.signal(signal.SIGSTOP)
    wait_until(
        lambda: b.member_states().get("a") == "dead",
        what="b to take a for dead",
        logs=[b.log],
    )
    a.process.signal(signal.SIGCONT)


def port_taken(lab: Lab, stack: ExitStack) -> None:
    a = lab.nodes[0]
    with a.namespace.entered():
        stack.enter_context(socket.create_server(("127.0.0.1", MIRROR_PORT)))
    a.start(seeds=[])
    assert a.process.wait() == 2


def undo(_lab: Lab, stack: ExitStack) -> None:
    stack.close()


def restart(lab: Lab, stack: ExitStack) -> None:
    """Start the first node with the right settings."""
    stack.close()
    lab.nodes[0].restart()


def start_containerd(lab: Lab, _stack: ExitStack) -> None:
    lab.nodes[0].containerd.start()


def set_config_path(lab: Lab, _stack: ExitStack) -> None:
    a = lab.nodes[0]
    a.containerd.stop()
    a.containerd.config_path = str(a.directory / "own")
    a.containerd.start()


def give_write_hosts(lab: Lab, _stack: ExitStack) -> None:
    a = lab.nodes[0]
    a.stop()
    a.start("--write-hosts", f"--hosts-dir={a.directory / 'by-hand'}")


def keep_layers(lab: Lab, _stack: ExitStack) -> None:
    lab.nodes[0].restart()


def correct_seed(lab: Lab, _stack: ExitStack) -> None:
    lab.nodes[0].stop()
    lab.start_nodes(nodes=lab.nodes[:2])


def open_ports(lab: Lab, _stack: ExitStack) -> None:
    for node in lab.nodes:
        node.namespace.heal()


def free_space(lab: Lab, _stack: ExitStack) -> None:
    (lab.nodes[0].directory / "state" / "filler").unlink()


def rename(lab: Lab, _stack: ExitStack) -> None:
    lab.nodes[2].restart()


FAULTS = [
    Fault(
        "containerd's socket refuses",
        "refuses connections",
        "start containerd",
        containerd_killed,
        start_containerd,
    ),
    Fault(
        "containerd's socket may not be opened",
        "permission denied",
        "chmod u+rwX",
        socket_closed,
        undo,
    ),
    Fault("another content root", "cannot be read", "--containerd-root", root_elsewhere, restart),
    Fault("config_path is not set", "does not read", "set config_path", config_path_unset, set_config_path),
    Fault(
        "no hosts.toml names the mirror",
        "lists http://127.0.0.1:5000 first",
        "give --write-hosts",
        not_named,
        give_write_hosts,
    ),
    Fault(
        "layers are discarded",
        "discards layers",
        "set discard_unpacked_layers = false",
        layers_discarded,
        keep_layers,
    ),
    Fault("another cluster key", "another cluster key", "--cluster-key-file", other_key, restart),
    Fault(
        "a stranger", "rejected: a has another cluster key", "--cluster-key-file", other_key, restart, asked=1
    ),
    Fault("another cluster name", "another cluster name", "--cluster-name", other_cluster, restart),
    Fault("a seed that does not resolve", "no seed reached (", "DNS", seed_unknown, correct_seed),
    Fault(
        "UDP blocked",
        "b responds over TCP but not UDP",
        f"allow UDP port {PEER_PORT}",
        udp_blocked,
        open_ports,
    ),
    Fault(
        "TCP blocked at the start",
        "b is unreachable over TCP",
        f"allow TCP port {PEER_PORT}",
        tcp_blocked_at_start,
        open_ports,
    ),
    Fault(
        "TCP blocked later",
        "b is unreachable over TCP",
        f"allow TCP port {PEER_PORT}",
        tcp_blocked_later,
        open_ports,
    ),
    Fault(
        "both blocked",
        "no other member responds",
        f"allow UDP and TCP port {PEER_PORT}",
        all_blocked,
        open_ports,
    ),
    Fault("a clock a day off", "24 hours ahead of the other nodes' clocks", "NTP", clock_off, restart),
    Fault("the state's disk is full", "is full", "free some space", disk_full, free_space),
    Fault("one name twice", "also uses the name a", "--node-name", one_name_twice, rename),
    Fault("a node that stood still", "stalled for", "paused machine", frozen, None),
    Fault("a port taken", f"{MIRROR_PORT} is taken by", "stop that program", port_taken, restart),
]

REPEATED = {
    "config_path is not set",
    "layers are discarded",
    "TCP blocked at the start",
    "TCP blocked later",
}
"""The faults that test_configurations_as_shipped, test_doctor_evidence and test_blocked_ports have too."""

CASES = [
    pytest.param(fault, id=fault.name, marks=pytest.mark.matrix if fault.name in REPEATED else ())
    for fault in FAULTS
]


def problems(node: Node) -> list[dict[str, str]] | None:
    """Return the warnings and failures, or None if the node is not running."""
    try:
        return [one for one in node.admin("/findings")["findings"] if one["level"] != "ok"]
    except OSError:
        return None


def passes(node: Node, check: str) -> bool:
    return (found := problems(node)) is not None and all(one["check"] != check for one in found)


def knows(node: Node, words: str, flags: Sequence[str]) -> bool:
    """Return whether the node reports `words`. If the node is not running, check `doctor`'s output."""
    try:
        return any(words in one["summary"] for one in node.admin("/findings")["findings"])
    except OSError:
        # A node that is still starting will respond soon, so it is too early to run `doctor`.
        return not node.process.is_running() and words in node.doctor(*flags)[1]


@pytest.mark.parametrize("stage", ["report", pytest.param("remedy", marks=pytest.mark.matrix)])
@pytest.mark.parametrize("fault", CASES)
def test_doctor_reports_the_fault_until_its_remedy_is_followed(lab: Lab, fault: Fault, stage: str) -> None:
    node = lab.nodes[fault.asked]
    flags = [*node.arguments(), f"--cluster-key-file={lab.key}"]
    with ExitStack() as stack:
        fault.inflict(lab, stack)
        seconds = wait_until(
            lambda: knows(node, fault.says, flags),
            what=f"a doctor that says {fault.says!r}",
            logs=[node.log],
        )
        _, output = node.doctor(*flags)
        lines = output.splitlines()
        (at,) = [number for number, line in enumerate(lines) if fault.says in line]
        print(f"{fault.name}: after {seconds:.1f} s\n{lines[at]}\n{lines[at + 1]}")  # noqa: T201 - for -rP
        assert not lines[at].startswith("ok")
        assert fault.remedy in lines[at + 1]
        if stage == "remedy" and fault.follow is not None:
            check = next(
                (one["check"] for one in problems(node) or () if fault.says in one["summary"]), "node"
            )
            fault.follow(lab, stack)
            wait_until(lambda: passes(node, check), what=f"the check {check} to pass", logs=[node.log])


def test_a_permission_error_says_which_user_can_query_the_node(lab: Lab) -> None:
    a = lab.nodes[0]
    a.start(seeds=[])
    a.wait_ready()
    os.chown(a.directory / "state", 1, 1)

    with pytest.raises(CommandError, match="run as the node's user"):
        a.namespace.run(*NO_RIGHT, str(PROGRAM), "doctor", *a.arguments())


def test_the_setting_that_excludes_an_image_is_reported(lab: Lab) -> None:
    a = lab.nodes[0]
    lab.start_nodes("--registry-filter=/secret/", nodes=[a])

    _, output = a.doctor("registry.lab/secret/app:v1")

    assert "comes from the registry: --registry-filter /secret/ excludes this image" in output


def test_containerds_broken_route_to_the_registry_is_reported(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b, _ = lab.nodes
    reference = lab.registry.push(images.image(950, [0]), "team/behind-a-proxy")
    lab.start_nodes(nodes=[a])
    a.containerd.stop()
    with monkeypatch.context() as environment:
        environment.setenv("HTTP_PROXY", f"http://{b.address}:{PEER_PORT}")  # a port with no listener
        a.containerd.start()
        with pytest.raises(CommandError):
            a.containerd.pull(reference)

    _, output = a.doctor(reference)

    a.containerd.stop()
    assert f"through the proxy {b.address}:{PEER_PORT}" in output
