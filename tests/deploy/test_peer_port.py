"""An upgrade that moves the peer port. tests/kube/test_ports.py has it behind a real firewall."""

import socket
import sys

import click
import pytest

from installer import peer_port
from installer.peer_port import try_new_port
from installer.temporary import HOLD, without_temporary

OLD_PORT = 29501


def template(port):
    return {
        "spec": {"containers": [{"name": "mirror", "ports": [{"name": "peers-udp", "containerPort": port}]}]}
    }


class Mirrors:
    """Stands in for `Cluster` and Helm. The mirrors' commands run on this machine."""

    def __init__(self, ports, new_port):
        self.ports = {f"n{number}": port for number, port in enumerate(ports, 1)}
        self.new_port = new_port
        self.options = []

    def items(self, kind, *_):
        status = {"conditions": [{"type": "Ready", "status": "True"}], "podIP": "127.0.0.1"}
        objects = [{"metadata": {"name": name}, "status": status} for name in self.ports]
        for one, (name, port) in zip(objects, self.ports.items(), strict=True):
            one["spec"] = template(port)["spec"] | {"nodeName": name} if kind == "pods" else {}
        return objects

    def kubectl(self, _verb, _kind, name, *_):
        self.ports[name] = self.new_port

    def kubectl_argv(self, *_):
        return ["sh", "-c", f'shift 2; exec {sys.executable} "$@"', "sh"]


@pytest.fixture
def listener():
    """A port on loopback, which is closed until it listens."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield bound


@pytest.fixture
def upgrade(monkeypatch):
    monkeypatch.setattr(peer_port, "POLL_INTERVAL", 0)
    monkeypatch.setattr(peer_port, "follow_rollout", lambda *_, **__: None)
    monkeypatch.setattr(peer_port, "roll_out", lambda mirrors, chart, *_, **__: mirrors.options.extend(chart))

    def run(mirrors, strategy="RollingUpdate"):
        daemonset = {"spec": {"template": template(mirrors.new_port), "updateStrategy": {"type": strategy}}}
        try_new_port(mirrors, [], daemonset, 1, stranded=())

    return run


def test_a_closed_port_stops_each_run_at_the_first_node_until_it_opens(upgrade, listener):
    port = listener.getsockname()[1]
    mirrors = Mirrors([OLD_PORT] * 3, port)

    for _ in range(2):
        with pytest.raises(click.ClickException, match=f"Allow UDP and TCP port {port} "):
            upgrade(mirrors)
    listener.listen()
    upgrade(mirrors)

    assert list(mirrors.ports.values()) == [OLD_PORT, OLD_PORT, port]
    assert mirrors.options.count("--set-string=updateStrategy.type=OnDelete") == 1


def test_a_port_that_is_open_only_for_tcp_stops_the_upgrade(upgrade, listener, monkeypatch):
    listener.listen()
    monkeypatch.setattr(peer_port, "MAX_ATTEMPTS", 1)
    monkeypatch.setattr(peer_port, "_SEND", "")  # A firewall drops the datagram.

    with pytest.raises(click.ClickException, match="UDP from n2 to n1: nothing has arrived"):
        upgrade(Mirrors([OLD_PORT] * 2, listener.getsockname()[1]))


def test_a_pod_that_cannot_listen_shows_nothing_about_udp(upgrade, listener):
    listener.listen()
    mirrors = Mirrors([OLD_PORT] * 2, listener.getsockname()[1])

    with socket.socket(type=socket.SOCK_DGRAM) as other_program:
        other_program.bind(listener.getsockname())
        upgrade(mirrors)

    assert list(mirrors.ports.values()) == [OLD_PORT, mirrors.new_port]


def test_the_first_node_may_return_to_the_old_port(upgrade, listener):
    listener.listen()
    port = listener.getsockname()[1]
    mirrors = Mirrors([port, 21501], port)

    upgrade(mirrors)

    assert mirrors.options == []


@pytest.mark.parametrize(
    ("ports", "strategy"),
    [([21501] * 2, "RollingUpdate"), ([OLD_PORT], "RollingUpdate"), ([OLD_PORT] * 2, "OnDelete")],
    ids=["same port", "one node", "the user replaces the pods"],
)
def test_other_upgrades_try_nothing(upgrade, ports, strategy):
    mirrors = Mirrors(ports, 21501)

    upgrade(mirrors, strategy)

    assert (list(mirrors.ports.values()), mirrors.options) == (ports, [])


def test_the_next_run_removes_only_the_installers_own_strategy():
    own = {"updateStrategy": {"type": "OnDelete"}}

    assert without_temporary(own) == own
    assert without_temporary(own | {"daemonsetAnnotations": {HOLD: "n3"}})["updateStrategy"] == {}
