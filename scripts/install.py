"""The installer behind scripts/install. It inspects the cluster before it builds or changes anything."""

from __future__ import annotations

import hashlib
import json
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

from spegel_gossip.cli.output import Duration, print_line
from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.oci.reference import Reference
from spegel_gossip.version import __version__

ROOT = Path(__file__).resolve().parents[1]
CHART = ROOT / "deploy" / "chart"
PLATFORMS = {path.stem: path for path in sorted((ROOT / "deploy" / "platforms").glob("*.yaml"))}
RELEASE = "spegel-gossip"
ARCHITECTURES = {"amd64", "arm64"}
IMAGE_SOURCES = ("spegel_gossip/**/*", "pyproject.toml", "deploy/Dockerfile", "scripts/image")
INDEX_TYPE = "application/vnd.oci.image.index.v1+json"
POD_SECURITY = "pod-security.kubernetes.io/enforce"

CHECK_TIMEOUT = 45.0
"""Seconds to keep retrying a failed `helm test`.

New pods find their peers by DNS, which caches for up to 30 s.
"""

PLATFORM_MARKERS = {
    "bottlerocket": "Bottlerocket",
    "talos": "Talos",
    "k3s": "+k3s",
    "rke2": "+rke2",
    "eks": "-eks-",
    "gke": "-gke.",
    "microk8s": "microk8s.io/cluster",
}
"""Substrings of a Node's OS image, kubelet version or label names that identify its platform.

The first match wins.
"""

Node = Mapping[str, Any]


def step(text: str) -> None:
    """Announce the next step."""
    print_line(f"==> {text}")


def run(*argv: str | Path, remedy: str, capture: bool = False) -> str:
    """Run a command, and return its output if captured. Its errors go straight to the terminal."""
    done = subprocess.run(argv, stdout=subprocess.PIPE if capture else None, text=True, check=False)  # noqa: S603
    if done.returncode:
        raise click.ClickException(f"`{Path(argv[0]).name} {argv[1]}` failed: {remedy}")
    return done.stdout or ""


@dataclass(frozen=True)
class Cluster:
    """Runs kubectl and helm in one namespace and kubeconfig context.

    The context is passed explicitly, in case the user switches contexts during the build.
    """

    context: str
    namespace: str

    def kubectl(self, *arguments: str, remedy: str = "check your kubeconfig", capture: bool = True) -> str:
        target = (f"--context={self.context}", f"--namespace={self.namespace}")
        return run("kubectl", *arguments, *target, remedy=remedy, capture=capture)

    def helm(self, *arguments: str, remedy: str = "check your kubeconfig", capture: bool = True) -> str:
        target = (f"--kube-context={self.context}", f"--namespace={self.namespace}")
        return run("helm", *arguments, *target, remedy=remedy, capture=capture)

    def installed_values(self) -> str:
        """Return the values of an existing release as YAML."""
        if not self.helm("list", "--short", "--deployed", "--failed", f"--filter=^{RELEASE}$").strip():
            return ""
        return self.helm("get", "values", RELEASE, "--output=yaml")

    def prepare_namespace(self) -> None:
        """Create the namespace, and label it to admit privileged pods.

        A namespace that is shared or already has a Pod Security level is not labelled.
        """
        found = self.kubectl("get", "namespace", self.namespace, "--ignore-not-found", "--output=json")
        if not found:
            self.kubectl("create", "namespace", self.namespace)
        elif self.namespace != RELEASE or POD_SECURITY in json.loads(found)["metadata"]["labels"]:
            return
        self.kubectl("label", "namespace", self.namespace, f"{POD_SECURITY}=privileged", capture=False)

    def wait_for_rollout(self, timeout: float) -> None:
        """Wait for the mirror on every node. On a timeout, show the pods and Kubernetes' warnings."""
        selector = f"--selector=app.kubernetes.io/instance={RELEASE},app.kubernetes.io/component!=cleanup"
        remedy = "fix the warnings above and run this again (docs/installation.md#troubleshooting)"
        try:
            self.kubectl(
                "rollout",
                "status",
                "daemonset",
                selector,
                f"--timeout={timeout:.0f}s",
                remedy=remedy,
                capture=False,
            )
        except click.ClickException:
            self.kubectl("get", "pods", selector, "--output=wide", capture=False)
            self.kubectl("get", "events", "--field-selector=type=Warning", capture=False)
            raise

    def check(self) -> None:
        """Run `helm test` until it passes or the timeout expires, and print the last report."""
        argv = ["helm", "test", RELEASE, f"--kube-context={self.context}", f"--namespace={self.namespace}"]
        deadline = time.monotonic() + CHECK_TIMEOUT
        while True:
            done = subprocess.run(argv, capture_output=True, text=True, check=False)  # noqa: S603
            if done.returncode == 0 or time.monotonic() > deadline:
                break
        sys.stderr.write(done.stderr)
        pod = f"--selector=app.kubernetes.io/instance={RELEASE},app.kubernetes.io/component=test"
        self.kubectl("logs", pod, "--tail=-1", remedy="check the test pod's events", capture=False)
        self.kubectl("delete", "pod", pod)
        if done.returncode:
            raise click.ClickException(
                "the chart is installed, but a check failed: fix it and run this again"
            )


def supported_nodes(nodes: Sequence[Node]) -> list[Node]:
    """Return the nodes that can run the mirror, and warn about Linux nodes that would stall the rollout."""
    supported = []
    for node in nodes:
        name, info = node["metadata"]["name"], node["status"]["nodeInfo"]
        runtime, architecture = info["containerRuntimeVersion"], info["architecture"]
        if info["operatingSystem"] != "linux":
            continue
        if architecture not in ARCHITECTURES or not runtime.startswith("containerd:"):
            print_line(
                f"warning: {name} runs {runtime} on {architecture}: exclude it with nodeSelector", err=True
            )
            continue
        if any(
            condition["status"] == "Unknown"
            for condition in node["status"]["conditions"]
            if condition["type"] == "Ready"
        ):
            print_line(
                f"warning: {name} is unreachable: the rollout waits until it returns or is deleted", err=True
            )
        supported.append(node)
    if not supported:
        raise click.ClickException("no node runs containerd on amd64 or arm64 Linux: check the context")
    return supported


def detect_platform(nodes: Sequence[Node]) -> str:
    """Return the name of the file in deploy/platforms that fits these nodes."""
    found = {_platform_of(node) for node in nodes}
    if len(found) > 1:
        raise click.UsageError(f"the nodes differ ({', '.join(sorted(found))}): choose with --platform")
    return found.pop()


def _platform_of(node: Node) -> str:
    info, metadata = node["status"]["nodeInfo"], node["metadata"]
    if "container-runtime-endpoint" in metadata.get("annotations", {}).get("k3s.io/node-args", ""):
        return "kubeadm"  # k3s on the system's containerd
    text = " ".join([info["osImage"], info["kubeletVersion"], *metadata.get("labels", {})])
    return next((name for name, marker in PLATFORM_MARKERS.items() if marker in text), "kubeadm")


def build_image(architecture: str) -> Path:
    """Return the image archive, building it unless it is newer than its sources."""
    archive = ROOT / "dist" / f"spegel-gossip-{__version__}-{architecture}.tar"
    sources = [path for pattern in IMAGE_SOURCES for path in ROOT.glob(pattern)]
    changed_at = max(path.stat().st_mtime for path in sources if path.is_file() and path.suffix != ".pyc")
    if archive.exists() and archive.stat().st_mtime > changed_at:
        step(f"{archive.relative_to(ROOT)} is up to date")
    else:
        run(ROOT / "scripts" / "image", architecture, remedy="see docs/installation.md#requirements")
    return archive


def merge_archives(archives: Mapping[str, Path], layout: Path) -> str:
    """Write one multi-platform image from an archive per architecture, and return its hex digest."""
    blobs = layout / "blobs" / "sha256"
    blobs.mkdir(parents=True)
    manifests = []
    for architecture, path in sorted(archives.items()):
        with tarfile.open(path) as archive:
            files = {
                Path(member.name).name: file.read()
                for member in archive
                if (file := archive.extractfile(member))
            }
        (layout / "oci-layout").write_bytes(files.pop("oci-layout"))
        (manifest,) = json.loads(files.pop("index.json"))["manifests"]
        manifest.pop("annotations", None)
        manifests.append(manifest | {"platform": {"os": "linux", "architecture": architecture}})
        for name, content in files.items():
            (blobs / name).write_bytes(content)
    index = _index(manifests)
    digest = hashlib.sha256(index).hexdigest()
    (blobs / digest).write_bytes(index)
    descriptor = {"mediaType": INDEX_TYPE, "digest": f"sha256:{digest}", "size": len(index)}
    (layout / "index.json").write_bytes(_index([descriptor]))
    return digest


def _index(manifests: Sequence[object]) -> bytes:
    return json.dumps({"schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": manifests}).encode()


def push_image(archives: Mapping[str, Path], repository: str, *, plain_http: bool) -> str:
    """Push the image and return its tag.

    The tag is derived from the content, because nodes pull a tag only once.
    """
    with tempfile.TemporaryDirectory() as layout:
        tag = f"{__version__}-{merge_archives(archives, Path(layout))[:12]}"
        step(f"pushing {repository}:{tag}")
        program = Path(sys.executable).with_name("spegel-gossip")
        options = ["--plain-http"] if plain_http else []
        run(program, "push", layout, f"{repository}:{tag}", *options, remedy="the cluster is unchanged")
    return tag


def parse_repository(text: str) -> str:
    """Validate the REPOSITORY argument.

    It must name a registry, so that nothing is pushed to Docker Hub by accident.
    """
    registry, _, path = text.rstrip("/").partition("/")
    names_registry = registry == "localhost" or "." in registry or ":" in registry
    if not names_registry or "://" in text or ":" in path or "@" in path:
        raise ValueError(
            "write REGISTRY/NAME without a scheme or tag, as in registry.example.com/spegel-gossip"
        )
    repository = f"{registry}/{path or RELEASE}"
    try:
        Reference.parse(repository)
    except SpegelGossipError as exc:
        raise ValueError(str(exc)) from exc
    return repository


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("repository", type=parse_repository)
@click.option("--context", metavar="NAME", help="The kubeconfig context. Defaults to the current one.")
@click.option("-n", "--namespace", metavar="NAME", default=RELEASE, show_default=True)
@click.option(
    "--platform",
    type=click.Choice(list(PLATFORMS)),
    help="The platform whose chart values to use. Detected from the nodes by default.",
)
@click.option(
    "--arch",
    type=click.Choice(sorted(ARCHITECTURES)),
    multiple=True,
    help="Also build for an architecture that no node has yet.",
)
@click.option(
    "-f",
    "--values",
    type=click.Path(exists=True, dir_okay=False),
    multiple=True,
    help="A file of chart values, as in Helm.",
)
@click.option("--set", "settings", metavar="KEY=VALUE", multiple=True, help="A chart value, as in Helm.")
@click.option("--plain-http", is_flag=True, help="Push without TLS.")
@click.option(
    "--timeout",
    type=Duration(min=1),
    default="10m",
    metavar="DURATION",
    show_default=True,
    help="How long to wait for the rollout.",
)
def install(
    *,
    repository: str,
    context: str | None,
    namespace: str,
    platform: str | None,
    arch: Sequence[str],
    values: Sequence[str],
    settings: Sequence[str],
    plain_http: bool,
    timeout: float,
) -> None:
    """Build the image, push it to REPOSITORY, install the chart, and check the cluster.

    The push uses the credentials of `docker login` or `podman login`. Run the command again
    to upgrade: the release keeps its values.
    """
    if missing := [name for name in ("kubectl", "helm") if not shutil.which(name)]:
        raise click.ClickException(f"not found in PATH: install {' and '.join(missing)}")
    context = context or run("kubectl", "config", "current-context", remedy="set KUBECONFIG", capture=True)
    cluster = Cluster(context.strip(), namespace)
    nodes = supported_nodes(json.loads(cluster.kubectl("get", "nodes", "--output=json"))["items"])
    architectures = sorted({*arch, *(node["status"]["nodeInfo"]["architecture"] for node in nodes)})
    detected = platform or detect_platform(nodes)
    step(
        f"context {cluster.context}: platform {detected}, {' and '.join(architectures)}, nodes: {len(nodes)}"
    )

    with tempfile.NamedTemporaryFile("w", suffix=".yaml") as installed:
        Path(installed.name).write_text(cluster.installed_values())
        # Later files win: the release's values override a detected platform, but not a chosen one.
        base = [installed.name, PLATFORMS[platform]] if platform else [PLATFORMS[detected], installed.name]
        chart = [RELEASE, str(CHART), *(f"--values={file}" for file in [*base, *values])]
        chart += [f"--set={setting}" for setting in settings]
        cluster.helm("template", *chart, "--set=cluster.key.existingSecret=any", remedy="correct the values")

        tag = push_image(
            {name: build_image(name) for name in architectures}, repository, plain_http=plain_http
        )

        step(f"installing the chart in namespace {namespace}")
        cluster.prepare_namespace()
        image = f"--set-string=image.repository={repository},image.tag={tag},image.digest="
        cluster.helm("upgrade", "--install", *chart, image, remedy="fix the error above and run this again")
    cluster.wait_for_rollout(timeout)

    step("checking the cluster")
    cluster.check()
    step("spegel-gossip is installed")


if __name__ == "__main__":
    install(prog_name="scripts/install")
