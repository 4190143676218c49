"""Access to a cluster, through kubectl and helm."""

import json
import os
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

from installer import RELEASE, Manifest, Node

# The step that builds the image also runs without the plugin on the path.
lazy from kubectl_spegel_gossip.kubectl import Kubectl

POD_SECURITY = "pod-security.kubernetes.io/enforce"

CONNECT_TIMEOUT = 15
"""Seconds to wait for the API server's first response, unless the user has to log in first."""

_OVERRIDES = ("HELM_DEBUG", "HELM_KUBE")
"""The prefixes of the variables that change Helm's output, or send it to another cluster than kubectl."""


def ignore_preferences() -> None:
    """Make kubectl and Helm do exactly what this process asks, for the cluster in the kubeconfig.

    A kuberc can give any command other defaults, such as a question before each deletion.
    """
    for name in [name for name in os.environ if name.startswith(_OVERRIDES)]:
        del os.environ[name]
    os.environ["KUBERC"] = "off"


def run(*argv: str | Path, remedy: str, capture: bool = False) -> str:
    """Run a command, and return its output if captured. Its errors go straight to the terminal."""
    done = subprocess.run(argv, stdout=subprocess.PIPE if capture else None, text=True, check=False)  # noqa: S603
    if done.returncode:
        raise click.ClickException(f"`{Path(argv[0]).name} {argv[1]}` failed: {remedy}")
    return done.stdout or ""


def query(*argv: str, stdin: str | None = None) -> dict[str, Any]:
    """Run a command that prints JSON. If it fails, raise only its last line, without kubectl's log lines."""
    done = subprocess.run(argv, input=stdin, capture_output=True, text=True, check=False)  # noqa: S603
    if done.returncode:
        raise click.ClickException(done.stderr.strip().rpartition("\n")[2].removeprefix("error: "))
    return dict(json.loads(done.stdout))


@dataclass(frozen=True)
class Cluster:
    """Runs kubectl and helm in one namespace and kubeconfig context.

    The context is passed explicitly, in case the user switches contexts during the build.
    """

    context: str
    server: str
    namespace: str
    has_login: bool = False
    """Whether kubectl runs a program for its credentials, which may wait for the user."""

    overwrites_edits: bool = False
    """Whether Helm 4 overwrites the fields that something else has changed."""

    release_namespace: str = ""
    """Where Helm keeps the release, if `namespaceOverride` has put its objects into another namespace."""

    @classmethod
    def from_kubeconfig(
        cls, context: str | None, namespace: str, *, overwrites_edits: bool = False
    ) -> Cluster:
        try:
            config = query(
                "kubectl", "config", "view", "--minify", "--output=json", f"--context={context or ''}"
            )
        except click.ClickException as exc:
            raise click.ClickException(
                f"cannot choose a cluster ({exc.message}): set KUBECONFIG, or give --context with a name "
                "from `kubectl config get-contexts`"
            ) from exc
        has_login = any("exec" in one["user"] for one in config.get("users") or [])
        server = config["clusters"][0]["cluster"]["server"]
        return cls(config["contexts"][0]["name"], server, namespace, has_login, overwrites_edits)

    def __str__(self) -> str:
        return f"context {self.context} (cluster {self.server})"

    def log_in(self) -> None:
        """Let the user log in as with any kubectl command: with its instructions shown, and no time limit."""
        if self.has_login:
            self.kubectl("version", remedy=f"cannot log in to {self}. Nothing was changed.")

    def nodes(self) -> list[Node]:
        try:
            if not self.has_login:
                query(*self.kubectl_argv("get", "--raw=/version", f"--request-timeout={CONNECT_TIMEOUT}s"))
            return self.items("nodes")
        except click.ClickException as exc:
            raise click.ClickException(
                f"cannot list the nodes of {self}: {exc.message}\n"
                "Nothing was changed. To use another cluster, give --context."
            ) from exc

    def items(self, *arguments: str) -> list[Any]:
        return list(query(*self.kubectl_argv("get", *arguments, "--output=json"))["items"])

    def kubectl_argv(self, *arguments: str) -> list[str]:
        return ["kubectl", *arguments, f"--context={self.context}", f"--namespace={self.namespace}"]

    def kubectl(self, *arguments: str, remedy: str = "check your kubeconfig", capture: bool = True) -> str:
        return run(*self.kubectl_argv(*arguments), remedy=remedy, capture=capture)

    def plugin_kubectl(self) -> Kubectl:
        """Return the same access in the form that the plugin's checks take."""
        return Kubectl(("kubectl", f"--context={self.context}"), self.context, self.server, "")

    def helm_argv(self, *arguments: str) -> list[str]:
        namespace = self.release_namespace or self.namespace
        return ["helm", *arguments, f"--kube-context={self.context}", f"--namespace={namespace}"]

    def create(self, manifest: Mapping[str, Any]) -> dict[str, Any]:
        return query(
            *self.kubectl_argv("create", "--filename=-", "--output=json"), stdin=json.dumps(manifest)
        )

    def delete_pods(self, *arguments: str) -> None:
        self.kubectl("delete", "pod", *arguments, "--ignore-not-found", "--wait=false")

    def find_namespace(self) -> Manifest | None:
        try:
            return query(*self.kubectl_argv("get", "namespace", self.namespace, "--output=json"))
        except click.ClickException as exc:
            if "(NotFound)" in exc.message:
                return None
            raise

    def namespace_manifest(self) -> Manifest:
        metadata = {"name": self.namespace, "labels": {POD_SECURITY: "privileged"}}
        return {"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}

    def needs_label(self, namespace: Manifest) -> bool:
        """A namespace that is shared or already has a Pod Security level is not labelled."""
        return self.namespace == RELEASE and POD_SECURITY not in namespace["metadata"]["labels"]

    def prepare_namespace(self) -> None:
        """Create the namespace, and label it to admit privileged pods."""
        if (found := self.find_namespace()) is None:
            self.create(self.namespace_manifest())
        elif self.needs_label(found):
            self.kubectl("label", "namespace", self.namespace, f"{POD_SECURITY}=privileged", capture=False)
