"""`--dry-run`: reports what the API server would refuse or change. Only a certain refusal is an error."""

import json
import re
import subprocess
import uuid
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

import click
import yaml

from installer import Manifest, step
from installer.admission import NEEDS_EARLIER_OBJECT, helm_test_obstacle, print_admission_warnings, submit
from installer.cluster import Cluster
from installer.release import render_release
from kubectl_spegel_gossip.releases import mirror_container
from spegel_gossip.cli.output import print_line

STAND_IN_NAMESPACE = "default"
"""The API server judges no object in a missing namespace. Most policies apply to this namespace too."""

_LACKS_RIGHTS = re.compile(r'User "[^"]*" cannot \w+ resource.*|attempting to grant RBAC permissions')
_INVALID_FIELD = re.compile(r"is invalid: (\* )?(metadata|spec)\.")


@contextmanager
def skipping_if_forbidden(subject: str, *, is_dry_run: bool = True) -> Iterator[None]:
    """Let a dry run continue after a step for which the account lacks the rights."""
    try:
        yield
    except click.ClickException as exc:
        forbidden = _LACKS_RIGHTS.search(exc.message)
        if not (is_dry_run and forbidden):
            raise
        _print_forbidden(subject, forbidden[0])


def _print_forbidden(subject: str, error: str) -> None:
    print_line(f"not checked: {subject}, because this account lacks the rights: {error}")


@dataclass(frozen=True, kw_only=True)
class _Circumstances:
    """How the dry run differs from the install."""

    has_namespace: bool
    gets_label: bool
    has_own_quota: bool
    is_upgrade: bool

    def doubt(self, manifest: Manifest, refusal: str) -> str:
        """Return why the install may not meet this refusal, or ""."""
        if _LACKS_RIGHTS.search(refusal):
            return "this account lacks the rights"
        is_in_stand_in = not self.has_namespace and "namespace" in manifest["metadata"]
        if is_in_stand_in and not _INVALID_FIELD.search(refusal):
            return f"this refusal in namespace {STAND_IN_NAMESPACE} may not apply to the mirror's namespace"
        if "violates PodSecurity" in refusal and self.gets_label:
            return "the install labels the namespace first"
        if "exceeded quota" in refusal and self.is_upgrade:
            return "the new pods replace pods that count against the quota now"
        needs_own_quota = "quota to match these scopes" in refusal and self.has_own_quota
        if needs_own_quota or NEEDS_EARLIER_OBJECT.search(refusal):
            return "the install creates the missing object first"
        return ""


def check_admission(cluster: Cluster, chart: Sequence[str], *, is_upgrade: bool) -> None:
    """Raise what the API server would refuse. Print the install's warnings, and what cannot be checked."""
    objects, hooks = _render_with_cluster(cluster, chart)
    namespace: Manifest | None = cluster.namespace_manifest()
    with skipping_if_forbidden(f"whether namespace {cluster.namespace} exists"):
        namespace = cluster.find_namespace()
    circumstances = _Circumstances(
        has_namespace=namespace is not None,
        gets_label=namespace is None or cluster.needs_label(namespace),
        has_own_quota=any(one["kind"] == "ResourceQuota" for one in objects),
        is_upgrade=is_upgrade,
    )
    if namespace is None:
        print_line(
            f"not checked: the rules and exemptions of namespace {cluster.namespace}, because it does not "
            f"exist. Namespace {STAND_IN_NAMESPACE} stands in for it. For an exact check, create it first."
        )
        objects.insert(0, cluster.namespace_manifest())
        cluster = replace(cluster, namespace=STAND_IN_NAMESPACE)
    refusals = _submit_release(cluster, objects, hooks, circumstances)
    print_line("not checked: the push, the image's signature, and whether each node has room and quota")
    if refusals:
        remedy = "Nothing was changed. Correct the values, or have the policy exempt the mirror."
        raise click.ClickException("\n".join(["the API server would refuse:", *refusals, remedy]))
    step("the API server refuses nothing that could be checked")


def _submit_release(
    cluster: Cluster, objects: Sequence[Manifest], hooks: Sequence[Manifest], circumstances: _Circumstances
) -> list[str]:
    """Print warnings and doubtful refusals, and return a line for each certain refusal."""
    certain: dict[str, list[str]] = defaultdict(list)
    doubtful: dict[str, list[str]] = defaultdict(list)
    daemonset = next(one for one in objects if one["kind"] == "DaemonSet")
    for one in (*objects, *hooks):
        for title, manifest in _with_pod(one):
            result = submit(cluster, manifest, is_replaced=circumstances.is_upgrade and manifest in objects)
            if one is daemonset and manifest["kind"] == "Pod":
                _warn_about_mirror(result.manifest, daemonset, has_namespace=circumstances.has_namespace)
            if result.refusal and (doubt := circumstances.doubt(manifest, result.refusal)):
                doubtful[f"{doubt}: {result.refusal}"].append(title)
            elif one["kind"] == "Pod" and (obstacle := helm_test_obstacle(result)):
                print_line(f"warning: {obstacle}", err=True)
            elif result.refusal:
                certain[result.refusal].append(title)
    for reason, titles in doubtful.items():
        print_line(f"not checked: {', '.join(titles)}, because {reason}")
    return [f"  {', '.join(titles)}: {refusal}" for refusal, titles in certain.items()]


def _warn_about_mirror(pod: dict[str, Any], daemonset: Manifest, *, has_namespace: bool) -> None:
    pod["spec"]["nodeName"] = "every node"
    if not has_namespace and pod["metadata"].get("annotations", {}).pop("kubernetes.io/limit-ranger", None):
        # The stand-in's LimitRange will not apply to the mirror.
        template = mirror_container(daemonset["spec"]["template"]["spec"])
        admitted = next(one for one in pod["spec"]["containers"] if one["name"] == template["name"])
        admitted["resources"] = template.get("resources")
    print_admission_warnings([pod], dict(daemonset))


def _render_with_cluster(cluster: Cluster, chart: Sequence[str]) -> tuple[list[Manifest], list[Manifest]]:
    """Return the release's objects and its hooks. Helm checks their kinds and their ownership."""
    argv = cluster.helm_argv("upgrade", "--install", *chart, "--dry-run=server", "--output=json")
    done = subprocess.run(argv, capture_output=True, text=True, check=False)  # noqa: S603
    if done.returncode == 0:
        release = json.loads(done.stdout)
        objects = [one for one in yaml.safe_load_all(release["manifest"]) if one]
        return objects, [yaml.safe_load(one["manifest"]) for one in release.get("hooks") or []]
    if forbidden := _LACKS_RIGHTS.search(done.stderr):
        _print_forbidden("the chart's hooks, and conflicts with existing objects", forbidden[0])
        return render_release(cluster, chart), []
    raise click.ClickException(
        f"Helm would fail: {done.stderr.strip().removeprefix('Error: ')}\n"
        "Nothing was changed, and admission policies were not checked. Fix this error and try again."
    )


def _with_pod(manifest: Manifest) -> Iterator[tuple[str, Manifest]]:
    """Yield an object with its title, and a pod of a workload, because many policies judge only pods."""
    name = manifest["metadata"]["name"]
    yield f"{manifest['kind']} {name}", manifest
    if template := manifest.get("spec", {}).get("template"):
        # Some policies forbid pods without a controller, or exempt the pods of DaemonSets.
        owner = {"apiVersion": manifest["apiVersion"], "kind": manifest["kind"], "name": name}
        metadata = {
            **template["metadata"],
            "name": name,
            "namespace": manifest["metadata"]["namespace"],
            "ownerReferences": [{**owner, "uid": str(uuid.uuid4()), "controller": True}],
        }
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": template["spec"]}
        yield f"the pods of {manifest['kind']} {name}", pod
