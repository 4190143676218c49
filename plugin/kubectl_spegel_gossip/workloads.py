"""Finds the images that pods and pod templates need, and the kubelet's logins for each image."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from kubectl_spegel_gossip.kubectl import ForbiddenError, Json
from kubectl_spegel_gossip.output import format_names
from kubectl_spegel_gossip.pod_login import describe_missing
from kubectl_spegel_gossip.pull_secrets import InvalidSecretError, Login, SecretError, full_name, logins_for

WORKLOAD_KINDS: Final = (
    "cronjob",
    "daemonset",
    "deployment",
    "job",
    "replicaset",
    "replicationcontroller",
    "statefulset",
)

_KINDS: Final = {"initContainers": "initContainerStatuses", "containers": "containerStatuses"}

type ReadSecret = Callable[[str, str], Json | ForbiddenError | None]
"""Returns the Secret with a namespace and a name, or None if it does not exist."""


@dataclass(eq=False)
class Need:
    """An image that the pods and templates of one namespace pull with the same pull secrets."""

    namespace: str
    image: str
    secrets: tuple[str, ...]

    confined_to: tuple[str, ...]
    """The nodes without a mirror to which the pods are confined, if they are."""

    pods: list[str] = field(default_factory=list)
    templates: list[str] = field(default_factory=list)

    nodes: list[tuple[str, str]] = field(default_factory=list)
    """The node of each container that was created from the image, and the digest that it has got."""


@dataclass(frozen=True)
class Keyring:
    """What a need's pull secrets offer for its image."""

    logins: tuple[Login, ...] = ()

    problem: tuple[str, str] | None = None
    """Why the kubelet may have fewer logins, or others, and the remedy."""

    is_invalid: bool = False
    """Whether the kubelet cannot parse a Secret, and so pulls no image at all."""

    is_partial: bool = False
    """Whether the user may not read a Secret, which the kubelet can."""

    source: str = ""
    """The first Secret that has a login."""

    @property
    def is_usable(self) -> bool:
        """If False, there is a `problem`. containerd's own login cannot stand in for an unread Secret."""
        return not self.is_invalid and bool(self.logins or not self.is_partial)


def template_of(kind: str, workload: Json, owned: Mapping[str, Sequence[Json]]) -> Json | None:
    """Return the pod that a workload would create, named KIND/NAME, or None if it creates no more pods.

    A ReplicaSet with an owner is a revision of that owner's template, or a past one. Webhooks may change
    a template's images, so the newest pod of the same template says what is pulled.
    """
    metadata, status = workload["metadata"], workload.get("status", {})
    states = {one["type"] for one in status.get("conditions", []) if one["status"] == "True"}
    is_revision = kind == "replicaset" and any(one.get("controller") for one in owners_of(workload))
    if is_revision or states & {"Complete", "Failed"} or "deletionTimestamp" in metadata:
        return None
    if status.get("desiredNumberScheduled") == 0 and _is_observed(workload):
        return None
    spec = _pod_spec(kind, workload)
    if pods := [pod for pod in _current_pods(kind, workload, owned) if _is_live(pod) and not _is_edited(pod)]:
        newest = max(pods, key=lambda pod: pod["metadata"].get("creationTimestamp", ""))
        spec = spec | {key: newest["spec"].get(key, []) for key in (*_KINDS, "volumes")}
    place = {"namespace": metadata["namespace"], "name": f"{kind}/{metadata['name']}"}
    return {"metadata": place, "spec": spec, "status": {}}


def _pod_spec(kind: str, workload: Json) -> Json:
    holder = workload["spec"]["jobTemplate"] if kind == "cronjob" else workload
    spec: Json = holder["spec"]["template"]["spec"]
    return spec


def _current_pods(kind: str, workload: Json, owned: Mapping[str, Sequence[Json]]) -> list[Json]:
    """Return the pods that are known to come from the workload's template as it is now."""
    metadata = workload["metadata"]
    children = owned.get(metadata["uid"], ())
    match kind:
        case "cronjob" | "deployment":
            spec = _pod_spec(kind, workload)
            revisions = (one for one in children if one["spec"].get("template", {}).get("spec") == spec)
            return [pod for one in revisions for pod in owned.get(one["metadata"]["uid"], ())]
        case "job":
            return list(children)  # Its images cannot change.
        case "daemonset":
            label = "pod-template-generation"
            revision = metadata.get("annotations", {}).get("deprecated.daemonset.template.generation")
        case "statefulset" if _is_observed(workload):
            label, revision = "controller-revision-hash", workload.get("status", {}).get("updateRevision")
        case _:
            return []
    return [pod for pod in children if revision and pod["metadata"].get("labels", {}).get(label) == revision]


def _is_observed(workload: Json) -> bool:
    """Return whether the status describes the current spec."""
    return bool(
        workload.get("status", {}).get("observedGeneration") == workload["metadata"].get("generation")
    )


def _is_live(pod: Json) -> bool:
    has_ended = pod["status"].get("phase") in {"Succeeded", "Failed"}
    return not has_ended and "deletionTimestamp" not in pod["metadata"]


def _is_edited(pod: Json) -> bool:
    """Return whether a client besides its creator has written to the pod's containers."""
    return sum(any(f"f:{kind}" in fields for kind in _KINDS) for fields in _managed_fields(pod)) > 1


def _managed_fields(pod: Json) -> list[Json]:
    """Return, for each client, the fields of the pod's spec that it has written."""
    return [one.get("fieldsV1", {}).get("f:spec", {}) for one in pod["metadata"].get("managedFields", [])]


def by_owner(objects: Iterable[Json]) -> dict[str, list[Json]]:
    """Group objects by the UIDs of their owners."""
    owned: dict[str, list[Json]] = {}
    for one in objects:
        for owner in owners_of(one):
            owned.setdefault(owner["uid"], []).append(one)
    return owned


def owners_of(kube_object: Json) -> list[Json]:
    return list(kube_object["metadata"].get("ownerReferences", []))


def needs_of(
    pods: Sequence[Json],
    templates: Sequence[Json],
    accounts: Sequence[Json],
    confining: Callable[[Json], tuple[str, ...]],
) -> list[Need]:
    """Return what the templates and the pods that have not ended need, sorted by namespace and image."""
    by_name = {(one["metadata"]["namespace"], one["metadata"]["name"]): one for one in accounts}
    needs: dict[tuple[str, str, tuple[str, ...], tuple[str, ...]], Need] = {}
    for number, pod in enumerate([*pods, *templates]):
        metadata, spec, is_template = pod["metadata"], pod["spec"], number >= len(pods)
        if not _is_live(pod):
            continue
        namespace, confined_to = metadata["namespace"], confining(spec)
        account = by_name.get((namespace, spec.get("serviceAccountName") or "default"), {})
        of_template = _secret_names(spec) or _secret_names(account)
        for secrets in [of_template] if is_template else _secret_lists(pod, account):
            for image, digest in _images(pod):
                key = namespace, image, secrets, confined_to
                need = needs.setdefault(key, Need(*key))
                names = need.templates if is_template else need.pods
                if metadata["name"] not in names[-1:]:
                    names.append(metadata["name"])
                if digest:
                    need.nodes.append((spec["nodeName"], digest))
    return [needs[key] for key in sorted(needs)]


def _secret_lists(pod: Json, account: Json) -> list[tuple[str, ...]]:
    """Return the pod's pull secrets, and those that its replacement would get if they differ.

    A pod that names no pull secret gets those that its service account has when the pod is created. No
    client manages the field then.
    """
    own, inherited = _secret_names(pod["spec"]), _secret_names(account)
    if not inherited or (own and any("f:imagePullSecrets" in fields for fields in _managed_fields(pod))):
        return [own]
    return list(dict.fromkeys(filter(None, [own, inherited])))


def _secret_names(owner: Json) -> tuple[str, ...]:
    return tuple(dict.fromkeys(one["name"] for one in owner.get("imagePullSecrets", []) if one.get("name")))


def _images(pod: Json) -> Iterator[tuple[str, str]]:
    """Yield each image that the kubelet may pull for the pod, with its digest on the pod's node or ""."""
    spec = pod["spec"]
    for kind, status_kind in _KINDS.items():
        ids = {one["name"]: one.get("imageID", "") for one in pod["status"].get(status_kind, [])}
        for container in spec.get(kind, []):
            # A template may leave its image to a webhook.
            if container.get("image", "").strip() and container.get("imagePullPolicy") != "Never":
                yield full_name(container["image"]), ids.get(container["name"], "").partition("@")[2]
    for volume in spec.get("volumes", []):
        if volume.get("image", {}).get("reference") and volume["image"].get("pullPolicy") != "Never":
            yield full_name(volume["image"]["reference"]), ""


def keyring_of(need: Need, read_secret: ReadSecret) -> Keyring:
    logins: list[Login] = []
    missing, forbidden, useless, sources = [], [], [], []
    for name in need.secrets:
        secret = read_secret(need.namespace, name)
        if secret is None:
            missing.append(name)
        elif isinstance(secret, ForbiddenError):
            forbidden.append(name)
        else:
            try:
                logins += logins_for(secret, need.image)
                sources.append(name)
            except InvalidSecretError as exc:
                return Keyring(problem=(f"the pull secret {name} {exc.fact}", exc.remedy), is_invalid=True)
            except SecretError as exc:
                useless.append((f"the pull secret {name} {exc.fact}", exc.remedy))
    problem = None
    if forbidden:
        remedy = f"run the command with the right to get secrets in namespace {need.namespace}"
        problem = f"you may not read the pull secret {format_names(forbidden)}", remedy
    elif missing:
        problem = f"the pull secret {format_names(missing)} does not exist", describe_missing(missing)[1]
    elif useless and not logins:
        problem = useless[0]
    return Keyring(
        tuple(dict.fromkeys(logins)), problem, is_partial=bool(forbidden), source=next(iter(sources), "")
    )
