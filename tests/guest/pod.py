"""Runs the chart's container with ctr, as the kubelet would run it from the rendered manifest."""

import re
import shlex
from collections.abc import Iterator
from typing import Any

import yaml

from guest.containerd import CTR
from guest.disk import ROOT
from guest.qemu import ADDRESS, Guest

CGROUP = "/sys/fs/cgroup/kubepods"
"""The container's parent, whose counters outlive the container."""

LOG = "/var/log/mirror.log"
_FIELDS = {"spec.nodeName": "guest", "status.hostIP": ADDRESS}
_DEFAULT_CAPABILITIES = (
    *("AUDIT_WRITE", "CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "MKNOD", "NET_BIND_SERVICE"),
    *("NET_RAW", "SETFCAP", "SETGID", "SETPCAP", "SETUID", "SYS_CHROOT"),
)


def start(guest: Guest, *arguments: str, seed: str) -> None:
    """Start the mirror with further arguments, and wait until it is ready."""
    objects = yaml.safe_load_all((ROOT / "deploy/manifests/spegel-gossip.yaml").read_text())
    pod = next(one for one in objects if one and one["kind"] == "DaemonSet")["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    environment = {
        one["name"]: one["value"]
        if "value" in one
        else _FIELDS.get(one["valueFrom"]["fieldRef"]["fieldPath"], "")
        for one in container["env"]
    }
    rendered = [re.sub(r"\$\((\w+)\)", lambda name: environment[name[1]], one) for one in container["args"]]
    service = next(one.partition("=")[2] for one in rendered if one.startswith("--seed-dns="))
    guest.run(f"echo {seed} {service} {service.rstrip('.')} >>/etc/hosts")
    options = [
        *("--detach", "--net-host", "--cgroup=/kubepods/mirror", f"--log-uri=file://{LOG}"),
        *(f"--env={name}={value}" for name, value in environment.items()),
        *_limits(container),
        *_mounts(guest, pod, container),
    ]
    command = [container["image"], "mirror", "spegel-gossip", *rendered, *arguments]
    guest.run(f"{CTR} run {shlex.join([*options, *command])}")
    guest.wait_for(f"curl -sf http://{ADDRESS}:21502/readyz || {{ tail -n 5 {LOG}; false; }}")


def _limits(container: dict[str, Any]) -> Iterator[str]:
    security, resources = container["securityContext"], container["resources"]
    yield f"--memory-limit={int(resources['limits']['memory'].removesuffix('Mi')) << 20}"
    yield f"--cpu-shares={int(resources['requests']['cpu'].removesuffix('m')) * 1024 // 1000}"
    yield f"--user={security['runAsUser']}:{security['runAsGroup']}"
    yield from ("--read-only", "--seccomp", "--apparmor-default-profile=mirror")
    added = security["capabilities"].get("add", ())
    yield from (f"--cap-drop=CAP_{one}" for one in _DEFAULT_CAPABILITIES if one not in added)


def _mounts(guest: Guest, pod: dict[str, Any], container: dict[str, Any]) -> Iterator[str]:
    volumes = {one["name"]: one for one in pod["volumes"]}
    for mount in container["volumeMounts"]:
        # The key's Secret is at the same path on the guest.
        source = volumes[mount["name"]].get("hostPath", {"path": mount["mountPath"]})
        if source.get("type") == "DirectoryOrCreate":
            guest.run(f"mkdir -p {source['path']}")
        mode = "ro" if mount.get("readOnly") else "rw"
        yield f"--mount=type=bind,src={source['path']},dst={mount['mountPath']},options=rbind:{mode}"
