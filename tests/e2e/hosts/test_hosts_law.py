"""After our edit, containerd tries the mirror, and then the hosts that it tried before, in the same way.

Real containerds resolve names through drawn directories. Every host records its requests and responds with
404, so the record shows the hosts' order, and each one's scheme, path, headers and certificates.
"""

import random
import shutil
import socket
import ssl
import subprocess
import textwrap
import threading
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer

import pytest

from e2e.hosts.trees import tree
from integration.net.wire.certificates import Authority
from lab.absent import not_run
from lab.containerd import BOTH, NEWEST, TOOLS
from lab.node import MIRROR_PORT
from lab.process import WAIT_TIMEOUT
from spegel_gossip.pullpath.hosts.certificate import new_identity
from spegel_gossip.pullpath.hosts.files import HostsConfig, remove_hosts, write_hosts
from spegel_gossip.pullpath.hosts.values import ConfigPath, RegistryUrl
from spegel_gossip.swim.address import Address

CONTAINERD_VERSIONS = BOTH
pytestmark = pytest.mark.differs_by_version
NODES = 1
K3S_RESOLVER = TOOLS / "resolver-2.1.5-k3s1" / "resolve"

RECORDED_MIRROR, REGISTRY, SERVER, *CACHES = RECORDED = range(7000, 7005)
DEAD_MIRROR = 7009
IDENTITY = new_identity(Address("127.0.0.1", RECORDED_MIRROR))
SETTINGS = (
    "skip_verify = true",
    'ca = "../authority.pem"',
    'client = [["../host.pem", "../host.key"]]',
    'capabilities = ["pull"]',
    "override_path = true",
)
SUBTABLES = ('header]\nx-team = "blue"', 'rewrite]\n"^team/(.*)" = "cache/$1"')


class Recorder(BaseHTTPRequestHandler):
    """Speaks both HTTP and HTTPS."""

    def __init__(self, connection, address, server):
        self.port = server.server_address[1]
        with suppress(OSError):
            is_tls = connection.recv(1, socket.MSG_PEEK) == b"\x16"
            server.record.append((self.port, "https" if is_tls else "http"))
            with server.tls.wrap_socket(connection, server_side=True) if is_tls else connection as stream:
                self.has_certificate = is_tls and bool(stream.getpeercert())
                super().__init__(stream, address, server)

    def do_HEAD(self):
        # After a 404 from any host, containerd also looks for a digest among the blobs.
        if "/manifests/" in self.path:
            self.server.record.append((self.port, self.path, self.headers["x-team"], self.has_certificate))
        self.send_error(404)

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def record(shared_lab):
    (node,), record = shared_lab.nodes, []
    (shared_lab.directory / "tls").mkdir()
    files = Authority(shared_lab.directory / "tls").issue("host", node.address)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(files.certificate, files.key)
    tls.load_verify_locations(files.authority)
    tls.verify_mode = ssl.CERT_OPTIONAL
    with ExitStack() as stack:
        for port in RECORDED:
            with node.namespace.entered():
                server = stack.enter_context(ThreadingTCPServer(("", port), Recorder))
            server.tls = (
                IDENTITY.server_context(clients=[IDENTITY.certificate]) if port == RECORDED_MIRROR else tls
            )
            server.record = record
            threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
            stack.callback(server.shutdown)
        yield record


def draw_file(rng, address, *, is_old):
    def url(port):
        return f"{rng.choice(['http', 'https'])}://{address}:{port}{rng.choice(['', '/v2', '/base'])}"

    def settings(table):
        subtables = [f"[{table}{one}" for one in SUBTABLES]
        return [one for one in (*SETTINGS, *subtables) if rng.random() < 0.3]

    servers = ['server = ""', f'server = "{url(SERVER)}"']
    lines = [rng.choice(servers) if rng.random() < 0.4 else '# server = "none"', *settings("")]
    inline = [] if is_old else [f'"{url(SERVER)}" = {{skip_verify = true}}']
    lines += rng.choice([[], [], ["[host]"], ["[host]", *inline]])
    for port in rng.sample(CACHES, rng.choice([0, 0, 1, 2])):
        table = f'host."{url(port)}"'
        lines += [f"[{table}]", *settings(f"{table}.")]
    return rng.choice(["\n", "\r\n"]).join([*lines, *rng.choice([[], [""]])])


def draw_directory(rng, hosts, registry, address, *, is_old):
    """Fill a hosts directory. It leaves out the exceptions in docs/reference/hosts-toml.md."""
    if rng.random() < 0.15:
        return
    folder = hosts / rng.choice(["_default", registry, f"{registry.replace(':', '_')}_"])
    folder.mkdir()
    text = draw_file(rng, address, is_old=is_old) if rng.random() < 0.8 else rng.choice([None, ""])
    if text and is_old and "[host" not in text:
        text += "\n[host]\n"
    if text is not None:
        (folder / "hosts.toml").write_text(text)
    if (not text or "[host" in text) and rng.random() < 0.5:
        for source, name in {"authority.pem": "ca.crt", "host.pem": "me.cert", "host.key": "me.key"}.items():
            shutil.copy(hosts / source, folder / name)


def hosts_tried(node, record, *command):
    record.clear()
    with node.namespace.entered():
        subprocess.run(command, capture_output=True, timeout=WAIT_TIMEOUT, check=False)
    return list(dict.fromkeys(record))


def k3s_resolver():
    if not K3S_RESOLVER.exists():
        not_run(f"there is no {K3S_RESOLVER}: scripts/make k3s-resolver builds it")
    return K3S_RESOLVER


def assert_law(lab, record, resolver, hosts, seed):
    (node,), rng = lab.nodes, random.Random(seed)
    registry = f"{rng.choice([node.address, node.address, '127.0.0.1'])}:{REGISTRY}"
    name = f"{registry}/team/app{rng.choice([':v1', f'@sha256:{seed:064x}'])}"
    mirrored = rng.choice([(), (), (RegistryUrl.parse(registry),)])
    shutil.copytree(lab.directory / "tls", hosts)
    draw_directory(rng, hosts, registry, node.address, is_old=lab.build.version.startswith("1."))

    def tried():
        return hosts_tried(node, record, *resolver, hosts, name)

    files, before = tree(hosts), tried()
    certificate = ["", IDENTITY.certificate, IDENTITY.certificate + IDENTITY.key][seed % 3]
    for port in (RECORDED_MIRROR, MIRROR_PORT, DEAD_MIRROR):
        mirror = Address("127.0.0.1", port)
        config = HostsConfig(
            hosts_dir=ConfigPath((hosts,)), mirror=mirror, registries=mirrored, certificate=certificate
        )
        write_hosts(config)
        after, context = tried(), (name, port, [file.read_text() for file in hosts.rglob("hosts.toml")])
        if port == RECORDED_MIRROR:
            connection, request, *after = after
            assert connection == (port, "https" if certificate else "http"), context
            assert (request[0], request[1].startswith("/v2/team/app/"), request[2]) == (port, True, None)
            assert request[3] == (IDENTITY.key in certificate), context
        assert after == before, context
    remove_hosts(config)
    assert tree(hosts) == files


MORE_SEEDS = [
    pytest.param(range(first, first + 30), marks=pytest.mark.matrix) for first in range(30, 300, 30)
]


@pytest.mark.parametrize("seeds", [range(30), *MORE_SEEDS], ids=str)
def test_the_hosts_behind_a_working_paused_or_dead_mirror_are_unchanged(running_lab, record, tmp_path, seeds):
    (node,), build = running_lab.nodes, running_lab.build
    node.cli("pause")
    resolvers = {"ctr": [build.ctr, "--address", node.containerd.socket, "content", "fetch", "--hosts-dir"]}
    if build.version == NEWEST:
        resolvers["k3s"] = [k3s_resolver()]

    for name, resolver in resolvers.items():
        for seed in seeds:
            assert_law(running_lab, record, resolver, tmp_path / f"{name}-{seed}", seed)


def test_on_k3s_indentation_does_not_bring_back_an_excluded_registry(shared_lab, record, tmp_path):
    (node,), hosts = shared_lab.nodes, tmp_path / "rancher/certs.d"
    registry, dead = f"{node.address}:{REGISTRY}", Address("127.0.0.1", DEAD_MIRROR)
    (hosts / registry).mkdir(parents=True)
    (file := hosts / registry / "hosts.toml").write_text(f'[host."http://{node.address}:{CACHES[0]}"]\n')
    write_hosts(HostsConfig(hosts_dir=ConfigPath((hosts,)), mirror=dead, certificate=IDENTITY.certificate))

    def ports():
        return {port for port, *_ in hosts_tried(node, record, k3s_resolver(), hosts, f"{registry}/app:v1")}

    assert ports() == {CACHES[0]}
    file.write_text(textwrap.indent(file.read_text(), "  "))
    assert REGISTRY not in ports()
