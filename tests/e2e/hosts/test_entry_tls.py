"""TLS between containerd and its mirror, with the certificate inside hosts.toml."""

import itertools
import shutil
import socket
import textwrap
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace

import pytest

from lab import images
from lab.built import previous_mirror
from lab.capture import capture
from lab.containerd import BOTH
from lab.kubelet import pull
from lab.node import MIRROR_PORT, PROGRAM
from lab.process import wait_until
from lab.registry import HOST
from spegel_gossip.pullpath.hosts.certificate import new_identity
from spegel_gossip.pullpath.hosts.files import HostsConfig, remove_hosts, write_hosts
from spegel_gossip.pullpath.hosts.values import ConfigPath
from spegel_gossip.swim.address import Address

NODES = 2
IS_STOCK = True
CONTAINERD_VERSIONS = BOTH
pytestmark = pytest.mark.differs_by_version

MIRROR = Address("127.0.0.1", MIRROR_PORT)
SECRET = ("lab", "the-pods-own-password")
_seeds = itertools.count(16_900)


@pytest.fixture(autouse=True)
def _private_registry(lab):
    lab.registry.start(is_private=True)
    lab.registry.tokens.login = SECRET
    for node in lab.nodes:
        for folder in node.hosts.iterdir():
            shutil.rmtree(folder)


def new_image(lab):
    image = images.image(seed := next(_seeds), [100_000])
    return lab.registry.push(image, f"team/payroll{seed}", "v1"), image


def is_shared(lab):
    """Return whether node b gets a new image of node a without a blob from the registry."""
    (a, b), (name, image) = lab.nodes, new_image(lab)
    assert pull(a, name, SECRET).error == ""
    b.wait_holders(name, "a")
    lab.registry.forget()
    assert pull(b, name, SECRET).error == ""
    return lab.registry.blob_bytes(image) == 0


@contextmanager
def other_listener(node, context):
    """Take the mirror's port, and yield what each connection has sent after any handshake."""
    received = []

    def serve(listener):
        with suppress(OSError):
            while True:
                connection, data = listener.accept()[0], b""
                with suppress(OSError), connection:
                    connection.settimeout(5)
                    with context.wrap_socket(connection, server_side=True) if context else connection as peer:
                        data = peer.recv(65_536)
                        peer.sendall(b'HTTP/1.1 401 No\r\nWWW-Authenticate: Basic realm="x"\r\n\r\n')
                received.append(data)

    with node.namespace.entered():
        listener = socket.create_server((MIRROR.host, MIRROR.port))
    with listener, ThreadPoolExecutor() as threads:
        threads.submit(serve, listener)
        try:
            yield received
        finally:
            listener.shutdown(socket.SHUT_RDWR)


@pytest.mark.parametrize("has_tls", [False, True])
def test_a_program_that_takes_a_killed_mirrors_port_gets_no_request(lab, has_tls):
    node, (name, _) = lab.nodes[0], new_image(lab)
    lab.start_nodes(nodes=[node])
    node.kill()

    with other_listener(node, new_identity(MIRROR).server_context() if has_tls else None) as received:
        assert pull(node, name, SECRET).error == ""

    assert received, "containerd has not tried the port"
    assert [data for data in received if b"HTTP/" in data] == []


def test_a_capture_of_loopback_holds_no_name_layer_or_password(lab):
    (a, b), (name, image) = lab.nodes, new_image(lab)
    lab.start_nodes("--resolve-policy=.*=login")
    assert pull(a, name, SECRET).error == ""
    b.wait_holders(name, "a")
    lab.registry.forget()

    with capture(b.namespace, "lo") as packets:
        assert pull(b, name, SECRET).error == ""

    captured, layer = b"".join(packets), image.blobs[1]
    assert lab.registry.blob_bytes(image) == 0
    assert len(captured) > layer.size
    secrets = b"payroll", layer.digest.encode(), layer.head[1536:1600], SECRET[1].encode()
    assert [secret for secret in secrets if secret in captured] == []
    wait_until(lambda: b.saved_facts("granted"), what="the grant, for which the mirror has had the password")


EDITS = {
    "indented": lambda text: textwrap.indent(text, "  "),
    "indented with tabs": lambda text: textwrap.indent(text, "\t"),
    "with CRLF": lambda text: text.replace("\n", "\r\n"),
    "without indentation": lambda text: "".join(line.lstrip(" ") for line in text.splitlines(keepends=True)),
    "without comments": lambda text: "".join(f"{line.partition('#')[0]}\n" for line in text.splitlines()),
    "with a byte-order mark": lambda text: f"\ufeff{text}",
    "emptied": lambda _text: "",
}


def test_no_edit_of_the_layout_fails_a_pull_while_the_mirror_is_dead(lab):
    node = lab.nodes[1]
    lab.start_nodes()
    node.kill()
    file = node.hosts / "_default/hosts.toml"
    written = file.read_text()

    for name, edit in EDITS.items():
        file.write_text(edit(written))
        assert pull(node, new_image(lab)[0], SECRET).error == "", name

    file.write_text(EDITS["indented"](written))
    node.start()
    node.wait_ready()
    node.wait_members("a", "b")
    assert is_shared(lab)


@pytest.mark.matrix
def test_no_pull_fails_while_the_entry_comes_and_goes(lab):
    node, (name, _) = lab.nodes[0], new_image(lab)
    config, done = HostsConfig(hosts_dir=ConfigPath((node.hosts,)), mirror=MIRROR), threading.Event()

    def errors():
        return [pull(node, name, SECRET).error for _ in iter(done.is_set, True)]

    with ThreadPoolExecutor() as threads:
        pullers = [threads.submit(errors) for _ in range(3)]
        try:
            for _ in range(40):
                identity = new_identity(MIRROR)
                write_hosts(replace(config, certificate=identity.certificate + identity.key))
                remove_hosts(config)
        finally:
            done.set()

    assert {error for one in pullers for error in one.result()} == {""}


@pytest.mark.matrix
def test_the_commands_keep_a_running_mirrors_entry_and_replace_a_dead_ones(lab):
    node, hosts_dir = lab.nodes[1], f"--hosts-dir={lab.nodes[1].hosts}"
    lab.start_nodes()
    assert "nothing to change" in node.cli("hosts", "write", hosts_dir)
    assert [one["state"] for one in node.cli_json("hosts", "show", hosts_dir)["entries"]] == ["current"]

    node.kill()
    node.start("--no-write-hosts")
    node.wait_ready()
    assert "the certificate of an earlier mirror" in str(node.admin("/findings"))

    node.cli("hosts", "write", hosts_dir)
    assert "has no TLS" in str(node.admin("/findings"))
    assert not is_shared(lab), "an entry without the key gets no private image"
    lab.registry.start()
    assert is_shared(lab)


@pytest.mark.matrix
def test_an_upgrade_and_a_rollback_after_a_kill_keep_sharing_and_leave_no_trace(lab):
    node, previous = lab.nodes[1], previous_mirror()
    (node.hosts / HOST).mkdir()
    (file := node.hosts / HOST / "hosts.toml").write_text(original := f'server = "https://{HOST}"\n')
    file.chmod(0o644)
    lab.start_nodes(nodes=lab.nodes[:1])

    for environment in (previous, {}, previous, {}):
        node.start(seeds=[lab.nodes[0].address], environment=environment)
        node.wait_ready()
        node.wait_members("a", "b")
        assert file.read_text().count("BEGIN CERTIFICATE") == (1 if environment == previous else 2)
        assert is_shared(lab)
        node.kill()
        assert pull(node, new_image(lab)[0], SECRET).error == ""

    variables = [f"{name}={value}" for name, value in previous.items()]
    node.namespace.run("env", *variables, str(PROGRAM), "hosts", "remove", f"--hosts-dir={node.hosts}")
    assert ([*node.hosts.iterdir()], file.read_text()) == ([file.parent], original)
    assert file.stat().st_mode & 0o777 == 0o644
