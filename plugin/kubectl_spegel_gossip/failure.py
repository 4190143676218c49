"""Ranks the evidence about a failed pull, and words the cause that it supports, without I/O."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from http import HTTPStatus
from typing import Final

from kubectl_spegel_gossip.causes import (
    BY_CODE,
    ENTRY_CERTIFICATE,
    FOUND_SINCE,
    LAYER_AS_MANIFEST,
    LAYER_NOT_FOUND,
    NEXT_ATTEMPT,
    RECOVERED,
    Cause,
    cause_of,
    furthest,
)
from kubectl_spegel_gossip.kubectl import Json
from kubectl_spegel_gossip.kubelet import KubeletPull, PullState
from kubectl_spegel_gossip.mirror_account import MirrorAccount, Question, Reply
from kubectl_spegel_gossip.output import format_count, format_names, format_seconds
from kubectl_spegel_gossip.pod_login import PodLogin
from kubectl_spegel_gossip.pull_error import Phase, PullError, attempts_in, shortened
from kubectl_spegel_gossip.pull_secrets import full_name, repository_of

MAX_BACK_OFF: Final = 300.0
"""Seconds after which the kubelet repeats a failed pull at the latest."""

_OUTAGES: Final = {"registry-fails", *(code for code, cause in BY_CODE.items() if cause.is_outage)}
_NO_CONNECTION: Final = {"unreachable", "dns", "proxy"}
_ABOUT_ANY_REQUEST: Final = {401, 403, 429, 502, 503, 504}
"""Statuses that a registry does not send merely because a layer was requested as a manifest."""

_HUB_HOSTS: Final = {"docker.io": "registry-1.docker.io"}


@dataclass(frozen=True)
class Answer:
    cause: str = ""
    reason: str = ""
    remedy: str = ""

    asked_with: str = ""
    """The login with which containerd has asked the registry again, if it has."""

    registry_error: str = ""
    is_inferred: bool = False


@dataclass(frozen=True, kw_only=True)
class Evidence:
    """What is known about one pull. The parts that cost a request are read only if the answer needs them."""

    pull: KubeletPull
    mirror: MirrorAccount
    node: str
    read_login: Callable[[], PodLogin]

    repeated: Sequence[PullError] = ()
    """The errors that containerd got when it asked again. They replace the kubelet's."""

    @cached_property
    def login(self) -> PodLogin:
        return self.read_login()

    @cached_property
    def attempts(self) -> Sequence[PullError]:
        return self.repeated or attempts_in(self.pull.report)

    @cached_property
    def error(self) -> PullError:
        return furthest(self.attempts)

    @cached_property
    def cause(self) -> Cause:
        """The cause that the error shows by itself."""
        return cause_of(self.error)

    @property
    def failed_at(self) -> float:
        """The earliest time at which the last attempt can have failed. Its event may have been dropped."""
        return max(self.pull.failed_at or 0.0, self.mirror.now - MAX_BACK_OFF)

    @property
    def registry(self) -> str:
        return full_name(self.pull.image).partition("/")[0]

    @property
    def probe(self) -> Json | None:
        return next(iter(self.mirror.causes("probe")), None)


def explain_failure(evidence: Evidence) -> Answer:
    """Return the cause of a failed pull, from the strongest evidence that there is.

    1. The kubelet's error is a fact about this pull.
    2. If that error is hidden, containerd asks the registry again, as the pod has.
    3. A probe has no login, and may lack the node's CA or proxy. So it may say more about the same response,
       but it never contradicts an error. It stands in for a hidden one only if containerd cannot show it.
    4. The pace of a download explains only a pull that has not failed, so it does not count here.
    5. A fact from after the attempt, such as another node's pull, says nothing about that attempt.
    6. Without evidence, the cause is unknown, and there is no remedy.
    """
    cause = evidence.cause
    if not (cause.is_hidden or (cause.may_hide and not evidence.mirror.absence)):
        return _explain_error(evidence)
    reply = _ask_again(evidence)
    if reply.obstacle:
        return _infer(evidence, cause, reply.obstacle)
    return replace(_explain_reply(evidence, reply), asked_with=evidence.login.sent)


def _ask_again(evidence: Evidence) -> Reply:
    """Ask for the image's name, or else for the digest whose download has failed."""
    mirror, image, error = evidence.mirror, evidence.pull.image, evidence.error
    if mirror.ask is None:
        return Reply(obstacle=mirror.absence or "you may not run commands in the mirror's pod")
    if error.is_resolved and not error.digest:
        return Reply(obstacle="the error does not say which download has failed")
    if (logins := evidence.login.logins) is None:
        return Reply(obstacle="you may not read the pod's pull secrets")
    name = f"{repository_of(image)}@{error.digest}" if error.is_resolved else full_name(image)
    return mirror.ask(Question(image=name, logins=logins, is_download=error.is_resolved))


def _explain_reply(evidence: Evidence, reply: Reply) -> Answer:
    if not reply.errors:
        if evidence.error.is_resolved:  # A download can fail although the `HEAD` for it succeeds.
            return _infer(evidence, evidence.cause)
        return _with_context(in_words(RECOVERED, evidence), evidence)
    direct = replace(evidence, repeated=reply.errors, read_login=lambda: evidence.login)
    error, is_layer = direct.error, evidence.error.is_about_blob
    if is_layer and direct.cause.code == "blob-missing":
        answer = _infer(evidence, LAYER_NOT_FOUND)
    elif is_layer and error.status and error.status not in _ABOUT_ANY_REQUEST and "/manifests/" in error.url:
        answer = _infer(evidence, LAYER_AS_MANIFEST)
    elif direct.cause.code == "timeout" and (probe := direct.probe) and probe["code"] in _NO_CONNECTION:
        # containerd tries to connect for minutes before it says so, and the mirror does not wait for that.
        answer = _infer(direct, direct.cause)
    else:
        answer = _explain_error(direct)
    return replace(answer, registry_error=error.direct_text)


def _explain_error(evidence: Evidence) -> Answer:
    cause, error = evidence.cause, evidence.error
    status = error.status or cause.status
    probe = evidence.probe if cause.is_outage or status else None
    answer = in_words(cause, evidence)
    if probe and status and probe["values"].get("status") == str(status):
        if probe["code"] in cause.refined_by:
            answer = _of_probe(probe, evidence)
        elif cause.code == "not-found" and probe["code"] != cause.code:
            # A cache's 404 outranks the registry's error in containerd, and the probe reports both.
            answer = _adding(answer, f"{_name_of_probe(evidence)} says: {probe['reason']}")
        elif (message := probe["values"].get("message")) and not (error.message or error.direct_text):
            answer = _adding(answer, f'it tells a test without a login: "{message}"')
    return _with_context(answer, evidence, probe)


def _infer(evidence: Evidence, known: Cause, obstacle: str = "") -> Answer:
    """Explain a hidden error by the probe, or else as `known`. `obstacle` has kept containerd from asking."""
    probe, test = evidence.probe, _name_of_probe(evidence)
    if known.may_hide:
        answer = replace(in_words(ENTRY_CERTIFICATE, evidence), is_inferred=True)
    elif probe and _may_stand_in(probe, evidence):
        answer = replace(_of_probe(probe, evidence), is_inferred=True)
        answer = _adding(answer, f"that is an inference from {test}, because the pod's own error is hidden")
    else:
        answer = in_words(known, evidence)
        answer = _adding(answer, f"{test} says: {probe['reason']}") if probe else answer
    if obstacle:
        answer = _adding(answer, f"containerd did not ask the registry again, because {obstacle}")
    return _with_context(answer, evidence, probe)


def _name_of_probe(evidence: Evidence) -> str:
    return "a test without a login" + (" on another node" if evidence.mirror.absence else "")


def _found_since(evidence: Evidence) -> str:
    """Return what shows that the registry has had the image since it said `not found`, if anything does."""
    mirror, probe = evidence.mirror, evidence.probe
    if probe and probe["code"] == "served":
        return "it serves the image to a test now"
    is_still_missing = probe and probe["code"] == "not-found" and not evidence.login.secrets
    if not mirror.was_pulled or is_still_missing:
        return ""
    if mirror.resolved_at is None:
        return f"{format_names(mirror.holders)} pulled the image, perhaps later"
    if mirror.resolved_at < evidence.failed_at:
        return ""
    return f"it has since served the image, which is on {format_names(mirror.holders)}"


def in_words(cause: Cause, evidence: Evidence) -> Answer:
    """Fill in a cause's reason and remedy."""
    error, mirror = evidence.error, evidence.mirror
    news = ""
    if cause.code == "not-found" and evidence.pull.state is PullState.FAILED:
        if news := _found_since(evidence):
            cause = FOUND_SINCE
        elif mirror.was_pulled:
            cause = BY_CODE["not-served"]
    is_visible = not evidence.cause.is_hidden
    values = {
        "image": full_name(evidence.pull.image),
        "node": evidence.node,
        "registry": evidence.registry,
        "host": _host(evidence) if is_visible else evidence.registry,
        "request": error.phase.value,
        "response": f" ({error.response})" if error.status and is_visible else "",
        "innermost": error.response or shortened(" ".join(error.innermost.split())),
        "suggestion": _suggestion(mirror.explained.get("similar", [])),
        "holders": format_names(mirror.holders),
        "news": news,
    }
    if not (cause.names_login or "{login_source}" in cause.remedy or "{bad_secret}" in cause.reason):
        return Answer(cause.code, cause.reason.format(**values), cause.remedy.format(**values))
    login = evidence.login
    values |= {
        "login": login.fact,
        "fix_login": login.remedy,
        "login_source": login.source,
        "bad_secret": login.bad_secret,
    }
    remedy = cause.remedy.format(**values)
    if login.created_at > evidence.failed_at:
        remedy = (
            f"a pull secret is newer than the last known attempt, so first {NEXT_ATTEMPT}; otherwise {remedy}"
        )
    return Answer(cause.code, cause.reason.format(**values), remedy)


def _host(evidence: Evidence) -> str:
    servers = {Phase.TOKEN: "the token service of {}", Phase.DOWNLOAD: "{} or its storage"}
    return evidence.error.host or servers.get(evidence.error.phase, "{}").format(evidence.registry)


def _may_stand_in(probe: Json, evidence: Evidence) -> bool:
    """Return whether a pull with the pod's login has probably met what the probe has met."""
    error = evidence.error
    if probe["code"] == "served" or (error.is_resolved and not probe["values"].get("digest")):
        return False
    if not (_depends_on_login(probe) and evidence.login.secrets):
        return True
    # Whoever may read the secrets can have containerd try them, and needs no guess about them.
    return evidence.login.logins is None and error.is_declined and probe["code"] == "denied"


def explains_wait(probe: Json) -> bool:
    """Return whether a probe has met a problem that holds up a running pull, whatever its login."""
    return probe["code"] != "served" and not _depends_on_login(probe)


def _depends_on_login(probe: Json) -> bool:
    return probe["code"] in BY_CODE and BY_CODE[probe["code"]].names_login


def _of_probe(probe: Json, evidence: Evidence) -> Answer:
    """Give the probe's finding the code that the same response gets in the pod's own error."""
    code, status = probe["code"], int(probe["values"].get("status") or 0)
    if code == "denied" and status == HTTPStatus.FORBIDDEN:  # The mirror has one code for 401 and 403.
        probe = probe | {"code": "forbidden"}
    if _depends_on_login(probe):
        return in_words(BY_CODE[probe["code"]], evidence)
    return Answer(probe["code"], probe["reason"], probe["remedy"])


def _role_of_host(evidence: Evidence) -> str:
    """Say which host has failed, if that is not the one in the image's name."""
    error, registry = evidence.error, evidence.registry
    is_own = error.host.removesuffix(":443") in {"", registry.removesuffix(":443"), _HUB_HOSTS.get(registry)}
    if is_own or not error.url or evidence.cause.is_hidden:
        return ""
    if error.is_from_listed_host:
        return f"{error.host} is in hosts.toml, and any hosts after it have failed too"
    if error.phase is Phase.TOKEN:
        return f"{error.host} issues the tokens for {registry}"
    return f"the request went to {error.host}, after a redirect or because of containerd's configuration"


def _with_context(answer: Answer, evidence: Evidence, probe: Json | None = None) -> Answer:
    """Add what holds for any cause."""
    error, mirror, pull = evidence.error, evidence.mirror, evidence.pull
    if role := _role_of_host(evidence):
        answer = _adding(answer, role)
    if error.intermediary:
        answer = _adding(answer, f"that connection went to {error.intermediary}, which is probably a proxy")
    refused = [one for one in evidence.attempts if cause_of(one).is_about_login]
    if refused and not evidence.cause.is_about_login:
        others = format_count(len(refused), "other login")
        answer = _adding(answer, f"the kubelet also tried {others}, which the registry did not accept")
    # That attempt may have failed without an event, so the mirror has to confirm that it is running.
    if pull.retried_at is not None and mirror.explained.get("pull", {}).get("state") == "arriving":
        age = format_seconds(max(0.0, mirror.now - pull.retried_at))
        answer = _adding(answer, f"a later attempt began {age} ago, and is still downloading")
    if evidence.pull.is_sandbox and answer.remedy:
        answer = _advising(answer, "containerd's configuration on the node names this sandbox image")
    # A declared outage can open the image to every pod, so it is no remedy for a pod that may lack a login.
    is_download = error.is_resolved and error.phase is not Phase.UNPACK
    is_outage = answer.cause in _OUTAGES and not is_download
    is_lost = answer.cause == "not-served" and bool(evidence.login.secrets)
    declare = probe and not mirror.absence and probe["values"].get("declare")
    if declare and (is_outage or is_lost):
        condition = "only if the registry has lost it" if is_lost else "if the third attempt fails too"
        answer = _advising(answer, f"{condition}, {declare}")
    return answer


def _suggestion(similar: Sequence[str]) -> str:
    return f"did you mean {' or '.join(similar)}, which the cluster holds? If not, " if similar else ""


def _adding(answer: Answer, fact: str) -> Answer:
    return replace(answer, reason=f"{answer.reason}; {fact}")


def _advising(answer: Answer, advice: str) -> Answer:
    return replace(answer, remedy=f"{answer.remedy}; {advice}")
