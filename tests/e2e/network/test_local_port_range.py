"""A node whose range of source ports includes the mirror's ports."""

import json
import socket
import subprocess
from contextlib import ExitStack

import pytest

from kube.documents import command
from lab.network import Network
from lab.node import PROGRAM
from lab.process import WAIT_TIMEOUT, Process, wait_until
from spegel_gossip.config import NodeConfig
from spegel_gossip.diagnostics.doctor.machine import examine
from spegel_gossip.errors import ConfigError
from spegel_gossip.net.wire.sockets import open_peer_sockets
from spegel_gossip.node.listeners import listen

DEFAULTS = NodeConfig(plaintext=True)
TCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM


@pytest.fixture
def node():
    with Network() as network:
        yield network.add("tuned", 2, open_ports=())


def tune(node, port_range, reserved=""):
    settings = f"net.ipv4.ip_local_port_range={port_range}", f"net.ipv4.ip_local_reserved_ports={reserved}"
    node.run("sysctl", "-w", *settings)


def connect_from(stack, node, port, kind, host="127.0.0.1"):
    """Make the kernel choose `port` for an outgoing connection."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    stack.enter_context(socket.create_server((host, 443), family=family))
    tune(node, f"{port} {port}")
    client = stack.enter_context(socket.socket(family, kind))
    client.connect((host, 443))
    tune(node, "1024 65535", "8000-8010")
    return client


def start_error(port):
    with pytest.raises(ConfigError) as raised:  # noqa: PT012 - one call or the other
        if port == DEFAULTS.peer_listen.port:
            open_peer_sockets("::", port)
        else:
            listen("--registry-listen", DEFAULTS.registry_listen)
    return str(raised.value)


@pytest.mark.parametrize(
    ("port", "kind", "host"), [(21500, TCP, "127.0.0.1"), (21501, TCP, "::1"), (21501, UDP, "127.0.0.1")]
)
def test_an_outgoing_connection_is_named_as_the_cause(node, tmp_path, port, kind, host):
    settings = {"cluster_key_file": None, "store": "layout", "state_dir": tmp_path}
    with node.entered(), ExitStack() as stack:
        connect_from(stack, node, port, kind, host)
        error, [failure] = start_error(port), [one for one in examine(settings) if one.level == "fail"]
        tune(node, "1024 65535", "21500-21503")
        after_reserving = start_error(port)

    for text in (error, f"{failure.summary} {failure.remedy}"):
        assert "an outgoing connection holds the port" in text
        assert f"ip_local_reserved_ports=8000-8010,{port}`" in text
        assert command("docs/tasks/network.md", "sysctl -p").split()[-1] in text
    assert "affects only new connections" in after_reserving


def test_a_listener_is_still_the_cause_if_it_has_connections(node):
    tune(node, "1024 65535")
    with node.entered(), socket.create_server(("127.0.0.1", 21500)) as server:
        socket.create_connection(server.getsockname()).close()
        assert "stop the process" in start_error(21500)


def test_doctor_warns_until_the_ports_are_reserved_or_out_of_range(node, tmp_path):
    state = f"--state-dir={tmp_path}"
    mirror = Process(
        node.argv(str(PROGRAM), "run", "--plaintext", "--store=layout", state), log=tmp_path / "log"
    )

    def remedies(port_range, reserved):
        tune(node, port_range, reserved)
        output = subprocess.run(
            [PROGRAM, "doctor", "--json", state], capture_output=True, timeout=WAIT_TIMEOUT, check=False
        ).stdout
        return [one["remedy"] for one in json.loads(output)["findings"] if "port_range" in one["summary"]]

    try:
        wait_until((tmp_path / "admin.sock").exists, what="the mirror", logs=[mirror.log])
        assert "ip_local_reserved_ports=21501,21500,21502`" in remedies("1024 65535", "21501")[0]
        assert remedies("1024 65535", "80,21500-21503") == remedies("21503 65535", "") == []
    finally:
        mirror.kill()
