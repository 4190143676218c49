"""nerdctl, ctr and Docker on a lab node that has an /etc of its own, because their paths there are fixed."""

import base64
import json
import re
import shutil
from contextlib import contextmanager
from pathlib import Path

from lab.absent import not_run
from lab.containerd import TOOLS
from lab.process import CommandError, Process, run, wait_until
from lab.registry import HOST

CERTS, DOCKER_CERTS = "/etc/containerd/certs.d", "/etc/docker/certs.d"

_COPIED = ("passwd", "group", "nsswitch.conf", "os-release", "ld.so.cache", "hosts")

NEWEST_NERDCTL = "2.4.5"

KUBESPRAYS_NERDCTL = "2.2.2"
"""It looks up a pull's directory itself, which the aliases exist for. From 2.3, containerd does that."""


def make_etc(node):
    """Return a new, minimal /etc for a node."""
    etc = node.directory / "etc"
    shutil.rmtree(etc, ignore_errors=True)
    for name in ("containerd/certs.d", "docker/certs.d", "ssl/certs"):
        (etc / name).mkdir(parents=True)
    for name in _COPIED:
        shutil.copy(Path("/etc", name), etc)
    shutil.copytree("/etc/alternatives", etc / "alternatives", symlinks=True)
    return etc


class Client:
    """A program that pulls into one namespace of the node's containerd, and reads one hosts directory."""

    namespace = "k8s.io"
    hosts_dir = CERTS

    def __init__(self, node):
        self.node = node
        self.logins = node.directory / "logins"

    @contextmanager
    def running(self, _etc, **_settings):
        yield

    def log_out(self):
        shutil.rmtree(self.logins, ignore_errors=True)

    def log_in(self, user, password):
        self.run("login", "--username", user, "--password", password, HOST)

    def keep_login(self, user, password):
        """Store a login unchecked. nerdctl 2.2 cannot log in at a `server` without a port."""
        auth = {"auth": base64.b64encode(f"{user}:{password}".encode()).decode()}
        self.logins.mkdir(exist_ok=True)
        (self.logins / "config.json").write_text(json.dumps({"auths": {HOST: auth}}))

    def pull(self, name):
        return self.run("pull", name)

    def push(self, source, name):
        self.run("tag", source, name)
        self.run("push", name)


class Nerdctl(Client):
    def __init__(self, node, version=NEWEST_NERDCTL):
        super().__init__(node)
        self._program = TOOLS / f"nerdctl-{version}/nerdctl"
        if not self._program.exists():
            not_run(f"there is no {self._program}: scripts/make nerdctl {version} builds it")

    def run(self, *arguments):
        node = self.node
        places = f"--address={node.containerd.socket}", f"--data-root={node.directory}/nerdctl"
        program = "env", f"DOCKER_CONFIG={self.logins}", str(self._program)
        return node.namespace.run(*program, *places, f"--namespace={self.namespace}", *arguments)


class Ctr(Client):
    """ctr has no command to log in, and takes the login with each command instead."""

    namespace = "default"
    _login = ()

    def run(self, *arguments):
        containerd = self.node.containerd
        program = str(containerd.build.ctr), "--address", str(containerd.socket)
        return self.node.namespace.run(*program, "--namespace", self.namespace, "images", *arguments)

    def log_out(self):
        self._login = ()

    def log_in(self, user, password):
        self._login = "--user", f"{user}:{password}"

    keep_login = log_in

    def pull(self, name):
        return self.run("pull", "--hosts-dir", CERTS, *self._login, name)

    def push(self, source, name):
        self.run("push", "--hosts-dir", CERTS, *self._login, name, source)


class Docker(Client):
    """Docker with the containerd image store."""

    namespace = "moby"
    hosts_dir = DOCKER_CERTS

    _MOUNTS = (
        'mount -t tmpfs none /run; mount --bind "$1" /etc; unset SSL_CERT_FILE; shift; exec dockerd "$@"'
    )

    @contextmanager
    def running(self, etc, *flags, **settings):
        if not shutil.which("dockerd") or int(re.search(r"\d+", run("dockerd", "--version"))[0]) < 28:
            not_run("dockerd 28 or later is not on PATH (scripts/make docker)")
        node = self.node
        settings |= {
            "features": {"containerd-snapshotter": True},
            "containerd": str(node.containerd.socket),
            "hosts": [f"unix://{node.directory}/docker.sock"],
            "data-root": str(node.directory / "docker"),
            "bridge": "none",
            **dict.fromkeys(["iptables", "ip6tables", "ip-forward", "userland-proxy"], False),
        }
        (etc / "docker/daemon.json").write_text(json.dumps(settings))
        # `ip netns exec` would remount /sys without the cgroups that dockerd requires.
        argv = ["nsenter", f"--net=/run/netns/{node.namespace.name}", "unshare", "--mount"]
        daemon = Process(
            [*argv, "sh", "-ec", self._MOUNTS, "sh", str(etc), *flags], log=node.directory / "dockerd.log"
        )
        try:
            wait_until(self._is_serving, what="dockerd", logs=[daemon.log], still_possible=daemon.is_running)
            yield
        finally:
            daemon.stop()

    def run(self, *arguments):
        host = f"--host=unix://{self.node.directory}/docker.sock"
        return run("docker", host, f"--config={self.logins}", *arguments)

    def _is_serving(self):
        return succeeds(self.run, "version")


def succeeds(command, *arguments):
    try:
        command(*arguments)
    except CommandError:
        return False
    return True
