"""`cover`: earns outage cover for the logins of pods and pod templates, and lists those that still lack it.

The mirrors predict each image's cover, as in `images`. This command adds what only Kubernetes knows: whether
a pod's own login has a grant, and which nodes have no mirror.
"""

import re
import shlex
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass
from functools import cache, partial
from operator import attrgetter
from typing import Final

import click

from kubectl_spegel_gossip import session
from kubectl_spegel_gossip.earning import Attempt, Earning
from kubectl_spegel_gossip.grant_plan import GrantStep, plan_grants
from kubectl_spegel_gossip.kubectl import ForbiddenError, Json, Kubectl
from kubectl_spegel_gossip.left_out import LeftOut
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
from kubectl_spegel_gossip.releases import Mirror, Release
from kubectl_spegel_gossip.target import Target
from kubectl_spegel_gossip.workloads import (
    WORKLOAD_KINDS,
    Keyring,
    Need,
    by_owner,
    keyring_of,
    needs_of,
    owners_of,
    template_of,
)

MAX_READINGS: Final = 5
"""How often the prediction is read while it lacks a new grant. At the limit, the last reading stands."""

READING_INTERVAL: Final = 2.0

_WITHOUT_LOGIN: Final = frozenset({"no-login", "sandbox"})
_BY_LOGIN: Final = _WITHOUT_LOGIN | {"known-logins"}
"""The causes in a prediction that a grant removes."""

_NOT_HELD: Final = (
    "no node has this image, or a filter excludes it from the mirror",
    f"while the registry is up, run `{PROGRAM} prefetch IMAGE`",
)
_NOT_TRIED: Final = "cover is unknown: the image changed while the command ran", "run the command again"
_PREFETCH: Final = re.compile(rf"`{PROGRAM} prefetch [^`]+")
_ASK_DOCTOR: Final = f"run `{PROGRAM} doctor`"


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """One need in the output. The fields are JSON keys: they are added, never renamed."""

    namespace: str
    image: str
    secrets: Sequence[str]
    pods: Sequence[str]
    templates: Sequence[str]
    is_covered: bool
    is_new: bool
    reason: str
    remedy: str


class Prediction:
    """The output of `images --json`, by the names that pods use, for the nodes that are not `left_out`."""

    def __init__(self, catalog: Json, left_out: LeftOut) -> None:
        # A mirror that does not tell the unreachable members apart lists them as missing.
        silent = catalog["unreachable" if "unreachable" in catalog else "missing"]
        unreachable = sorted(
            one for one in silent if not (left_out.includes(one) or left_out.is_no_node(one))
        )
        uncounted = sorted(one for one in catalog["missing"] if not left_out.includes(one))

        self.doubt = ""
        """Why no image is known to have cover."""
        if unreachable:
            self.doubt = f"cover is unknown: the peer port fails on {format_names(unreachable)}"
        elif catalog["members"] < len(left_out.served):
            self.doubt = (
                f"cover is unknown: the mirror that was asked sees {catalog['members']:,} of "
                f"{format_count(len(left_out.served), 'mirror')}"
            )

        self.not_listed = _NOT_HELD
        """What it means that an image has no row, and the remedy."""
        if self.doubt:
            self.not_listed = self.doubt, _ASK_DOCTOR
        elif uncounted:
            self.not_listed = (
                f"cover is unknown: no list of images from {format_names(uncounted)}",
                _ASK_DOCTOR,
            )
        elif catalog["truncated"]:
            self.not_listed = (
                "cover is unknown: the list of images is cut short",
                f"see `{PROGRAM} explain IMAGE`",
            )

        self._rows: dict[str, Json] = {}
        rows = map(_among_reachable, catalog["images"])
        # Later rows win: a tag means its current image, and a digest's own row says most about that digest.
        for row in sorted(rows, key=lambda row: (not row["moved_to"], "@" in row["name"])):
            self._rows[row["name"]] = self._rows[f"{repository_of(row['name'])}@{row['digest']}"] = row

    def row_of(self, image: str) -> Json | None:
        _, has_digest, digest = image.partition("@")
        return self._rows.get(f"{repository_of(image)}@{digest}" if has_digest else image)


def _among_reachable(row: Json) -> Json:
    """A mirror cannot tell a firewall from a node that is down, so `Prediction.doubt` replaces its doubt."""
    if row["cause"] != "unreachable":
        return row
    cover = row["reachable_cover"]
    return row | {"cover": cover, "cause": "known-logins" if cover == "logins" else ""}


def cover(target: Target, *, all_namespaces: bool, is_dry_run: bool, as_json: bool) -> int:
    """Return the exit code."""
    if target.node:
        raise click.UsageError("omit --node, because `cover` asks the nodes that have each image")
    if all_namespaces and target.namespace:
        raise click.UsageError("give either --namespace or --all-namespaces")
    kubectl = target.kubectl
    namespace = None if all_namespaces else target.namespace or kubectl.default_namespace
    mirrors = target.on_node(None).with_all_mirrors()
    needs, left_out, unread = _read_needs(kubectl, namespace, mirrors.release)
    predict = partial(_predict, kubectl, mirrors.mirrors, left_out)
    prediction = predict()
    print_line(f"checking {format_count(len({need.image for need in needs}), 'image')}", err=True)
    read_secret = cache(partial(_read_secret, kubectl))
    # The mirror's own image gets no verdict. It earns cover too, because the alert counts every image in use.
    own = [one.pod for one in mirrors.release.mirrors if namespace in {None, one.namespace}]
    keyrings = {
        need: keyring_of(need, read_secret) for need in (*needs, *needs_of(own, [], [], left_out.confining))
    }
    due = {
        need: row
        for need in keyrings
        if (row := prediction.row_of(need.image)) and _may_need_grant(row) and keyrings[need].is_usable
    }
    with closing(Earning(kubectl, is_dry_run=is_dry_run)) as earning:
        attempts = _earn_all(earning, plan_grants(due, keyrings), mirrors.release)
    if granted := [need.image for need, attempt in attempts.items() if attempt.has_grant]:
        prediction = _predict_with_grants(predict, granted)
    verdicts = [_judge(one, keyrings[one], prediction, attempts.get(one), left_out) for one in needs]
    if as_json:
        images = [asdict(verdict) for verdict in verdicts]
        print_json({"images": images, "nodes_left_out": left_out.names, "unread": unread})
    else:
        _print_gaps(verdicts)
        _print_promise(verdicts, namespace, left_out.names, unread)
    return int(not all(verdict.is_covered for verdict in verdicts))


def _read_needs(
    kubectl: Kubectl, namespace: str | None, release: Release
) -> tuple[list[Need], LeftOut, list[str]]:
    """Also return the resources that the user may not list."""
    pods = kubectl.items("pods", "--show-managed-fields", namespace=namespace)
    unread = []

    def read(resource: str, where: str | None) -> list[Json] | None:
        if (found := kubectl.items_if_allowed(resource, namespace=where)) is None:
            unread.append(resource)
        return found

    workloads = {kind: read(f"{kind}s", namespace) for kind in WORKLOAD_KINDS}
    if not (pods or any(workloads.values())):
        raise click.ClickException(f"there is no pod in namespace {namespace}: give another with -n, or -A")
    accounts = read("serviceaccounts", namespace) or []
    left_out = LeftOut(release, read("nodes", None), pods)
    return needs_of(*_without_own(pods, workloads, release), accounts, left_out.confining), left_out, unread


def _without_own(
    pods: Sequence[Json], workloads: Mapping[str, Sequence[Json] | None], release: Release
) -> tuple[list[Json], list[Json]]:
    """Return the pods and templates but the mirror's, as no mirror runs while its node pulls its image."""
    own = {mirror.pod["metadata"]["uid"] for mirror in release.mirrors}
    own.update(owner["uid"] for mirror in release.mirrors for owner in owners_of(mirror.pod))
    owned = by_owner([*pods, *(workloads["replicaset"] or ()), *(workloads["job"] or ())])
    templates = (
        template_of(kind, workload, owned)
        for kind, found in workloads.items()
        for workload in found or ()
        if workload["metadata"]["uid"] not in own
    )
    return [pod for pod in pods if pod["metadata"]["uid"] not in own], list(filter(None, templates))


def _read_secret(kubectl: Kubectl, namespace: str, name: str) -> Json | ForbiddenError | None:
    try:
        return kubectl.secret(name, namespace=namespace)
    except ForbiddenError as exc:
        return exc


def _predict(kubectl: Kubectl, mirrors: Sequence[Mirror], left_out: LeftOut) -> Prediction:
    catalog, _ = session.query(kubectl, mirrors, "images", step_of="cover")
    return Prediction(catalog, left_out)


def _predict_with_grants(predict: Callable[[], Prediction], images: Sequence[str]) -> Prediction:
    """A grant takes a moment to reach the other holders of its image."""
    for _ in range(MAX_READINGS - 1):
        prediction = predict()
        if not any(row and row["cause"] in _WITHOUT_LOGIN for row in map(prediction.row_of, images)):
            return prediction
        time.sleep(READING_INTERVAL)
    return predict()


def _may_need_grant(row: Json) -> bool:
    """A prediction names only one cause, so a missing grant can hide behind a doubt or a partial gap."""
    return row["cause"] in _BY_LOGIN or row["cover"] in {"partial", "unknown"}


def _earn_all(earning: Earning, steps: Sequence[GrantStep], release: Release) -> dict[Need, Attempt]:
    attempts: dict[Need, Attempt] = {}
    for number, step in enumerate(steps, 1):
        attempt = attempts[step.need] = _earn(earning, step, release)
        result = {"earned": "earned cover", "known": "has cover"}.get(attempt.outcome, "no cover")
        print_line(f"[{number}/{len(steps)}] {step.need.namespace}: {step.need.image}: {result}", err=True)
    return attempts


def _earn(earning: Earning, step: GrantStep, release: Release) -> Attempt:
    if len(encode_logins(step.logins)) > MAX_LOGINS_BYTES:
        return Attempt("unavailable", detail=f"the pod has over {MAX_LOGINS_BYTES} bytes of logins for it")
    mirrors = [mirror for mirror in map(release.mirror_on, step.nodes) if mirror and mirror.is_ready]
    return earning.earn(step.image, step.logins, mirrors)


def _judge(
    need: Need, keyring: Keyring, prediction: Prediction, attempt: Attempt | None, left_out: LeftOut
) -> Verdict:
    if need.confined_to:
        reason = f"no mirror is ready on {format_names(need.confined_to)}, so pulls there need the registry"
        remedy = left_out.remedy(need.confined_to[0])
    elif gap := _gap(keyring, prediction, need.image, attempt):
        reason, remedy = gap
    else:
        reason, remedy = prediction.doubt, prediction.doubt and _ASK_DOCTOR
    return Verdict(
        namespace=need.namespace,
        image=need.image,
        secrets=need.secrets,
        pods=need.pods,
        templates=need.templates,
        is_covered=not reason,
        is_new=attempt is not None and attempt.outcome == "earned",
        reason=reason,
        remedy=_filled_in(remedy, need, keyring),
    )


def _filled_in(remedy: str, need: Need, keyring: Keyring) -> str:
    """Make the commands in a remedy work as they are printed."""
    secret = f" --secret {need.namespace}/{keyring.source}" if keyring.source else ""
    remedy = remedy.replace("`spegel-gossip ", f"`{PROGRAM} ").replace(
        " IMAGE", f" {shlex.quote(need.image)}"
    )
    return _PREFETCH.sub(lambda command: command[0] + secret, remedy)


def _gap(
    keyring: Keyring, prediction: Prediction, image: str, attempt: Attempt | None
) -> tuple[str, str] | None:
    """Return why a pod would not get an image in an outage, and the remedy."""
    if keyring.is_invalid:
        return keyring.problem
    if (row := prediction.row_of(image)) is None:
        return prediction.not_listed
    if row["cover"] == "covered" or (row["cover"] == "logins" and attempt and attempt.has_grant):
        return None
    if row["cause"] not in _BY_LOGIN or (attempt and attempt.has_grant):
        return row["reason"], row["remedy"]
    if keyring.problem and (keyring.is_partial or not keyring.logins):
        return keyring.problem
    return attempt.words if attempt else _NOT_TRIED


def _print_gaps(verdicts: Sequence[Verdict]) -> None:
    groups: dict[tuple[str, str], list[Verdict]] = {}
    for verdict in verdicts:
        if not verdict.is_covered:
            groups.setdefault((verdict.reason, verdict.remedy), []).append(verdict)
    for (reason, remedy), gaps in groups.items():
        print_level("fail", reason)
        for gap in gaps:
            users = format_names([*gap.templates, *gap.pods])
            secrets = f", with {format_names(gap.secrets)}" if gap.secrets else ""
            print_line(f"{INDENT}{gap.image} ({gap.namespace}: {users}{secrets})")
        print_wrapped(f"{INDENT}next:   ", remedy)
        print_line()


def _print_promise(
    verdicts: Sequence[Verdict], namespace: str | None, left_out: Sequence[str], unread: Sequence[str]
) -> None:
    def share(noun: str, names_of: Callable[[Verdict], Sequence[str]]) -> str:
        found = {(one.namespace, name) for one in verdicts for name in names_of(one)}
        lacking = {(one.namespace, name) for one in verdicts if not one.is_covered for name in names_of(one)}
        return f"{len(found - lacking):,} of {format_count(len(found), noun)}"

    subject = share("pod", attrgetter("pods"))
    if any(verdict.templates for verdict in verdicts):
        subject += f" and {share('pod template', attrgetter('templates'))}"
    where = "all namespaces" if namespace is None else f"namespace {namespace}"
    earned = format_count(len({one.image for one in verdicts if one.is_new}), "image")
    print_line(f"{subject} in {where} would get their images in an outage; earned cover for {earned}")
    if left_out:
        print_line(
            f"that leaves out any pod that starts on {format_names(left_out)}, where no mirror is ready"
        )
    if unread:
        print_line(f"that leaves out {', '.join(unread)}, which you may not list")
