"""The three nodes of a scenario: the twin without a mirror, the twin with one, and that twin's peer."""

import base64
import os
import re
import shutil
import tempfile
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

from integration.net.wire.certificates import Authority
from lab.containerd import Containerd, containerd_build
from lab.kubelet import enable_cri
from lab.network import Network
from lab.node import PEER_PORT, Node
from lab.platforms import CERTS, DISCARDS, PLATFORMS
from lab.process import run
from lab.shipped import ShippedNode
from spegel_gossip.stores.containerd.config import ContainerdConfig
from spegel_gossip.stores.containerd.service import ContainerdService
from twin.hosts_files import CLIENT_FILE
from twin.places import NETWORKS, PROXY_ADDRESS, PROXY_PORT, hosts_of
from twin.registry import LOGINS, NODE_TOKEN
from twin.scenario import DNS_TIMEOUT, Setup

_HEADERS = {"X-Team": "payments", "Authorization": NODE_TOKEN, "User-Agent": "fleet/1.0"}


class TwinNode(ShippedNode):
    def __init__(self, lab, host, platform, setup):
        super().__init__(lab, host, platform)
        self.certs = (platform.config_path or CERTS).partition(":")[0]
        self.provisioned = {}
        """The files that the stories have put under `certs`."""

        self._setup = setup
        self.more_flags = () if setup.policy == "public" else (f"--resolve-policy=.={setup.policy}",)
        for family, is_v6 in (("-4", False), ("-6", True)):
            networks = (one for one in (*NETWORKS, f"{PROXY_ADDRESS}/32") if (":" in one) == is_v6)
            routes = "".join(f"route add local {network} dev lo\n" for network in networks)
            run("ip", family, "-n", self.namespace.name, "-batch", "-", input_text=routes)
        self.block({})

    def on_node(self, *argv):
        """Give containerd, and nothing else on the node, the proxy."""
        if self._setup.proxy != "none" and argv[0] == str(self.containerd.build.daemon):
            proxy = f"http://{PROXY_ADDRESS}:{PROXY_PORT}"
            argv = ("env", f"HTTPS_PROXY={proxy}", f"HTTP_PROXY={proxy}", *argv)
        return super().on_node(*argv)

    def block(self, verdicts):
        """Replace the firewall. `verdicts` has "refused" or "dropped" by address and port."""
        if self._setup.proxy == "required":
            verdicts = {(network, None): "dropped" for network in NETWORKS} | verdicts
        for program, is_v6 in (("iptables-restore", False), ("ip6tables-restore", True)):
            rules = [
                f"-A INPUT -d {address} -p tcp {f'--dport {port}' if port else ''} "
                + ("-j DROP" if verdict == "dropped" else "-j REJECT --reject-with tcp-reset")
                for (address, port), verdict in verdicts.items()
                if (":" in address) == is_v6
            ]
            text = "\n".join(["*filter", ":INPUT ACCEPT [0:0]", *rules, "COMMIT", ""])
            run("ip", "netns", "exec", self.namespace.name, program, input_text=text)

    def replace_file(self, name, text):
        """Write a file as an editor or a playbook does, with a new inode."""
        self.write(f"{name}.new", text)
        self.path(f"{name}.new").rename(self.path(name))

    def contents(self):
        """Return the names of the images and of the unfinished downloads."""
        with closing(self._service()) as service:
            return {one.name for one in service.images()} | {one.ref for one in service.ingests()}

    def failed_pulls(self):
        return len(re.findall(r'level=error msg="PullImage \S+ failed"', self.containerd.log.read_text()))

    def clear(self):
        """Remove all images, and what failed pulls have left."""
        with closing(self._service()) as service:
            for image in service.images():
                service.delete_image(image.name)
            for ingest in service.ingests():
                service.abort(ingest.ref)
            service.collect_garbage()
        # Wrong bytes that are left in a download would fail every later pull of that blob.
        for download in self.containerd.content.glob("ingest/*"):
            shutil.rmtree(download, ignore_errors=True)

    def _service(self):
        return ContainerdService(ContainerdConfig(address=self.containerd.socket))


class Twins:
    node_type = TwinNode

    def __init__(self, scenario, version, stack):
        build, network = containerd_build(version), stack.enter_context(Network())
        self.directory = Path(tempfile.mkdtemp(prefix=f"{network.prefix}-"))
        stack.callback(shutil.rmtree, self.directory, ignore_errors=True)
        self.authorities = {name: Authority(self.directory, name) for name in ("public", "node", "private")}
        (key := self.directory / "key").write_bytes(base64.b64encode(os.urandom(32)))
        (hosts := self.directory / "hosts").write_text("127.0.0.1 localhost\n")
        registry = SimpleNamespace(hosts_file=hosts, authority=self.authorities["public"].path)
        lab = SimpleNamespace(build=build, key=key, registry=registry)
        self.all = []
        for number, name in enumerate(("plain", "mirrored", "peer"), 11):
            namespace, directory = network.add(name, number, open_ports=[PEER_PORT]), self.directory / name
            containerd = Containerd(build, namespace, directory, directory)
            host = Node(name, namespace, containerd, directory, directory, key)
            platform = self._platform(scenario, name, is_old=build.version.startswith("1."))
            self.all.append(self.node_type(lab, host, platform, scenario.setup))
            stack.callback(self.all[-1].delete)
        self.plain, self.mirrored, self.peer = self.all

    def _platform(self, scenario, node, *, is_old):
        setup, platform = scenario.setup, PLATFORMS[scenario.setup.platform]
        settings = {platform.settings, DISCARDS * setup.discards_layers}
        if setup.downloads != Setup.downloads:
            settings.add(f"max_concurrent_downloads = {setup.downloads}")
        is_version_2 = is_old or setup.is_old_format
        if is_version_2 and DISCARDS in settings:
            settings ^= {DISCARDS, f"containerd.{DISCARDS}"}
        if is_version_2 and setup.platform == "eks":
            # EKS's file has this table, without which containerd 2.x drops the setting above.
            settings.add('containerd.runtimes.runc.runtime_type = "io.containerd.runc.v2"')
        lines = sorted(settings)
        plugin = "io.containerd." + ("grpc.v1.cri" if is_version_2 else "cri.v1.images")
        client = self.authorities["private"].issue(node, "127.0.0.1")
        files = {CLIENT_FILE: client.certificate.read_text() + client.key.read_text()}
        if setup.header != "none":
            table = f'[plugins."{plugin}".registry.headers]\n{setup.header} = ["{_HEADERS[setup.header]}"]'
            if setup.is_header_in_drop_in:
                files["/etc/containerd/conf.d/headers.toml"] = f"version = 3\n{table}\n"
            else:
                lines.append(table)
        for number, story in enumerate(scenario.stories, 1):
            if login := LOGINS.get(story.own_login(node)):
                host, (user, password) = hosts_of(story, number)["registry"].authority, login
                lines.append(f'[plugins."{plugin}".registry.configs."{host}".auth]')
                lines.append(f'username = "{user}"\npassword = "{password}"')
        if setup.transfer_downloads != Setup.transfer_downloads and not is_old:
            lines.append('[plugins."io.containerd.transfer.v1.local"]')
            lines.append(f"max_concurrent_downloads = {setup.transfer_downloads}")
        # An operator who has files in certs.d has made containerd read them.
        has_files = any(one.hosts_file != "none" or one.trust == "ca.crt" for one in scenario.stories)
        files |= {
            "/etc/ssl/certs/node.pem": self.authorities["node"].path.read_text(),
            "/etc/resolv.conf": f"nameserver 127.0.0.1\nsearch .\noptions timeout:{DNS_TIMEOUT} attempts:2\n",
        }
        return replace(
            platform,
            config_path=platform.config_path or CERTS * (has_files or is_old),
            settings="\n".join(lines),
            files=files,
            version=2 if setup.is_old_format else platform.version,
        )

    def boot(self):
        enable_cri(self.all)
        for node in (self.mirrored, self.peer):
            self.start_mirror(node)
        self.wait_for_cluster()

    def start_mirror(self, node):
        node.start(seeds=[one.address for one in (self.mirrored, self.peer) if one is not node])

    @contextmanager
    def slow_peer(self, bytes_a_second):
        self.peer.namespace.trickle(PEER_PORT, bytes_a_second)
        try:
            yield
        finally:
            self.peer.namespace.lift_bandwidth_limit()

    def wait_for_cluster(self):
        for node in (self.mirrored, self.peer):
            node.wait_ready()
        for node in (self.mirrored, self.peer):
            node.wait_members("mirrored", "peer")
            node.wait_settled()
