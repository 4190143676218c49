"""`cover`: earns outage cover for the logins of running pods, and lists the pods that still lack cover.

The mirrors predict each image's cover, as in `images`. Only for an image whose cover depends on the login
does this command add a fact: whether a pod's own login has a grant.
"""

import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from functools import cache, partial
from typing import Final

import click

from kubectl_spegel_gossip import session
from kubectl_spegel_gossip.earning import Attempt, Earning
from kubectl_spegel_gossip.kubectl import ForbiddenError, Json, Kubectl
from kubectl_spegel_gossip.output import (
    INDENT,
    PROGRAM,
    format_count,
    format_names,
    print_json,
    print_level,
    print_line,
    print_wrapped,
)
from kubectl_spegel_gossip.pull_secrets import MAX_LOGINS_BYTES, encode_logins, repository_of
from kubectl_spegel_gossip.releases import Mirror, Release, mirror_container
from kubectl_spegel_gossip.target import Target
from kubectl_spegel_gossip.workloads import Keyring, Need, keyring_of, needs_of

MAX_READINGS: Final = 5
"""How often the prediction is read while it lacks a new grant. At the limit, the last reading stands."""

READING_INTERVAL: Final = 2.0

_BY_LOGIN: Final = frozenset({"known-logins", "no-login"})
"""The causes in a prediction that a grant removes."""

_NOT_HELD: Final = (
    "no node has this image, or a filter excludes it from the mirror",
    f"see `{PROGRAM} explain IMAGE`",
)


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """One need in the output. The fields are JSON keys: they are added, never renamed."""

    namespace: str
    image: str
    secrets: Sequence[str]
    pods: Sequence[str]
    is_covered: bool
    is_new: bool
    reason: str
    remedy: str


class Prediction:
    """The output of `images --json`, by the names that pods use."""

    def __init__(self, rows: Sequence[Json]) -> None:
        self._rows: dict[str, Json] = {}
        # Later rows win: a tag means its current image, and a digest's own row says most about that digest.
        for row in sorted(rows, key=lambda row: (not row["moved_to"], "@" in row["name"])):
            self._rows[row["name"]] = self._rows[f"{repository_of(row['name'])}@{row['digest']}"] = row

    def row_of(self, image: str) -> Json | None:
        _, has_digest, digest = image.partition("@")
        return self._rows.get(f"{repository_of(image)}@{digest}" if has_digest else image)


def cover(target: Target, *, all_namespaces: bool, is_dry_run: bool, as_json: bool) -> int:
    """Return the exit code."""
    if target.node:
        raise click.UsageError("omit --node, because `cover` asks the nodes that have each image")
    if all_namespaces and target.namespace:
        raise click.UsageError("give either --namespace or --all-namespaces")
    kubectl = target.kubectl
    namespace = None if all_namespaces else target.namespace or kubectl.default_namespace
    mirrors = target.on_node(None)
    prediction = _predict(kubectl, mirrors.mirrors)
    needs = _read_needs(kubectl, namespace, mirrors.release)
    print_line(f"checking {format_count(len({need.image for need in needs}), 'image')}", err=True)
    read_secret = cache(partial(_read_secret, kubectl))
    keyrings = {need: keyring_of(need, read_secret) for need in needs}
    due = {
        need: row
        for need in needs
        if (row := prediction.row_of(need.image)) and _may_need_grant(row) and keyrings[need].is_usable
    }
    earning, attempts = Earning(kubectl, is_dry_run=is_dry_run), dict[Need, Attempt]()
    for number, (need, row) in enumerate(due.items(), 1):
        attempts[need] = _earn(earning, need, keyrings[need], row, mirrors.release)
        result = {"earned": "earned cover", "known": "has cover"}.get(attempts[need].outcome, "no cover")
        print_line(f"[{number}/{len(due)}] {need.namespace}: {need.image}: {result}", err=True)
    if granted := [need.image for need, attempt in attempts.items() if attempt.has_grant]:
        prediction = _predict_with_grants(kubectl, mirrors.mirrors, granted)
    verdicts = [_judge(one, keyrings[one], prediction.row_of(one.image), attempts.get(one)) for one in needs]
    if as_json:
        print_json({"images": [asdict(verdict) for verdict in verdicts]})
    else:
        _print_gaps(verdicts, namespace)
    return int(not all(verdict.is_covered for verdict in verdicts))


def _read_needs(kubectl: Kubectl, namespace: str | None, release: Release) -> list[Need]:
    """The mirror's own pods are left out, because no mirror runs on a node while that node pulls them."""
    own = {mirror.pod["metadata"]["uid"] for mirror in release.mirrors}
    pods = kubectl.items("pods", "--show-managed-fields", namespace=namespace)
    accounts = kubectl.items_if_allowed("serviceaccounts", namespace=namespace)
    if accounts is None:
        print_line("warning: you may not list service accounts, so only pods' own secrets count", err=True)
    if not pods:
        raise click.ClickException(f"there is no pod in namespace {namespace}: give another with -n, or -A")
    return needs_of([pod for pod in pods if pod["metadata"]["uid"] not in own], accounts or [])


def _read_secret(kubectl: Kubectl, namespace: str, name: str) -> Json | ForbiddenError | None:
    try:
        return kubectl.secret(name, namespace=namespace)
    except ForbiddenError as exc:
        return exc


def _predict(kubectl: Kubectl, mirrors: Sequence[Mirror]) -> Prediction:
    """During an upgrade, only the mirrors of the new image can predict."""
    by_image: dict[str, list[Mirror]] = {}
    for mirror in mirrors:
        by_image.setdefault(mirror_container(mirror.pod["spec"]).get("image", ""), []).append(mirror)
    for alike in by_image.values():
        catalog, _ = session.query(kubectl, alike, "images", step_of="cover")
        if "uncovered" in catalog:
            return Prediction(catalog["images"])
    raise click.ClickException(
        "the mirrors run a release that cannot predict outage cover: upgrade them, or run "
        f"`{PROGRAM} prefetch IMAGE --secret NAMESPACE/NAME` for each image"
    )


def _predict_with_grants(kubectl: Kubectl, mirrors: Sequence[Mirror], images: Sequence[str]) -> Prediction:
    """A grant takes a moment to reach the other holders of its image."""
    for _ in range(MAX_READINGS - 1):
        prediction = _predict(kubectl, mirrors)
        if not any(row and row["cause"] == "no-login" for row in map(prediction.row_of, images)):
            return prediction
        time.sleep(READING_INTERVAL)
    return _predict(kubectl, mirrors)


def _may_need_grant(row: Json) -> bool:
    """A prediction names only one cause, so a missing grant can hide behind a doubt or a partial gap."""
    return row["cause"] in _BY_LOGIN or row["cover"] in {"partial", "unknown"}


def _earn(earning: Earning, need: Need, keyring: Keyring, row: Json, release: Release) -> Attempt:
    """Earn the grant for the image that the name would mean in an outage, if possible on a pod's own node."""
    if len(encode_logins(keyring.logins)) > MAX_LOGINS_BYTES:
        return Attempt("unavailable", detail=f"the pod has over {MAX_LOGINS_BYTES} bytes of logins for it")
    digest = need.image.partition("@")[2] or row["moved_to"] or row["digest"]
    nodes = dict.fromkeys([*(node for node, held in need.nodes if held == digest), *row["holders"]])
    mirrors = [mirror for mirror in map(release.mirror_on, nodes) if mirror and mirror.is_ready]
    return earning.earn(f"{repository_of(need.image)}@{digest}", keyring.logins, mirrors)


def _judge(need: Need, keyring: Keyring, row: Json | None, attempt: Attempt | None) -> Verdict:
    reason, remedy = _gap(keyring, row, attempt) or ("", "")
    return Verdict(
        namespace=need.namespace,
        image=need.image,
        secrets=need.secrets,
        pods=need.pods,
        is_covered=not reason,
        is_new=attempt is not None and attempt.outcome == "earned",
        reason=reason,
        remedy=remedy.replace("`spegel-gossip ", f"`{PROGRAM} "),
    )


def _gap(keyring: Keyring, row: Json | None, attempt: Attempt | None) -> tuple[str, str] | None:
    """Return why a pod would not get an image in an outage, and the remedy."""
    if keyring.is_invalid:
        return keyring.problem
    if row is None:
        return _NOT_HELD
    if row["cover"] == "covered" or (row["cover"] == "logins" and attempt and attempt.has_grant):
        return None
    if row["cause"] not in _BY_LOGIN or (attempt and attempt.has_grant):
        return row["reason"], row["remedy"]
    if attempt is None or (keyring.problem and (keyring.is_partial or not keyring.logins)):
        return keyring.problem
    return attempt.words


def _print_gaps(verdicts: Sequence[Verdict], namespace: str | None) -> None:
    groups: dict[tuple[str, str], list[Verdict]] = {}
    for verdict in verdicts:
        if not verdict.is_covered:
            groups.setdefault((verdict.reason, verdict.remedy), []).append(verdict)
    for (reason, remedy), gaps in groups.items():
        print_level("fail", reason)
        for gap in gaps:
            secrets = f", with {format_names(gap.secrets)}" if gap.secrets else ""
            print_line(f"{INDENT}{gap.image} ({gap.namespace}: {format_names(gap.pods)}{secrets})")
        print_wrapped(f"{INDENT}next:   ", remedy)
        print_line()
    pods = {(one.namespace, pod) for one in verdicts for pod in one.pods}
    lacking = {(one.namespace, pod) for gaps in groups.values() for one in gaps for pod in one.pods}
    where = "all namespaces" if namespace is None else f"namespace {namespace}"
    earned = format_count(len({one.image for one in verdicts if one.is_new}), "image")
    print_line(
        f"{len(pods - lacking):,} of {format_count(len(pods), 'pod')} in {where} would get their images in "
        f"an outage; earned cover for {earned}"
    )
