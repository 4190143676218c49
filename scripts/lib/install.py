"""The installer behind scripts/install. It inspects the cluster before it builds or changes anything."""

from __future__ import annotations

import hashlib
import json
import re
import shutil
import sys
import tarfile
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

import click
from install_cluster import RELEASE, Cluster, Node, Pod, run, step
from install_trial import is_trial, trial_node, try_on_one_node, without_trial

from spegel_gossip.cli.output import Duration, print_line
from spegel_gossip.cli.run import run as run_command
from spegel_gossip.cli.settings import CONFIG_ENVVAR, load_settings
from spegel_gossip.config import NodeConfig
from spegel_gossip.errors import ConfigError, SpegelGossipError
from spegel_gossip.oci.reference import Reference
from spegel_gossip.version import __version__

ROOT = Path(__file__).resolve().parents[2]
CHART = ROOT / "deploy" / "chart"
PLATFORMS = {path.stem: path for path in sorted((ROOT / "deploy" / "platforms").glob("*.yaml"))}
ARCHITECTURES = {"amd64", "arm64"}
IMAGE_SOURCES = ("spegel_gossip/**/*", "pyproject.toml", "deploy/Dockerfile", "deploy/*.txt", "scripts/image")
INDEX_TYPE = "application/vnd.oci.image.index.v1+json"
ZONE_LABEL = "topology.kubernetes.io/zone"
CONTROL_PLANE_LABEL = "node-role.kubernetes.io/control-plane"
MAX_SEED_HINTS = 6

PLATFORM_MARKERS = {
    "bottlerocket": "Bottlerocket",
    "talos": "Talos",
    "k3s": "+k3s",
    "rke2": "+rke2",
    "eks": "-eks-",
    "gke": "-gke.",
    "k0s": "+k0s",
    "aks": "kubernetes.azure.com/cluster",
    "microk8s": "microk8s.io/cluster",
}
"""Substrings of a Node's OS image, kubelet version or label names that identify its platform.

The first match wins.
"""

EXCLUDED_NODE_LABELS = {
    "spegel-gossip/systemd": "true",
    "eks.amazonaws.com/compute-type": "fargate",
    "type": "virtual-kubelet",
}
"""The chart excludes nodes that have one of these labels."""

EXAMPLE_FIELDS = {"spec.nodeName": "node", "status.hostIP": "192.0.2.1", "status.podIP": "192.0.2.1"}
"""Stand-ins for the pod fields that the kubelet puts into the environment."""


def check_settings(pod: Pod) -> None:
    """Parse the mirror's arguments and environment as the mirror will, and refuse what it would refuse.

    Settings that come from a file, a Secret or a ConfigMap cannot be checked here, and nor can the rest.
    """
    mirror = pod["spec"]["containers"][0]
    environment, unknown = {}, set()
    for variable in mirror["env"]:
        source = variable.get("valueFrom", {})
        if "fieldRef" in source:
            environment[variable["name"]] = EXAMPLE_FIELDS.get(source["fieldRef"]["fieldPath"], "example")
        elif source:
            unknown.add(variable["name"])
        else:
            environment[variable["name"]] = _expand(str(variable.get("value", "")), environment)
    arguments = [_expand(str(argument), environment) for argument in mirror["args"][1:]]
    texts = " ".join([*arguments, *environment.values()])
    if any(name.startswith("SPEGEL_GOSSIP_") or f"$({name})" in texts for name in unknown):
        return
    try:
        flags = run_command.make_context("run", arguments).params
        if not (flags["config"] or environment.get(CONFIG_ENVVAR)):
            NodeConfig(**load_settings(flags, environment))
    except (ConfigError, click.UsageError) as exc:
        reason = exc.format_message() if isinstance(exc, click.UsageError) else exc
        raise click.UsageError(
            f"the mirror would refuse these values, so nothing was changed: {reason}"
        ) from exc


def _expand(text: str, environment: Mapping[str, str]) -> str:
    """Replace `$(NAME)` and `$$` as the kubelet does."""
    return re.sub(r"\$\$|\$\((\w+)\)", lambda ref: environment.get(ref[1], ref[0]) if ref[1] else "$", text)


def selected_nodes(nodes: Sequence[Node], selector: Mapping[str, str]) -> list[Node]:
    return [
        node
        for node in nodes
        if selector.items() <= (labels := node["metadata"].get("labels", {}).items())
        and labels.isdisjoint(EXCLUDED_NODE_LABELS.items())
    ]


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


def ready_nodes(nodes: Sequence[Node]) -> list[Node]:
    """Return the ready nodes, beginning with those likely to stay: the control plane, then the oldest."""

    def rank(node: Node) -> tuple[bool, str, str]:
        metadata = node["metadata"]
        return CONTROL_PLANE_LABEL not in metadata["labels"], metadata["creationTimestamp"], metadata["name"]

    return [
        node
        for node in sorted(nodes, key=rank)
        if any(one["type"] == "Ready" and one["status"] == "True" for one in node["status"]["conditions"])
    ]


def seed_hints(nodes: Sequence[Node]) -> list[str]:
    """Return addresses at which a new node can join before the cluster's DNS works on it."""
    addresses = (
        [one["address"] for one in node["status"].get("addresses", []) if one["type"] == "InternalIP"]
        for node in nodes
    )
    return [internal[0] for internal in addresses if internal][:MAX_SEED_HINTS]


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


def detect_values(nodes: Sequence[Node]) -> dict[str, bool]:
    """Return chart values that suit these nodes. The release's and the user's values override them."""
    zones = {node["metadata"].get("labels", {}).get(ZONE_LABEL) for node in nodes} - {None, ""}
    return {"zoneFromNode": True} if len(zones) > 1 else {}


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
@click.option("--dry-run", is_flag=True)
@click.option("--context")
@click.option("-n", "--namespace", default=RELEASE)
@click.option("-f", "--values", type=click.Path(exists=True, dir_okay=False), multiple=True)
@click.option("--set", "settings", multiple=True)
@click.option("--platform", type=click.Choice(list(PLATFORMS)))
@click.option("--arch", type=click.Choice(sorted(ARCHITECTURES)), multiple=True)
@click.option("--plain-http", is_flag=True)
@click.option("--timeout", type=Duration(min=1), default="10m")
def install(
    *,
    repository: str,
    dry_run: bool,
    context: str | None,
    namespace: str,
    values: Sequence[str],
    settings: Sequence[str],
    platform: str | None,
    arch: Sequence[str],
    plain_http: bool,
    timeout: float,
) -> None:
    """Install or upgrade spegel-gossip. scripts/install has the help for the options."""
    if missing := [name for name in ("kubectl", "helm") if not shutil.which(name)]:
        raise click.ClickException(f"not found in PATH: install {' and '.join(missing)}")
    cluster = Cluster.from_kubeconfig(context, namespace)
    step(str(cluster))
    all_nodes = cluster.nodes()
    kept_values = cluster.installed_values()

    with tempfile.TemporaryDirectory() as directory:
        installed, suggested = Path(directory, "installed.yaml"), Path(directory, "suggested.yaml")
        installed.write_text(json.dumps(without_trial(kept_values or {}), ensure_ascii=False), "utf-8")
        suggested.write_text(json.dumps(detect_values(all_nodes)))

        def chart_with(*base: str | Path) -> list[str]:
            files = (f"--values={file}" for file in [suggested, *base, *values])
            return [RELEASE, str(CHART), *files, *(f"--set={setting}" for setting in settings)]

        selector = cluster.render_mirror(chart_with(installed))["spec"]["nodeSelector"]
        selected = selected_nodes(all_nodes, selector)
        if not selected:
            print_line(f"warning: no node has the labels {json.dumps(selector)}: label some", err=True)
        nodes = supported_nodes(selected or all_nodes)
        detected = platform or detect_platform(nodes)
        # Later files win: the release's values override a detected platform, but not a chosen one.
        base = [installed, PLATFORMS[platform]] if platform else [PLATFORMS[detected], installed]
        chart = chart_with(*base)
        mirror = cluster.render_mirror(chart)
        check_settings(mirror)
        # The uninstall hook also runs on nodes that are not selected.
        present = {node["status"]["nodeInfo"]["architecture"] for node in all_nodes}
        architectures = sorted({*arch, *present} & ARCHITECTURES)
        step(f"platform {detected}, {' and '.join(architectures)}, {len(selected)} of {len(all_nodes)} nodes")
        if "--zone-from-node" in mirror["spec"]["containers"][0]["args"]:
            step("zoneFromNode is on: each mirror reads its Node's zone, and prefers peers in that zone")
        if dry_run:
            action = "install" if kept_values is None else "upgrade"
            step(f"dry run: would push {repository}, and {action} the chart in namespace {namespace}")
            return

        archives = {name: build_image(name) for name in architectures}
        tag = push_image(archives, repository, plain_http=plain_http)
        step(f"installing the chart in namespace {namespace}")
        cluster.prepare_namespace()
        image = f"--set-string=image.repository={repository},image.tag={tag},image.digest="
        ready = ready_nodes(nodes) if selected else []
        if (kept_values is None or is_trial(kept_values)) and (first := trial_node(ready, mirror)):
            try_on_one_node(cluster, [*chart, image], first, timeout)
            step("installing on all nodes")
        hints = Path(directory, "hints.yaml")
        hints.write_text(json.dumps({"discovery": {"seedHints": seed_hints(ready)}}))
        cluster.upgrade([*chart_with(*base, hints), image], timeout)

    if selected:
        step("checking the cluster")
        cluster.check()
    step("spegel-gossip is installed")


if __name__ == "__main__":
    install(prog_name="scripts/install")
