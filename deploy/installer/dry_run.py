"""Asks the API server whether it would admit the release. Every request is a server-side dry run."""

from __future__ import annotations

import copy
import json
import re
import subprocess
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import click
import yaml

from installer import Manifest, step
from installer.cluster import Cluster
from spegel_gossip.cli.output import print_line

STAND_IN_NAMESPACE = "default"
"""The API server judges no object in a missing namespace. Most policies apply to this namespace too."""

_PREAMBLE = re.compile(r'Error from server[^:]*: (error when \w+ "STDIN": )?(\S+ "[^"]*" is forbidden: )?')
_NEEDS_EARLIER_OBJECT = re.compile(r'(serviceaccount|roles\S*|rolebindings\S*) "[^"]*" not found')
_OF_ONE_NAMESPACE = re.compile(r"violates PodSecurity|quota|usage per (Container|Pod)|cannot create resource")


def check_admission(cluster: Cluster, chart: Sequence[str]) -> None:
    """Raise what the API server would refuse, and print what it cannot judge before the install."""
    objects, hooks, is_upgrade = _render_with_cluster(cluster, chart)
    namespace = cluster.find_namespace()
    asked = cluster if namespace else replace(cluster, namespace=STAND_IN_NAMESPACE)
    gets_label = namespace is None or cluster.needs_label(namespace)
    has_own_quota = any(one["kind"] == "ResourceQuota" for one in objects)

    def is_inconclusive(error: str) -> bool:
        if namespace is None and _OF_ONE_NAMESPACE.search(error):
            return True
        if "violates PodSecurity" in error:
            return gets_label
        if "exceeded quota" in error:
            return is_upgrade  # The new pods replace pods that count against the quota now.
        if "quota to match these scopes" in error:
            return has_own_quota
        return _NEEDS_EARLIER_OBJECT.search(error) is not None

    errors: dict[str, list[str]] = defaultdict(list)
    if namespace is None:
        objects.insert(0, cluster.namespace_manifest())
    for one in (*objects, *hooks):
        for title, manifest in _with_pod(one):
            is_replaced = is_upgrade and manifest in objects
            own = manifest["metadata"].get("namespace", cluster.namespace)
            target = asked if own == cluster.namespace else replace(cluster, namespace=own)
            if error := _refusal(target, manifest, is_replaced=is_replaced):
                errors[error].append(title)

    refusals = []
    for error, titles in errors.items():
        if is_inconclusive(error):
            print_line(f"not checked: {', '.join(titles)}, because this may differ in the install: {error}")
        else:
            refusals.append(f"  {', '.join(titles)}: {error}")
    if namespace is None:
        print_line(
            f"not checked: the rules and exemptions of namespace {cluster.namespace}, because it does not "
            f"exist. Namespace {STAND_IN_NAMESPACE} stood in for it. For an exact check, create it first."
        )
    print_line("not checked: the push, the image's signature, and whether each node has room and quota")
    if refusals:
        remedy = "Nothing was changed. Correct the values, or have the policy exempt the mirror."
        raise click.ClickException("\n".join(["the API server would refuse:", *refusals, remedy]))
    step("the API server refuses nothing that could be checked")


def _render_with_cluster(cluster: Cluster, chart: Sequence[str]) -> tuple[list[Any], list[Any], bool]:
    """Return the release's objects, its hooks, and whether it exists. Helm checks kinds and ownership."""
    argv = cluster.helm_argv("upgrade", "--install", *chart, "--dry-run=server", "--output=json")
    done = subprocess.run(argv, capture_output=True, text=True, check=False)  # noqa: S603
    if done.returncode:
        raise click.ClickException(
            f"Helm would fail: {done.stderr.strip().removeprefix('Error: ')}\n"
            "Nothing was changed, and admission policies were not checked. Fix this error and try again."
        )
    release = json.loads(done.stdout)
    objects = [one for one in yaml.safe_load_all(release["manifest"]) if one]
    hooks = [yaml.safe_load(one["manifest"]) for one in release.get("hooks") or []]
    return objects, hooks, release["version"] > 1


def _with_pod(manifest: Manifest) -> Iterator[tuple[str, Manifest]]:
    """Yield an object with its title, and a pod of a workload, because many policies judge only pods."""
    name = manifest["metadata"]["name"]
    yield f"{manifest['kind']} {name}", manifest
    if template := manifest.get("spec", {}).get("template"):
        metadata = {**template["metadata"], "name": f"{name}-check"}
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": template["spec"]}
        yield f"the pods of {manifest['kind']} {name}", pod


def _refusal(cluster: Cluster, manifest: Manifest, *, is_replaced: bool) -> str:
    """Return why the API server would refuse an object in the cluster's namespace, or ""."""
    sent = copy.deepcopy(dict(manifest))
    sent["metadata"].pop("namespace", None)
    if is_replaced and "(NotFound)" not in (error := _send(cluster, "replace", sent)):
        return _PREAMBLE.sub("", error)
    error = _send(cluster, "create", sent)
    if sent["kind"] == "Pod" and _NEEDS_EARLIER_OBJECT.search(error):
        sent["spec"]["serviceAccountName"] = "default"
        error = _send(cluster, "create", sent)
    # An object of the same name is noticed only after admission.
    return "" if "(AlreadyExists)" in error else _PREAMBLE.sub("", error)


def _send(cluster: Cluster, verb: str, manifest: Manifest) -> str:
    argv = cluster.kubectl_argv(verb, "--dry-run=server", "--validate=false", "--filename=-")
    done = subprocess.run(argv, input=json.dumps(manifest), capture_output=True, text=True, check=False)  # noqa: S603
    lines = [line.strip() for line in done.stderr.splitlines() if not line.startswith("Warning: ")]
    return " ".join(filter(None, lines)) if done.returncode else ""
