"""The installer behind scripts/install. It inspects the cluster before it builds or changes anything."""

from __future__ import annotations

import hashlib
import json
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
import yaml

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
RELEASE = "spegel-gossip"
ARCHITECTURES = {"amd64", "arm64"}
IMAGE_SOURCES = ("spegel_gossip/**/*", "pyproject.toml", "deploy/Dockerfile", "deploy/*.txt", "scripts/image")
INDEX_TYPE = "application/vnd.oci.image.index.v1+json"
POD_SECURITY = "pod-security.kubernetes.io/enforce"
ZONE_LABEL = "topology.kubernetes.io/zone"
MIRROR_SELECTOR = (
    f"--selector=app.kubernetes.io/instance={RELEASE},"
    "app.kubernetes.io/component notin (cleanup,node,pull,wait,test)"
)

CONNECT_TIMEOUT = 15
"""Seconds to wait for the API server's first response."""

POLL_INTERVAL = 2.0
LOG_LINES = 10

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
    "k0s": "+k0s",
    "aks": "kubernetes.azure.com/cluster",
    "microk8s": "microk8s.io/cluster",
}
"""Substrings of a Node's OS image, kubelet version or label names that identify its platform.

The first match wins.
"""

VIRTUAL_NODE_LABELS = {"eks.amazonaws.com/compute-type": "fargate", "type": "virtual-kubelet"}
"""The chart excludes nodes that have one of these labels."""

STARTING_REASONS = {"ContainerCreating", "PodInitializing"}
"""Any other reason for which a container waits is an error."""

EXAMPLE_FIELDS = {"spec.nodeName": "node", "status.hostIP": "192.0.2.1", "status.podIP": "192.0.2.1"}
"""Stand-ins for the pod fields that the kubelet puts into the environment."""

Node = Mapping[str, Any]
Pod = Mapping[str, Any]


def step(text: str) -> None:
    """Announce the next step."""
    print_line(f"==> {text}")


def run(*argv: str | Path, remedy: str, capture: bool = False) -> str:
    """Run a command, and return its output if captured. Its errors go straight to the terminal."""
    done = subprocess.run(argv, stdout=subprocess.PIPE if capture else None, text=True, check=False)  # noqa: S603
    if done.returncode:
        raise click.ClickException(f"`{Path(argv[0]).name} {argv[1]}` failed: {remedy}")
    return done.stdout or ""


def query(*argv: str) -> dict[str, Any]:
    """Run a command that prints JSON. If it fails, raise only its last line, without kubectl's log lines."""
    done = subprocess.run(argv, capture_output=True, text=True, check=False)  # noqa: S603
    if done.returncode:
        raise click.ClickException(done.stderr.strip().rpartition("\n")[2].removeprefix("error: "))
    return dict(json.loads(done.stdout))


@dataclass(frozen=True)
class Failure:
    """A container that cannot start, or that has exited with an error."""

    pod: str
    node: str
    container: str
    reason: str
    has_run: bool


def failures(pods: Sequence[Pod]) -> Iterator[Failure]:
    for pod in pods:
        status = pod.get("status", {})
        for container in [*status.get("initContainerStatuses", []), *status.get("containerStatuses", [])]:
            state = container.get("state", {})
            waiting = state.get("waiting", {})
            ended = state.get("terminated") or container.get("lastState", {}).get("terminated", {})
            if "running" in state:
                continue
            if ended.get("exitCode"):
                # The chart has the kubelet put the end of the container's log into the message.
                log = ended.get("message", "").splitlines()[-LOG_LINES:]
                reason = "\n  ".join([f"exited with {ended['exitCode']} ({ended.get('reason')})", *log])
            elif "reason" in waiting and waiting["reason"] not in STARTING_REASONS:
                reason = f"cannot start: {waiting['reason']}: {waiting.get('message', '')}"
            else:
                continue
            node = pod["spec"].get("nodeName", "")
            yield Failure(pod["metadata"]["name"], node, container["name"], reason, has_run=bool(ended))


@dataclass(frozen=True)
class Cluster:
    """Runs kubectl and helm in one namespace and kubeconfig context.

    The context is passed explicitly, in case the user switches contexts during the build.
    """

    context: str
    server: str
    namespace: str

    @classmethod
    def from_kubeconfig(cls, context: str | None, namespace: str) -> Cluster:
        try:
            config = query(
                "kubectl", "config", "view", "--minify", "--output=json", f"--context={context or ''}"
            )
        except click.ClickException as exc:
            raise click.ClickException(
                f"cannot choose a cluster ({exc.message}): set KUBECONFIG, or give --context with a name "
                "from `kubectl config get-contexts`"
            ) from exc
        return cls(config["contexts"][0]["name"], config["clusters"][0]["cluster"]["server"], namespace)

    def __str__(self) -> str:
        return f"context {self.context} (cluster {self.server})"

    def nodes(self) -> list[Node]:
        try:
            query(*self._kubectl("get", "--raw=/version", f"--request-timeout={CONNECT_TIMEOUT}s"))
            return self._items("nodes")
        except click.ClickException as exc:
            raise click.ClickException(
                f"cannot list the nodes of {self}: {exc.message}\n"
                "Nothing was changed. To use another cluster, give --context."
            ) from exc

    def _items(self, *arguments: str) -> list[Any]:
        return list(query(*self._kubectl("get", *arguments, "--output=json"))["items"])

    def _kubectl(self, *arguments: str) -> list[str]:
        return ["kubectl", *arguments, f"--context={self.context}", f"--namespace={self.namespace}"]

    def kubectl(self, *arguments: str, remedy: str = "check your kubeconfig", capture: bool = True) -> str:
        return run(*self._kubectl(*arguments), remedy=remedy, capture=capture)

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

    def render_mirror(self, chart: Sequence[str]) -> Pod:
        """Return the mirror's pod template."""
        only = ("--show-only=templates/daemonset.yaml", "--set=cluster.key.existingSecret=any")
        rendered = self.helm("template", *chart, *only, remedy="correct the values; nothing was changed")
        return dict(yaml.safe_load(rendered)["spec"]["template"])

    def upgrade(self, chart: Sequence[str], timeout: float) -> None:
        """Install or upgrade the chart, and wait until the mirror runs on every node."""
        old = self._items("pods", MIRROR_SELECTOR)
        self.helm("upgrade", "--install", *chart, remedy="fix the error above and run this again")
        # The cause may have been fixed, but the kubelet waits up to five minutes before it tries again.
        if failed := {failure.pod for failure in failures(old)}:
            self.kubectl("delete", "pod", *failed, "--ignore-not-found", "--wait=false")
        old_names = {pod["metadata"]["name"] for pod in old}
        warned: set[str] = set()
        argv = self._kubectl("rollout", "status", "daemonset", MIRROR_SELECTOR, f"--timeout={timeout:.0f}s")
        with subprocess.Popen(argv) as rollout:  # noqa: S603
            try:
                while not has_ended(rollout, POLL_INTERVAL):
                    self._inspect_rollout(old_names, warned)
            finally:
                rollout.terminate()
        if rollout.returncode:
            self.kubectl("get", "pods", MIRROR_SELECTOR, "--output=wide", capture=False)
            raise click.ClickException(
                "the rollout did not finish: check the pods above that are not ready, and run this again "
                "(docs/installation.md#troubleshooting)"
            )

    def _inspect_rollout(self, old_names: set[str], warned: set[str]) -> None:
        """Raise the error of a new pod that fails, and print once why a pod is not created or started."""
        try:
            pods = self._items("pods", MIRROR_SELECTOR)
            owners = self._items("daemonsets", MIRROR_SELECTOR)
            events = self._items("events", "--field-selector=type=Warning")
        except click.ClickException:
            return  # `kubectl rollout status` reports a lasting outage.
        new = [pod for pod in pods if pod["metadata"]["name"] not in old_names]
        watched = {one["metadata"]["uid"] for one in [*new, *owners]}
        for event in events:
            reason = event.get("reason", "")
            is_about_rollout = event["involvedObject"].get("uid") in watched
            if is_about_rollout and reason.startswith("Failed") and reason not in warned:
                warned.add(reason)
                print_line(f"warning: {event['involvedObject']['name']}: {event.get('message')}", err=True)
        if found := list(failures(new)):
            raise click.ClickException(self._explain(found))

    def _explain(self, found: Sequence[Failure]) -> str:
        first = found[0]
        others = len({failure.pod for failure in found}) - 1
        where = first.node + (f" (failures on other nodes: {others})" if others else "")
        lines = [f"container {first.container} on {where} {first.reason}"]
        uninstall = f"helm uninstall {RELEASE} --kube-context {self.context} --namespace {self.namespace}"
        lines.append(f"Fix this and run the installer again, or back out with: {uninstall}")
        if not first.has_run:
            lines.append(
                "If the mirror has never run in this cluster, add --no-hooks: there is nothing to undo."
            )
        return "\n".join(lines)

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


def has_ended(process: subprocess.Popen[bytes], timeout: float) -> bool:
    with suppress(subprocess.TimeoutExpired):
        process.wait(timeout)
    return process.returncode is not None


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
        and labels.isdisjoint(VIRTUAL_NODE_LABELS.items())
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
        installed.write_text(kept_values)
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
            action = "upgrade" if kept_values else "install"
            step(f"dry run: would push {repository}, and {action} the chart in namespace {namespace}")
            return

        archives = {name: build_image(name) for name in architectures}
        tag = push_image(archives, repository, plain_http=plain_http)
        step(f"installing the chart in namespace {namespace}")
        cluster.prepare_namespace()
        image = f"--set-string=image.repository={repository},image.tag={tag},image.digest="
        cluster.upgrade([*chart, image], timeout)

    if selected:
        step("checking the cluster")
        cluster.check()
    step("spegel-gossip is installed")


if __name__ == "__main__":
    install(prog_name="scripts/install")
