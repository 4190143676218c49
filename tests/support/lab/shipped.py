"""A lab node whose mirror gets only what the rendered chart or the systemd unit gives it.

The node has its own /etc, /var and /run, so containerd runs at its platform's paths. A pod is a chroot in a
PID namespace and a cgroup, with Python, this checkout and the rendered mounts.
"""

import configparser
import copy
import json
import os
import re
import shlex
import shutil
import sys
import tomllib
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path

import yaml

from lab import images
from lab.absent import not_run
from lab.cgroups import ROOT as CGROUPS
from lab.cgroups import Cgroup, mount_version_2
from lab.containerd import TOOLS, Containerd
from lab.kubelet import enable_cri, pull
from lab.node import PROGRAM, Node
from lab.platforms import DEPLOY
from lab.process import CommandError, Process, run, wait_until
from lab.stock_registry import SYSTEM_CAS

_NOBODY = 65534
_OWN = ("/etc", "/var", "/run")
_IMAGE = (
    "/usr",
    "/bin",
    "/sbin",
    "/etc/ld.so.cache",
    "/lib",
    "/lib64",
    sys.base_prefix,
    str(DEPLOY.parent),
    sys.prefix,
)
_CLEAN = ("env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin")
_NO_CAPABILITIES = ("setpriv", "--bounding-set=-all", "--inh-caps=-all", "--no-new-privs")


def _after(commands, *argv):
    return ("sh", "-ec", "\n".join([*map(shlex.join, commands), 'exec "$@"']), "sh", *argv)


def _under(top, path):
    return top / str(path).lstrip("/")


@cache
def _pod_spec(values, seeds, template="daemonset", options=()):
    if not (helm := sorted(TOOLS.glob("helm3-*/helm"))):
        not_run("helm is not here: scripts/make helm")
    settings = f"cluster.key.existingSecret=key,discovery.kind=static,discovery.seeds={{{','.join(seeds)}}}"
    flags = ["--kube-version=1.34.1", f"--show-only=templates/{template}.yaml", f"--set={settings}"]
    flags += [f"--values={DEPLOY / values}"] if values else []
    objects = yaml.safe_load_all(run(str(helm[-1]), "template", str(DEPLOY / "chart"), *flags, *options))
    return next(one for one in objects if one and one["kind"] == "DaemonSet")["spec"]["template"]["spec"]


def chart_arguments(*options):
    """Return the mirror's arguments, as the chart renders them with these options of Helm."""
    return _pod_spec(None, ("127.0.0.1",), options=options)["containers"][0]["args"]


class _PlatformContainerd(Containerd):
    def __init__(self, build, node):
        super().__init__(build, node.namespace, node.directory, node.directory)
        self._node = node

    def begin_start(self):
        node, platform = self._node, self._node.platform
        self.root, self.socket = node.path(platform.root), node.path(platform.socket)
        version = platform.version or self.config_version
        plugin = "io.containerd.grpc.v1.cri" if version == 2 else "io.containerd.cri.v1.images"
        main = (
            f'root = "{platform.root}"\n'
            # This plugin writes to /opt, which the node shares with the machine.
            'disabled_plugins = ["io.containerd.internal.v1.opt"]\n'
            f'[grpc]\naddress = "{platform.socket}"\n'
        )
        cri = f'[plugins."{plugin}"]\n{platform.settings}\n'
        if platform.config_path:
            cri += f'[plugins."{plugin}".registry]\nconfig_path = "{platform.config_path}"\n'
        if platform.imported:
            node.write(platform.imported, f"version = {version}\n{cri}")
            node.write(platform.config, f'version = {version}\nimports = ["{platform.imported}"]\n{main}')
        else:
            node.write(platform.config, f"version = {version}\n{main}{cri}")
        flags = [] if platform.config == "/etc/containerd/config.toml" else ["--config", platform.config]
        self._process = Process(node.on_node(str(self.build.daemon), *flags), log=self.log)


class ShippedNode(Node):
    """Takes over the network namespace of `host`, a node of a stock lab."""

    more_flags = ("--no-bypass-slow-peers",)
    """Byte counts must not depend on the machine's load."""

    image_has_lab_ca = True
    """Whether the lab's CA stands for a public one, which the mirror's image has."""

    def __init__(self, lab, host, platform):
        directory = host.directory / "n"
        super().__init__(host.name, host.namespace, host.containerd, directory, directory, lab.key)
        self.platform = platform
        self._cgroup = Cgroup(f"kubepods-{host.namespace.name}", in_version_1=False)
        self.containerd = _PlatformContainerd(lab.build, self)
        self.log, self.containerd.log = host.log, host.containerd.log
        self._admin_socket = self.path("/var/lib/spegel-gossip/admin.sock")
        for name in ("/run", "/var/lib"):
            self.path(name).mkdir(parents=True)
        self.path("/etc").mkdir()
        shutil.copy("/etc/ld.so.cache", self.path("/etc"))
        system = {
            "/etc/hosts": lab.registry.hosts_file.read_text(),
            "/etc/resolv.conf": "nameserver 127.0.0.1\n",
            "/etc/nsswitch.conf": "hosts: files dns\n",
            str(SYSTEM_CAS): lab.registry.authority.read_text(),
            "/etc/spegel-gossip/key": lab.key.read_text(),
        }
        for name, text in (system | platform.files).items():
            self.write(name, text)
        self.path("/etc/spegel-gossip/key").chmod(0o600)

    def path(self, name):
        return _under(self.directory, name)

    def write(self, name, text):
        self.path(name).parent.mkdir(parents=True, exist_ok=True)
        self.path(name).write_text(text)

    def on_node(self, *argv):
        mounts = [("mount", "-n", "--bind", str(self.path(name)), name) for name in _OWN]
        return self.namespace.argv(*_CLEAN, *_after([*mounts, mount_version_2()], *argv))

    def reconfigure(self, platform):
        self.platform = platform
        enable_cri([self])

    def start(self, *, seeds):
        self.seeds = sorted([self.address, *seeds])
        *before, main = (self._unit if self._is_unit else self._pod)(tuple(self.seeds))
        self._process = Process(_after(before, *main, *self.more_flags), log=self.log)

    @property
    def _is_unit(self):
        return (self.platform.shipped or "").startswith("systemd/")

    def restart_container(self):
        """Wait for the mirror to exit, and start it as the kubelet does: without the init containers."""
        self.process.wait()
        *_, main = self._pod(tuple(self.seeds))
        self._process = Process([*main, *self.more_flags], log=self.log)
        self.wait_ready()

    def begin_cleanup(self):
        """Start the uninstall's pod. It does not wait for the DaemonSet to go, which takes an API server."""
        spec = copy.deepcopy(_pod_spec(self.platform.shipped, tuple(self.seeds), "cleanup"))
        (container,) = spec["containers"]
        container["env"] = [one for one in container["env"] if one["name"] != "SPEGEL_GOSSIP_CLEANUP_AFTER"]
        self._process = Process(*self._containers(spec), log=self.log)

    def doctor(self, *arguments):
        """Run `doctor` with the view that the mirror has."""
        if self._is_unit:
            argv = self.on_node(*_NO_CAPABILITIES, str(PROGRAM), "doctor", *arguments)
        else:
            *_, argv = self._pod(tuple(self.seeds), ["doctor", *arguments])
        try:
            return 0, run(*argv)
        except CommandError as error:
            return error.returncode, error.output

    def delete(self):
        self.end()
        self.containerd.kill()
        self._cgroup.delete()
        shutil.rmtree(self.directory)

    def problems(self):
        return [
            f"{one['summary']}: {one['remedy']}"
            for one in self.admin("/findings")["findings"]
            if one["level"] != "ok"
            and one["check"] in {"containerd", "hosts-read", "hosts-written", "registry"}
        ]

    def _unit(self, seeds):
        unit = configparser.ConfigParser()
        unit.read(DEPLOY / "systemd/spegel-gossip.service")
        service, config = unit["Service"], (DEPLOY / self.platform.shipped).read_text()
        assert not service["CapabilityBoundingSet"]
        self.path(tomllib.loads(config)["hosts-dir"].partition(":")[0]).mkdir(parents=True, exist_ok=True)
        self.write(
            "/etc/spegel-gossip/config.toml",
            f'{config}seed = {json.dumps(seeds)}\nnode-name = "{self.name}"\n',
        )
        for line in (service["ExecStartPre"], service["ExecStart"]):
            yield self.on_node(
                "env", service["Environment"], *_NO_CAPABILITIES, str(PROGRAM), *line.split()[1:]
            )

    def _pod(self, seeds, command=None):
        spec = _pod_spec(self.platform.shipped, seeds)
        assert spec["hostNetwork"]
        return self._containers(spec, command)

    def _containers(self, spec, command=None):
        assert not spec.get("hostPID")
        volumes = {}
        for volume in spec["volumes"]:
            source = volume.get("hostPath", {"path": "/etc/spegel-gossip"})
            volumes[volume["name"]] = CGROUPS if source["path"] == str(CGROUPS) else self.path(source["path"])
            if source.get("type") == "DirectoryOrCreate":
                self.path(source["path"]).mkdir(parents=True, exist_ok=True)
        self._apply_policy(spec)
        for container in [*spec.get("initContainers", []), *spec["containers"]]:
            yield self._container(container | {"args": command or container["args"]}, volumes)

    def _apply_policy(self, spec):
        """Give another user what the platform denies the pod. containerd's capabilities override that."""
        containers = [*spec.get("initContainers", []), *spec["containers"]]
        types = {one["securityContext"].get("seLinuxOptions", {}).get("type") for one in containers}
        for directory in map(self.path, self.platform.unwritable):
            for path in (directory, *directory.rglob("*")):
                os.chown(path, _NOBODY, _NOBODY)
        if types != {"spc_t"} or not self.platform.has_spc_t:
            for directory in map(self.path, self.platform.hidden):
                os.chown(directory, _NOBODY, _NOBODY)
                directory.chmod(0o700)

    def _container(self, container, volumes):
        assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}
        top = self.directory / "pod" / container["name"]
        # The kubelet copies the first two.
        for name in ("/etc/hosts", "/etc/resolv.conf", "/etc/nsswitch.conf", SYSTEM_CAS):
            _under(top, name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(self.path(name), _under(top, name))
        if not self.image_has_lab_ca:
            _under(top, SYSTEM_CAS).write_text("")
        mounts = [(Path(name), name, True) for name in _IMAGE if Path(name).exists()]
        mounts += [(Path(name), name, False) for name in ("/dev/null", "/dev/urandom", "/proc")]
        mounts += [
            (volumes[one["name"]], one["mountPath"], one.get("readOnly")) for one in container["volumeMounts"]
        ]
        commands = [mount_version_2(), ("mount", "-n", "-o", "bind,ro", str(top), str(top))]
        for source, name, is_read_only in mounts:
            target = _under(top, name)
            (target if source.is_dir() else target.parent).mkdir(parents=True, exist_ok=True)
            target.touch()
            commands.append(
                ("mount", "-n", "-o", "bind,ro" if is_read_only else "bind", str(source), str(target))
            )
        fields = {"NODE_NAME": self.name, "ADDRESS": self.address, "ZONE": ""}
        variables = {one["name"]: one.get("value", fields.get(one["name"])) for one in container["env"]}
        arguments = [
            re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], one) for one in container["args"]
        ]
        program = _after(commands, "chroot", str(top), *_NO_CAPABILITIES, str(PROGRAM), *arguments)
        environment = map("=".join, variables.items())
        pod = (*_CLEAN, *environment, "unshare", "--pid", "--kill-child", "--mount-proc", *program)
        return self._cgroup.argv(*self.namespace.argv(*pod))


def wait_probed(*nodes):
    """One check precedes a node's first pull, and one node's probe follows it. Cover needs that probe."""
    wait_until(
        lambda: any(node.metrics()["spegel_gossip_registry_probes_total"] >= 2 for node in nodes),
        what="a probe",
        logs=[node.log for node in nodes],
    )


def herd_copies(lab, nodes, registry="docker.io", seed=1):
    """Pull a new image on all nodes at once, and return how many copies the registry sent."""
    image = images.image(seed, [2 * images.MIB] * 2)
    lab.registry.push(image, f"team/herd{seed}")
    for node in nodes:
        node.wait_settled()
    lab.registry.forget()
    with ThreadPoolExecutor() as pool:
        errors = [
            one.error for one in pool.map(lambda node: pull(node, f"{registry}/team/herd{seed}"), nodes)
        ]
    assert errors == [""] * len(nodes)
    return round(lab.registry.blob_bytes(image) / sum(blob.size for blob in image.blobs), 1)
