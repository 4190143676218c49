"""Two nodes with a mirror and one without, whose pulls through CRI are compared."""

import io
import itertools
import json
import ssl
import tarfile
from contextlib import closing
from pathlib import Path

import pytest

from integration.net.wire.certificates import Authority
from lab import images
from lab import node as lab_node
from lab.front import Front
from lab.kubelet import PullOutcome, back_off, enable_cri, pull
from lab.node import MIRROR_PORT
from lab.process import wait_until
from lab.registry import HOST
from lab.tokens import LOGIN, TokenService

REFUSED = PullOutcome(None)
SEEDS = itertools.count(3000)


def result(image):
    return PullOutcome(image.blobs[0].digest)


class Scene:
    """`holder` and `puller` run the mirror; `control` does not."""

    def __init__(self, lab, tokens):
        self.lab, self.registry, self.tokens = lab, lab.registry, tokens
        self.holder, self.puller, self.control = lab.nodes
        self.host, self.repository = HOST, f"team/app{next(SEEDS)}"

    def name(self, tag):
        return f"{self.host}/{self.repository}{'@' if ':' in tag else ':'}{tag}"

    def push(self, tag, image=None):
        image = image or images.image(next(SEEDS))
        self.registry.push(image, self.repository, tag)
        return image

    def hold(self, tag, image=None):
        image = self.push(tag, image)
        assert pull(self.holder, self.name(tag), LOGIN) == result(image)
        self.wait_known(self.name(tag), image)
        return image

    def wait_known(self, name, image):
        wait_until(
            lambda: self.puller.admin("/explain", image=name)["tag"]["digest"] == image.root.digest,
            what=f"the puller to learn of {name}",
            logs=[self.holder.log, self.puller.log],
        )

    def import_image(self, tag, image):
        entry = image.root.descriptor(annotations={"io.containerd.image.name": self.name(tag)})
        files = {f"blobs/sha256/{one.digest[7:]}": one.head for one in (*image.manifests, *image.blobs)}
        files["index.json"] = json.dumps({"schemaVersion": 2, "manifests": [entry]}).encode()
        files["oci-layout"] = b'{"imageLayoutVersion": "1.0.0"}'
        path = self.lab.directory / "import.tar"
        with tarfile.open(path, "w") as archive:
            for name, content in files.items():
                member = tarfile.TarInfo(name)
                member.size = len(content)
                archive.addfile(member, io.BytesIO(content))
        self.holder.containerd.ctr("images", "import", *self.lab.build.locally, "--all-platforms", str(path))
        self.puller.wait_holders(self.name(tag), "a")

    def wait_covered(self, tag, **options):
        self.puller.wait_covered(self.name(tag), **options)

    def compare(self, tag, login=LOGIN):
        """Pull with and without the mirror, and return the common outcome."""
        outcome = pull(self.puller, self.name(tag), login)
        assert outcome == pull(self.control, self.name(tag), login)
        return outcome

    def findings(self, node):
        return " ".join(one["summary"] for one in node.admin("/findings")["findings"])

    def restart_mirrors(self, *arguments):
        self.lab.end_nodes()
        self.lab.start_nodes(*arguments, nodes=[self.holder, self.puller])
        self.puller.wait_settled()


ATTEMPTS = 3
"""A pull and the kubelet's first two retries."""


class Bench(Scene):
    def __init__(self, lab, stack, monkeypatch, directory):
        super().__init__(
            lab, stack.enter_context(closing(TokenService(lab.registry.namespace, lab.directory)))
        )
        self._stack, self._monkeypatch, self.directory = stack, monkeypatch, directory
        self.authority = Authority(directory)

    def make_public(self):
        self.repository = f"public/{self.repository}"

    def reject_registry_on(self, node, target="REJECT"):
        rule = f"OUTPUT -d {self.registry.namespace.address} -j {target}".split()
        node.namespace.run("iptables", "-I", *rule)
        self._stack.callback(node.namespace.run, "iptables", "-D", *rule)

    def front(self, tls=None):
        return self._stack.enter_context(closing(Front(self.registry, tls)))

    def tls(self, **options):
        files = self.authority.issue("registry", self.registry.namespace.address, **options)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(files.certificate, files.key)
        return context

    def route(self, *urls, settings=""):
        """Write hosts.toml on all nodes. The last URL is the server."""
        for node in self.lab.nodes:
            lists_mirror = node is not self.control and not node.writes_hosts
            mirror = [f'[host."http://127.0.0.1:{MIRROR_PORT}"]\n'] if lists_mirror else []
            hosts = [f'[host."{url}"]\n{settings}\n' for url in urls[:-1]]
            # containerd 1.6 ignores a file that has no host table.
            text = "".join([f'server = "{urls[-1]}"\n{settings}\n[host]\n', *mirror, *hosts])
            (node.hosts / HOST / "hosts.toml").write_text(text)

    def start(self, *urls, settings="", arguments=()):
        self.route(*urls, settings=settings)
        self.restart_mirrors(*arguments)

    def set_for_containerd_alone(self, **environment):
        with pytest.MonkeyPatch.context() as patch:
            for name, value in environment.items():
                patch.setenv(name, str(value))
            enable_cri(self.lab.nodes)
        self._stack.callback(enable_cri, self.lab.nodes)
        # Without capabilities, as in a pod or the systemd unit, containerd's environment is unreadable.
        self._monkeypatch.setattr(lab_node, "_AS_IN_A_CONTAINER", ("setpriv", "--bounding-set=-all", "--"))

    def name_for_containerd_alone(self, host):
        """Put the registry into containerd's /etc/hosts, so that only the mirrors send DNS queries."""
        hosts = self.directory / "etc-hosts"
        hosts.write_text(f"127.0.0.1 localhost\n{self.registry.namespace.address} {host}\n")
        with pytest.MonkeyPatch.context() as patch:
            for node in self.lab.nodes:
                patch.setitem(node.namespace.files, Path("/etc/hosts"), hosts)
            enable_cri(self.lab.nodes)
        self._stack.callback(enable_cri, self.lab.nodes)

    def wait_surveyed(self, **options):
        """Wait for the survey of this repository. Images of earlier tests cause other surveys before it."""

        def is_surveyed():
            subjects = self.holder.saved_facts("public", "private")
            return f"{HOST}/{self.repository}" in {subject.split()[0] for subject in subjects}

        wait_until(is_surveyed, what="the repository's survey", logs=[self.holder.log], **options)

    def hold_then_move(self):
        self.hold("v1")
        self.wait_surveyed()
        return self.push("v1")

    def assert_covered(self, image):
        assert pull(self.control, self.name("v1"), LOGIN) == REFUSED
        outcomes = [REFUSED]
        while outcomes[-1] == REFUSED and len(outcomes) <= ATTEMPTS:
            if len(outcomes) > 1:
                back_off()
            outcomes.append(pull(self.puller, self.name("v1"), LOGIN))
        print(f"attempts: {len(outcomes) - 1}")  # noqa: T201
        assert outcomes[-1] == result(image), outcomes[-1].error
