"""Ranks the evidence about a failed pull, and words the cause that it supports, without I/O."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from kubectl_spegel_gossip.causes import BY_CODE, Cause, cause_of
from kubectl_spegel_gossip.kubectl import Json
from kubectl_spegel_gossip.kubelet import KubeletPull
from kubectl_spegel_gossip.mirror_account import MirrorAccount
from kubectl_spegel_gossip.output import format_names
from kubectl_spegel_gossip.pod_login import PodLogin
from kubectl_spegel_gossip.pull_error import PullError, shortened
from kubectl_spegel_gossip.pull_secrets import full_name


@dataclass(frozen=True)
class Answer:
    cause: str = ""
    reason: str = ""
    remedy: str = ""


@dataclass(frozen=True, kw_only=True)
class Evidence:
    """What is known about one pull. The parts that cost a request are read only if the answer needs them."""

    pull: KubeletPull
    mirror: MirrorAccount
    node: str
    read_login: Callable[[], PodLogin]

    @cached_property
    def login(self) -> PodLogin:
        return self.read_login()

    @cached_property
    def error(self) -> PullError:
        return PullError.parse(self.pull.error)

    @cached_property
    def cause(self) -> Cause:
        """The cause that the kubelet's error shows by itself."""
        return cause_of(self.error)[0]

    @property
    def probe(self) -> Json | None:
        return next(iter(self.mirror.causes("probe")), None)


def explain_failure(evidence: Evidence) -> Answer:
    """Return the cause of a failed pull, from the strongest evidence that there is.

    1. The kubelet's error is a fact about this pull.
    2. A probe has no login, and may lack the node's CA or proxy. So it may stand in for an error that is
       hidden, or say more about the same response, but it never contradicts the error.
    3. The pace of a download explains only a pull that has not failed, so it does not count here.
    4. Without evidence, the cause is unknown, and there is no remedy.
    """
    cause, error = evidence.cause, evidence.error
    status = error.status or cause.status
    probe = evidence.probe if cause.is_hidden or cause.is_outage or status else None
    test = "a test on another node" if evidence.mirror.absence else "a test"
    if probe is None:
        answer = in_words(cause, evidence)
    elif cause.is_hidden and _may_stand_in(probe, evidence):
        answer = _of_probe(probe, evidence)
        answer = _adding(answer, f"that is the result of {test}, because the pod's own error is hidden")
    elif cause.is_hidden:
        answer = _adding(in_words(cause, evidence), f"{test} without a login says: {probe['reason']}")
    elif not status or probe["values"].get("status") != str(status):
        answer = in_words(cause, evidence)
    elif probe["code"] in cause.refined_by:
        answer = _of_probe(probe, evidence)
    elif cause.code == "not-found" and probe["code"] != cause.code:
        # A cache's 404 outranks the registry's error in containerd, and the probe reports both.
        answer = _adding(in_words(cause, evidence), f"{test} without a login says: {probe['reason']}")
    elif (message := probe["values"].get("message")) and not error.message:
        answer = _adding(in_words(cause, evidence), f'it tells a test without a login: "{message}"')
    else:
        answer = in_words(cause, evidence)
    return _with_context(answer, evidence, probe)


def in_words(cause: Cause, evidence: Evidence) -> Answer:
    """Fill in a cause's reason and remedy."""
    error, mirror = evidence.error, evidence.mirror
    if cause.code == "not-found" and mirror.was_pulled:
        cause = BY_CODE["not-served"]
    image = full_name(evidence.pull.image)
    registry = image.partition("/")[0]
    values = {
        "image": image,
        "node": evidence.node,
        "registry": registry,
        "host": error.host if error.host and not evidence.cause.is_hidden else registry,
        "response": f" ({error.response})" if error.status and not evidence.cause.is_hidden else "",
        "words": shortened(cause_of(error)[1]),
        "suggestion": _suggestion(mirror.explained.get("similar", [])),
        "holders": format_names(mirror.holders),
    }
    if cause.names_login or "{login_source}" in cause.remedy:
        login = evidence.login
        values |= {"login": login.fact, "fix_login": login.remedy, "login_source": login.source}
    return Answer(cause.code, cause.reason.format(**values), cause.remedy.format(**values))


def _may_stand_in(probe: Json, evidence: Evidence) -> bool:
    """Return whether a pull with the pod's login would have met what the probe has met."""
    if probe["code"] == "served" or (evidence.error.is_download and not probe["values"].get("digest")):
        return False
    return not (_depends_on_login(probe) and evidence.login.secrets)


def explains_wait(probe: Json) -> bool:
    """Return whether a probe has met a problem that holds up a running pull, whatever its login."""
    return probe["code"] != "served" and not _depends_on_login(probe)


def _depends_on_login(probe: Json) -> bool:
    return probe["code"] in BY_CODE and BY_CODE[probe["code"]].names_login


def _of_probe(probe: Json, evidence: Evidence) -> Answer:
    if _depends_on_login(probe):
        return in_words(BY_CODE[probe["code"]], evidence)
    return Answer(probe["code"], probe["reason"], probe["remedy"])


def _with_context(answer: Answer, evidence: Evidence, probe: Json | None) -> Answer:
    """Add what holds for any cause."""
    error, mirror = evidence.error, evidence.mirror
    if error.is_from_listed_host and not evidence.cause.is_hidden:
        answer = _adding(answer, "that host is in hosts.toml, and any hosts after it have failed too")
    if evidence.pull.is_sandbox and answer.remedy:
        answer = _advising(answer, "containerd's configuration on the node names this sandbox image")
    # A declared outage opens the image to every pod, so it is no remedy for a pod that may lack a login.
    is_outage = answer.cause in BY_CODE and BY_CODE[answer.cause].is_outage and not error.is_download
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
