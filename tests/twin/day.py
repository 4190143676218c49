"""A day in miniature for the chart's pod, from the install to the uninstall, beside a node with no mirror.

The node `mirrored` has the chart's defaults, and a containerd that discards layers and has its own login. The
node `peer` has the values for kubeadm, and containerd's defaults apart from a root behind a symbolic link.

What is due hourly or daily happens in two ways. Some images predate the install, so the cluster has no
record of a survey, which is therefore due. And each night moves the mirrors' timers on by 24 hours.
"""

import itertools
import re
import shutil
import time
from collections import Counter
from contextlib import closing, contextmanager
from dataclasses import replace

from kubelab.archives import write_archive
from lab import images
from lab.kubelet import back_off, enable_cri, pull, remove
from lab.page import read_page
from lab.platforms import CERTS, DISCARDS
from lab.process import run, wait_until
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores.containerd.config import ContainerdConfig
from spegel_gossip.stores.containerd.service import ContainerdService
from twin.internet import server_context
from twin.nodes import Twins
from twin.observers import ObservedInternet, ObservedNode
from twin.places import hosts_of
from twin.registry import LOGINS, TAG, Registry
from twin.scenario import Fault, Scenario, Setup, Story

STORY = Story(steps=(), access="public", twins_login="right", cache="full")
"""The cache is in no hosts.toml, and serves as a second registry."""

QUIET = 3.0
"""Seconds for which the test listens when nothing should happen."""


class _Nodes(Twins):
    node_type = ObservedNode

    def _platform(self, scenario, node, *, is_old):
        platform = super()._platform(scenario, node, is_old=is_old)
        if node == "peer":
            return replace(platform, root="/var/lib/data/containerd")
        return replace(platform, shipped=None, config_path=CERTS, settings=f"{DISCARDS}\n{platform.settings}")


def _describe(request):
    """Name a request by all that a registry's owner could care about, but not by its image."""
    path = re.sub(r"team/[\w-]+", "REPOSITORY", request.path)
    path = re.sub(rf"/(sha256:\w+|{TAG})$", lambda found: "/TAG" if found[1] == TAG else "/DIGEST", path)
    parts = [request.method, path, request.headers.get("range"), "with a login" if request.secrets else None]
    return " ".join(filter(None, parts))


class Day:
    def __init__(self, version, stack):
        self.actions = []
        """Lines of the form "PHASE: ACTION"."""

        nodes = self.nodes = _Nodes(Scenario((STORY,), Setup(platform="kubeadm")), version, stack)
        self.plain, self.mirrored, self.peer = nodes.all
        self.mirrors = (self.mirrored, self.peer)
        self.hosts = hosts_of(STORY, 1)
        self.registry = Registry(STORY, self.hosts, 1)
        self.internet = ObservedInternet({node.name: node.namespace for node in nodes.all}, stack)
        self.internet.registry = self.registry
        for role, host in self.hosts.items():
            files = nodes.authorities["public"].issue(role, host.address, hosts=(host.name,))
            self.internet.tls[role] = server_context(files)
            stack.enter_context(self.internet.serving(host))
        self.disk = self.mirrored.path("/var")
        run("mount", "-t", "tmpfs", "-o", "size=200m", "none", str(self.disk))
        stack.callback(run, "umount", "--lazy", str(self.disk))
        self.peer.path("/var/lib/containerd").symlink_to("data/containerd")
        self.imported = f"cluster.invalid/team/imported:{TAG}"
        self.elsewhere = self.push("elsewhere", at="cache")
        self._phase, self._taken = "", 0
        enable_cri(nodes.all)

    def run(self):
        old = self.push("old")
        assert pull(self.peer, old, LOGINS["right"]).image_id
        self._taken = len(self.registry.requests)
        files = [self._files(node) for node in self.mirrors]
        for name, phase in {
            "install": self._install,
            "pulls": lambda: self._pulls(old),
            "slow peer": self._slow_peer,
            "import": self._import,
            "outage": lambda: self._outage(old),
            "full disk": self._full_disk,
            "night": self._night,
            "pause": lambda: self._pause(old),
            "resume": self._resume,
            "uninstall": self._uninstall,
        }.items():
            self._phase = name
            phase()
            self._collect()
        assert [self._files(node) for node in self.mirrors] == files

    def push(self, name, *, at="registry", is_large=False):
        self.registry.push(f"team/{name}", is_large=is_large)
        return f"{self.hosts[at].name}/team/{name}:{TAG}"

    def pull(self, node, name, login="right"):
        """Pull on a node and on the one with no mirror, record the differences, and return the image's ID."""
        self._collect()
        outcome, expected = (pull(one, name, LOGINS[login]) for one in (node, self.plain))
        remove(self.plain, name)
        pulls = self._collect(is_pulling=True)
        sent, usual = (Counter(_describe(r) for r in pulls if r.node == n.name) for n in (node, self.plain))
        for request in sent - usual:
            self._note(f"containerd {'repeats' if request in usual else 'adds'} {request}")
        downloads = {one.step for one in pulls if one.node == node.name and one.status == 200}
        if outcome.image_id and "manifest" in downloads and "blobs" not in downloads:
            self._note("containerd downloads only the manifest")
        if outcome != expected:
            self._note(f"a pull {'succeeds' if outcome.image_id else 'fails'} only with the mirror")
        return outcome.image_id

    def _note(self, action):
        self.actions.append(f"{self._phase}: {action}")

    def _collect(self, *, is_pulling=False):
        """Record the actions since the last call, and return the requests that pods may have caused."""
        requests = self.registry.requests[self._taken :]
        self._taken += len(requests)
        pulls = [one for one in requests if is_pulling and one.sender == "pull"]
        for request in requests:
            if not (is_pulling and request.sender == "pull"):
                sender = {"probe": "the mirror", "test": "a test pull", "pull": "something"}[request.sender]
                self._note(f"{sender} sends {_describe(request)}")
        while self.internet.actions:
            self._note(self.internet.actions.pop(0))
        known = {f"contacts {host.address}:443" for host in self.hosts.values()} | {"contacts 127.0.0.1:53"}
        for node, other in (self.mirrors, self.mirrors[::-1]):
            for action in node.take_actions():
                if action not in known:  # The servers record what arrives there.
                    self._note(action.replace(other.address, "PEER"))
        return pulls

    def _has_seen(self, pattern):
        self._collect()
        return any(re.match(f"{self._phase}: .*{pattern}", action) for action in self.actions)

    def _wait_for(self, pattern):
        wait_until(lambda: self._has_seen(pattern), what=pattern, logs=[node.log for node in self.mirrors])

    def _wait_for_survey(self, name):
        def is_surveyed():
            probes = (one for one in self.registry.requests if one.is_probe and one.status == 200)
            return any(f"/{one.repository}:" in name and one.step == "name" for one in probes)

        wait_until(is_surveyed, what=f"a survey of {name}", logs=[node.log for node in self.mirrors])

    def _hold(self, name):
        assert self.pull(self.peer, name)
        self.mirrored.wait_holders(name, "peer")
        self._wait_for_survey(name)
        return name

    @contextmanager
    def _failing(self, fault):
        for node in self.nodes.all:
            self.registry.set_faults((fault,), node.name)
        yield
        for node in self.nodes.all:
            self.registry.set_faults((), node.name)

    def _files(self, node):
        """Leave out directories, because those that the kubelet creates for the pod's mounts remain."""
        paths = (path for path in node.path("/etc").rglob("*") if path.is_symlink() or path.is_file())
        return {path: path.readlink() if path.is_symlink() else path.read_bytes() for path in paths}

    def _install(self):
        for node in self.mirrors:
            self.nodes.start_mirror(node)
        self.nodes.wait_for_cluster()
        self._wait_for_survey(f"/team/old:{TAG}")

    def _pulls(self, old):
        self.mirrored.wait_holders(old, "peer")
        assert self.pull(self.mirrored, old)
        new = self.push("new")
        assert self.pull(self.mirrored, new)
        self._wait_for_survey(new)
        wait_until(lambda: self._lists(new), what="the status page to list the image")
        self._leave_corrupt_download()

    def _lists(self, name):
        _, body = read_page(self.mirrored.path("/var/lib/spegel-gossip"), "/api/cluster-images.json")
        return name.encode() in body

    def _leave_corrupt_download(self):
        """As a pull does. Its lease keeps containerd from collecting the download before the mirror can."""
        blob = Descriptor(Digest.of(b"right"), 5, images.LAYER)
        with closing(ContainerdService(ContainerdConfig(address=self.mirrored.containerd.socket))) as service:
            service.create_lease("pull")
            with closing(service.writer(blob, lease="pull")) as writer:
                writer.ref = f"layer-{blob.digest}"
                writer.open()
                writer.write(b"wrong")
            self._wait_for("Content/Abort")
            service.delete_lease("pull")

    def _slow_peer(self):
        """A mirror that is short of CPU time takes no sample, so pods pull until one has."""
        numbers = itertools.count()

        def is_sampled():
            name = self._hold(self.push(f"large-{next(numbers)}", is_large=True))
            with self.nodes.slow_peer(100_000):
                assert self.pull(self.mirrored, name)
            return self._has_seen("the mirror sends GET /v2/REPOSITORY/blobs/")

        wait_until(is_sampled, what="a sample", logs=[self.mirrored.log])

    def _import(self):
        write_archive(images.image("imported"), archive := self.nodes.directory / "image.tar", self.imported)
        self.peer.containerd.ctr("images", "import", *self.peer.containerd.build.locally, str(archive))
        self.mirrored.wait_holders(self.imported, "peer")
        assert self.pull(self.mirrored, self.imported, "none")

    def _outage(self, old):
        assert not self.pull(self.mirrored, self.push("refused"), "wrong")
        with self._failing(Fault(503, "authorized")):
            assert not self.pull(self.mirrored, old)
            back_off()
            assert self.pull(self.mirrored, old)
        with self._failing(Fault(503)):
            assert self.pull(self.mirrored, old)
        assert self.pull(self.mirrored, old)
        # The transfer service cannot test for a lost route, so CRI does.
        with self._failing(Fault("no route")):
            self.pull(self.mirrored, old)
            back_off()
            assert self.pull(self.mirrored, old)
        assert self.pull(self.mirrored, old)

    def _full_disk(self):
        usage = shutil.disk_usage(self.disk)
        (filler := self.disk / "filler").write_bytes(bytes(usage.free - usage.total // 10))
        self._wait_for("Leases/Delete")
        filler.unlink()

    def _night(self):
        for node in self.mirrors:
            node.skip_a_day()
        self.nodes.wait_for_cluster()
        time.sleep(QUIET)

    def _pause(self, old):
        self._phase = "pausing"
        self.mirrored.cli("pause")
        self._collect()
        self._phase = "pause"
        for node in self.mirrors:
            assert not [*node.path(CERTS).glob("*/hosts.toml")]
        assert self.pull(self.mirrored, self.elsewhere)
        assert not self.pull(self.mirrored, old, "wrong")
        assert not self.pull(self.mirrored, self.imported, "none")
        with self._failing(Fault(503)):
            assert not self.pull(self.mirrored, old)
        self.mirrored.stop()
        self.mirrored.restart_container()
        self._night()

    def _resume(self):
        self.mirrored.cli("resume")
        self._wait_for_survey(self.elsewhere)

    def _uninstall(self):
        assert "spegel-gossip/seen" in self.mirrored.containerd.ctr("content", "ls")
        for node in self.mirrors:
            node.stop()
            node.begin_cleanup()
        for node in self.mirrors:
            wait_until(lambda n=node: "cleanup is done" in n.log.read_text(), what="cleanup", logs=[node.log])
            for kind in ("content", "images", "leases", "snapshots"):
                assert "spegel-gossip" not in node.containerd.ctr(kind, "ls")
