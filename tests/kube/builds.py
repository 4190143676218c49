"""CI jobs as pods, with the settings of docs/tasks/builds.md. Their programs are mounted from the host."""

import json
import shlex
from itertools import count
from pathlib import Path

import yaml

from kube.documents import code_block
from kube.objects import pod
from kubelab.archives import program_image
from kubelab.cluster import KubeCluster, holds_yet
from kubelab.node import KubeNode
from kubelab.programs import program
from lab.buildkit import buildkit_directory
from lab.containerd import NEWEST, TOOLS
from lab.process import wait_until
from lab.stock_registry import SYSTEM_CAS

PAGE = "docs/tasks/builds.md"
POD_RANGE = "10.42.0.0/16"
JOB_TIMEOUT = 240.0

_DOCKER_FLAGS = yaml.safe_load(code_block(PAGE, "docker:dind", language="yaml"))["containers"][0]["args"]
_DOCKER = (
    f"dockerd --bridge=none --iptables=false --ip6tables=false {shlex.join(_DOCKER_FLAGS)} "
    "--feature=containerd-snapshotter={} 2>/dockerd.log & "
    "until docker version >/dev/null 2>&1; do kill -0 $!; sleep 0.2; done; docker build ."
)
SCRIPTS = {
    "buildkit": (
        "buildkitd 2>/buildkitd.log & "
        "until [ -S /run/buildkit/buildkitd.sock ]; do kill -0 $!; sleep 0.2; done; "
        "buildctl build --frontend=dockerfile.v0 --local=context=. --local=dockerfile=."
    ),
    "docker": _DOCKER.format("true"),
    "docker-classic": _DOCKER.format("false"),
    "buildah": "buildah --storage-driver=vfs build --isolation=chroot .",
    "skopeo": 'skopeo copy "docker://$BASE" dir:/var/lib/copy',
}
"""What each client's job runs, in a directory whose Dockerfile copies a file onto $BASE."""

_PREPARE = (
    "mkdir -p /tmp /var/tmp /job; cd /job; echo root:x:0:0::/root:/bin/sh >/etc/passwd; "
    'printf "FROM %s\\nCOPY Dockerfile /\\n" "$BASE" >Dockerfile'
)
_SETTINGS = {
    "buildkitd.toml": code_block(PAGE, "http = true", language="toml"),
    "registries.conf": code_block(PAGE, "registry.mirror", language="toml"),
    "policy.json": json.dumps({"default": [{"type": "insecureAcceptAnything"}]}),
}
_numbers = count(1)


def write_values(cluster: KubeCluster) -> Path:
    """Write the manual's chart values, for the lab's pod addresses and its private CA."""
    values = code_block(PAGE, "podImages", language="yaml").replace("10.244.0.0/16", POD_RANGE)
    file = cluster.directory / "builds.yaml"
    file.write_text(values + code_block("docs/installation.md", "node-ca", language="yaml"))
    return file


class Jobs:
    def __init__(self, cluster: KubeCluster) -> None:
        self._cluster = cluster
        self._image = cluster.push(program_image(program("pause"), note="job"), "team/job", "v1")
        for node in cluster.nodes:
            node.pull(self._image)
        metadata = {"name": "build-settings", "namespace": "default"}
        cluster.apply({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": _SETTINGS})

    def run(self, client: str, base: str, *nodes: KubeNode) -> None:
        """Start a job on each of the nodes at once, and fail unless all succeed."""
        pods = [self._pod(client, base, node) for node in nodes]
        names = [one["metadata"]["name"] for one in pods]
        self._cluster.apply(*pods)
        for name in names:
            wait_until(
                lambda name=name: holds_yet(lambda: self._phase(name) in {"Succeeded", "Failed"}),
                what=f"job {name} to end",
                timeout=JOB_TIMEOUT,
            )
            assert self._phase(name) == "Succeeded", self._cluster.kubectl("logs", name)
        self._cluster.kubectl("delete", "pods", "--wait=false", *names)

    def _phase(self, name: str) -> str:
        return self._cluster.get("pod", name)["status"]["phase"]

    def _pod(self, client: str, base: str, node: KubeNode) -> dict:
        tools = [buildkit_directory(), TOOLS / "docker", TOOLS / f"containerd-{NEWEST}"]
        from_host = {
            **{f"/{name}": f"/usr/{name}" for name in ("bin", "lib", "lib64")},
            **{str(path): str(path) for path in ("/usr", SYSTEM_CAS, *tools)},
        }
        volumes = {path: {"hostPath": {"path": source}} for path, source in from_host.items()}
        volumes["/etc/buildkit"] = volumes["/etc/containers"] = {"configMap": {"name": "build-settings"}}
        volumes["/var/lib"] = {"emptyDir": {}}
        path = ":".join([*map(str, tools), "/usr/sbin", "/usr/bin"])
        described = pod(f"{client}-{next(_numbers)}", self._image, node=node.name)
        described["spec"] |= {
            "restartPolicy": "Never",
            "volumes": [{"name": f"v{number}", **one} for number, one in enumerate(volumes.values())],
        }
        described["spec"]["containers"][0] |= {
            "command": ["/bin/sh", "-ec", f"{_PREPARE}; {SCRIPTS[client]}"],
            "env": [{"name": "BASE", "value": base}, {"name": "PATH", "value": path}],
            "securityContext": {"privileged": True},
            "volumeMounts": [
                {"name": f"v{number}", "mountPath": one, "readOnly": "emptyDir" not in volumes[one]}
                for number, one in enumerate(volumes)
            ],
        }
        return described
