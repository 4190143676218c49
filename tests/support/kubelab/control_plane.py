"""Upstream Kubernetes without nodes: etcd, the API server and a few controllers, on loopback.

It starts in seconds and needs no root. A thread stands in for the scheduler and the kubelet, and runs the
pods of Deployments as processes with their real tokens. No DaemonSet gets pods.
"""

import json
import signal
import ssl
import sys
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Self

from kubelab.programs import program
from lab.ports import free_ports
from lab.process import Process, run, wait_until

_ADMIN_TOKEN = "admin"  # noqa: S105 - of a server on loopback that lives for one test run
_CONTROLLERS = "deployment,replicaset,garbagecollector,namespace,serviceaccount"
_SYNC_INTERVAL = 0.25
_ENTRY_POINT = """
import os, kubernetes.config.incluster_config as pod
pod.SERVICE_TOKEN_FILENAME, pod.SERVICE_CERT_FILENAME = os.environ["TOKEN_FILE"], os.environ["CA_FILE"]
from spegel_gossip.cli.main import main
main()
"""


class ControlPlane:
    def __init__(self, directory: Path, *, flags: Sequence[str], images: Mapping[str, Path]) -> None:
        """`images` has the directory of the package for each image tag. Other tags cannot be pulled."""
        self.directory = directory
        self.kubeconfig = directory / "kubeconfig"
        self.containers: dict[str, Process] = {}
        """By the UID of their pod. One that has died is not restarted."""

        self._flags, self._images = flags, images
        self._etcd_port, self._peer_port, self._port = free_ports(3)
        self._ca = directory / "apiserver.crt"
        self._kill_at: dict[str, float] = {}
        self._is_over = threading.Event()
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        with ExitStack() as self._stack:
            self._start_api_server()
            options = (f"--controllers={_CONTROLLERS}", "--leader-elect=false", "--secure-port=0")
            self._start("kube-controller-manager", f"--kubeconfig={self.kubeconfig}", *options)
            kubelet = threading.Thread(target=self._run_pods)
            kubelet.start()
            self._stack.callback(kubelet.join)
            self._stack.callback(self._is_over.set)
            self._stack = self._stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def request(self, method: str, path: str, body: object = None) -> Any:
        """Send a request as the administrator."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        request = urllib.request.Request(
            f"https://127.0.0.1:{self._port}{path}",
            data=None if body is None else json.dumps(body).encode(),
            headers={"Authorization": f"Bearer {_ADMIN_TOKEN}", "Content-Type": kind},
            method=method,
        )
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self._ca)
        https = urllib.request.HTTPSHandler(context=context)
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({}), https).open(
                request
            ) as response:
                return json.loads(response.read()) if path != "/readyz" else None
        except urllib.error.HTTPError as error:
            with error:
                raise OSError(error.read().decode()) from None

    def kubectl(self, *arguments: str, stdin: str | None = None) -> str:
        own = f"--kubeconfig={self.kubeconfig}", f"--cache-dir={self.directory}/cache"
        return run(str(program("kubectl", "kubeadm")), *own, *arguments, input_text=stdin)

    def helm(self, *arguments: str, major: int = 4) -> str:
        helm = program("helm", "kubeadm" if major == 4 else "k3s")
        cache = f"KUBECACHEDIR={self.directory}/cache"
        return run("env", cache, str(helm), f"--kubeconfig={self.kubeconfig}", *arguments)

    def _start(self, name: str, *arguments: str) -> Process:
        process = Process([str(program(name, "kubeadm")), *arguments], log=self.directory / f"{name}.log")
        self._stack.callback(process.kill)
        return process

    def _start_api_server(self) -> None:
        directory, etcd = self.directory, f"http://127.0.0.1:{self._etcd_port}"
        urls = f"--listen-client-urls={etcd}", f"--advertise-client-urls={etcd}"
        peers = f"--listen-peer-urls=http://127.0.0.1:{self._peer_port}"
        self._start("etcd", f"--data-dir={directory}/etcd", *urls, peers)
        run("openssl", "genrsa", "-out", f"{directory}/accounts.key", "2048")
        (directory / "tokens.csv").write_text(f"{_ADMIN_TOKEN},admin,admin,system:masters\n")
        server = self._start(
            "kube-apiserver",
            f"--etcd-servers={etcd}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            f"--secure-port={self._port}",
            f"--cert-dir={directory}",
            f"--token-auth-file={directory}/tokens.csv",
            "--authorization-mode=Node,RBAC",
            "--enable-admission-plugins=NodeRestriction,OwnerReferencesPermissionEnforcement",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={directory}/accounts.key",
            f"--service-account-signing-key-file={directory}/accounts.key",
            "--service-cluster-ip-range=10.43.0.0/16",
            *self._flags,
        )
        cluster = {"server": f"https://127.0.0.1:{self._port}", "certificate-authority": str(self._ca)}
        config = {
            "current-context": "lab",
            "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": "admin"}}],
            "clusters": [{"name": "lab", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": _ADMIN_TOKEN}}],
        }
        self.kubeconfig.touch(0o600)
        self.kubeconfig.write_text(json.dumps(config))
        wait_until(self._is_ready, what="the API server", logs=[server.log], still_possible=server.is_running)

    def _is_ready(self) -> bool:
        with suppress(OSError):
            self.request("GET", "/readyz")
            return True
        return self._is_over.wait(_SYNC_INTERVAL)

    def _run_pods(self) -> None:
        while not self._is_over.wait(_SYNC_INTERVAL):
            # The pod or its account may have been deleted meanwhile. The next round sees that.
            for pod in self.request("GET", "/api/v1/pods")["items"]:
                with suppress(OSError):
                    self._sync(pod)
        for container in self.containers.values():
            container.kill()

    def _sync(self, pod: dict[str, Any]) -> None:
        metadata, container = pod["metadata"], self.containers.get(pod["metadata"]["uid"])
        path = f"/api/v1/namespaces/{metadata['namespace']}/pods/{metadata['name']}"
        if "deletionTimestamp" in metadata:
            if container is None or not container.is_running():
                self.request("DELETE", path, {"gracePeriodSeconds": 0})
            elif metadata["uid"] not in self._kill_at:
                self._kill_at[metadata["uid"]] = time.monotonic() + metadata["deletionGracePeriodSeconds"]
                container.signal(signal.SIGTERM)
            elif time.monotonic() > self._kill_at[metadata["uid"]]:
                container.kill()
        elif "nodeName" not in pod["spec"]:
            binding = {"metadata": {"name": metadata["name"]}, "target": {"name": "host"}}
            self.request("POST", f"{path}/binding", binding)
        elif container is None and (package := self._package(pod)):
            self.containers[metadata["uid"]] = self._start_container(pod, package)
            status = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
            self.request("PATCH", f"{path}/status", {"status": status})

    def _package(self, pod: dict[str, Any]) -> Path | None:
        return self._images.get(pod["spec"]["containers"][0]["image"].rpartition(":")[2])

    def _start_container(self, pod: dict[str, Any], package: Path) -> Process:
        metadata, (container,) = pod["metadata"], pod["spec"]["containers"]
        accounts = f"/api/v1/namespaces/{metadata['namespace']}/serviceaccounts"
        bound = {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": metadata["name"]}}
        issued = self.request(
            "POST", f"{accounts}/{pod['spec']['serviceAccountName']}/token", {"spec": bound}
        )
        token = self.directory / f"{metadata['name']}.token"
        token.write_text(issued["status"]["token"])
        environment = {one["name"]: one["value"] for one in container.get("env", [])} | {
            "KUBERNETES_SERVICE_HOST": "127.0.0.1",
            "KUBERNETES_SERVICE_PORT": str(self._port),
            "TOKEN_FILE": str(token),
            "CA_FILE": str(self._ca),
            "PYTHONPATH": str(package),
        }
        argv = [sys.executable, "-P", "-c", _ENTRY_POINT, *container["args"]]
        return Process(argv, log=self.directory / f"{metadata['name']}.log", environment=environment)
