"""Flux's helm-controller and Argo CD, as the administrator's processes on a cluster's workstation."""

import hashlib
import json
import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import yaml

from kubelab.cluster import KubeCluster, holds_yet
from kubelab.programs import program
from lab.process import Process, run, wait_until

_CHARTS_PORT = 8090


@contextmanager
def running_flux(cluster: KubeCluster) -> Iterator[Path]:
    """Run helm-controller, and yield its log. It gets its charts from the two functions below."""
    controller, charts = program("helm-controller", "flux"), cluster.directory / "charts"
    _prepare(cluster, "flux-system", controller.parent / "crds")
    charts.mkdir(exist_ok=True)
    with (
        _running(
            cluster,
            "charts",
            sys.executable,
            "-m",
            "http.server",
            f"--directory={charts}",
            "--bind=127.0.0.1",
            _CHARTS_PORT,
        ),
        _running(cluster, "helm-controller", controller) as log,
    ):
        yield log


def publish_chart(cluster: KubeCluster, name: str, checkout: Path) -> None:
    """Do source-controller's work for a HelmChart: package and serve the chart with its values files."""
    source = ("helmchart", name, "--namespace=flux-system")
    wait_until(lambda: holds_yet(lambda: bool(cluster.get(*source))), what=f"HelmChart {name}")
    found = cluster.get(*source)
    uid, generation = found["metadata"]["uid"], found["metadata"]["generation"]
    tree = shutil.copytree(checkout / found["spec"]["chart"], cluster.directory / uid)
    values: dict[str, Any] = {}
    for file in found["spec"]["valuesFiles"]:
        values = merged(values, yaml.safe_load((checkout / file).read_text()))
    (tree / "values.yaml").write_text(yaml.safe_dump(values))
    version = f"{yaml.safe_load((tree / 'Chart.yaml').read_text())['version']}+{uid[-12:]}.{generation}"
    cluster.helm("package", str(tree), f"--version={version}", f"--destination={cluster.directory}/charts")
    (package,) = cluster.directory.glob(f"charts/*{version}.tgz")
    _announce(cluster, source, package, revision=version)


def publish_pulled_chart(cluster: KubeCluster, name: str) -> None:
    """Do source-controller's work for an OCIRepository: pull the chart that it names, and serve it."""
    source = ("ocirepository", name, "--namespace=flux-system")
    spec = cluster.get(*source)["spec"]
    tag = spec["ref"]["tag"]
    cluster.helm("pull", spec["url"], f"--version={tag}", f"--destination={cluster.directory}/charts")
    (package,) = cluster.directory.glob(f"charts/*-{tag}.tgz")
    manifest = cluster.shell(f"skopeo inspect --raw docker://{spec['url'].removeprefix('oci://')}:{tag}")
    revision = f"{tag}@sha256:{hashlib.sha256(manifest.encode()).hexdigest()}"
    _announce(cluster, source, package, revision=revision)


def _announce(cluster: KubeCluster, source: tuple[str, ...], package: Path, *, revision: str) -> None:
    metadata = cluster.get(*source)["metadata"]
    created_at, generation = metadata["creationTimestamp"], metadata["generation"]
    artifact = {
        "url": f"http://127.0.0.1:{_CHARTS_PORT}/{package.name}",
        "path": package.name,
        "digest": f"sha256:{hashlib.sha256(package.read_bytes()).hexdigest()}",
        "revision": revision,
        "lastUpdateTime": created_at,
    }
    ready = {
        "type": "Ready",
        "status": "True",
        "reason": "Succeeded",
        "message": "",
        "lastTransitionTime": created_at,
    }
    status = {"observedGeneration": generation, "artifact": artifact, "conditions": [ready]}
    cluster.kubectl(
        "patch", *source, "--subresource=status", "--type=merge", "-p", json.dumps({"status": status})
    )


def merged(base: Any, overrides: Any) -> Any:
    """Merge two documents as Helm merges values."""
    if isinstance(base, dict) and isinstance(overrides, dict):
        return base | {key: merged(base.get(key), value) for key, value in overrides.items()}
    return overrides


@contextmanager
def running_argo_cd(cluster: KubeCluster) -> Iterator[Path]:
    """Run the application controller, the repo server and Redis, and yield the controller's log."""
    argocd, home = program("argocd", "argocd"), cluster.directory / "argocd"
    _prepare(cluster, "argocd", argocd.parents[1] / "crds")
    home.mkdir(exist_ok=True)
    own = {"namespace": "argocd", "labels": {"app.kubernetes.io/part-of": "argocd"}}
    anything = {
        "sourceRepos": ["*"],
        "destinations": [{"server": "*", "namespace": "*"}],
        "clusterResourceWhitelist": [{"group": "*", "kind": "*"}],
    }
    cluster.apply(
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": own | {"name": "argocd-cm"}},
        {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": own | {"name": "argocd-secret"},
            "stringData": {"server.secretkey": "lab"},
        },
        {
            "apiVersion": "argoproj.io/v1alpha1",
            "kind": "AppProject",
            "metadata": own | {"name": "default"},
            "spec": anything,
        },
    )
    environment = (
        f"PATH={program('helm').parent}:{os.environ['PATH']}",  # Argo CD ships with Helm 3
        f"TMPDIR={home}",
        f"ARGOCD_ASK_PASS_SOCK={home}/askpass.sock",
        "ARGOCD_FAKE_IN_CLUSTER=true",  # kubernetes.default.svc means the kubeconfig's cluster
        "ARGOCD_GPG_ENABLED=false",
    )
    parts = {
        "repo-server": (),
        "application-controller": ("--namespace=argocd", "--repo-server=127.0.0.1:8081"),
    }
    with ExitStack() as stack:
        stack.enter_context(
            _running(
                cluster, "redis", program("redis-server", "argocd"), "--bind", "127.0.0.1", "--dir", home
            )
        )
        for name, options in parts.items():
            argv = (f"ARGOCD_BINARY_NAME=argocd-{name}", argocd, "--redis=127.0.0.1:6379", *options)
            log = stack.enter_context(_running(cluster, name, *environment, *argv))
        yield log


def commit_copy(directory: Path, repository: Path) -> str:
    """Create a Git repository with a copy of a directory, and return its commit."""
    shutil.copytree(directory, repository / directory.name)
    git = ("git", "-C", str(repository), "-c", "user.name=lab", "-c", "user.email=lab@example.com")
    for command in (("init",), ("add", "."), ("commit", "--message=copy")):
        run(*git, *command)
    return run(*git, "rev-parse", "HEAD").strip()


def _prepare(cluster: KubeCluster, namespace: str, crds: Path) -> None:
    """Create a controller's namespace and CRDs, unless an earlier test in this cluster has done so."""
    cluster.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}})
    cluster.kubectl("apply", "--server-side", f"--filename={crds}")
    # kubectl fails on a CRD that has no conditions yet.
    established = ("wait", "--for=condition=Established", f"--filename={crds}")
    wait_until(lambda: holds_yet(lambda: bool(cluster.kubectl(*established))), what="the CRDs")


@contextmanager
def _running(cluster: KubeCluster, name: str, *argv: object) -> Iterator[Path]:
    # The cluster rewrites its own kubeconfig for every command.
    kubeconfig = cluster.directory / f"{name}.conf"
    kubeconfig.write_text(cluster.server.kubeconfig())
    environment = (f"HOME={cluster.directory}", f"KUBECONFIG={kubeconfig}")
    process = Process(
        cluster.workstation.argv("env", *environment, *map(str, argv)), log=cluster.directory / f"{name}.log"
    )
    try:
        yield process.log
    finally:
        process.kill()
