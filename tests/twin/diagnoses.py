"""The rule that `why` names a cause that the story has injected, or says that it does not know.

It judges the errors of both twins, without a probe, whose requests the other rules would count.
"""

from fakes.kube_objects import workload
from kubectl_spegel_gossip.diagnosis import diagnose
from kubectl_spegel_gossip.kubelet import pulls_of
from kubectl_spegel_gossip.mirror_account import MirrorAccount
from kubectl_spegel_gossip.pod_login import login_for
from twin.attempt import HANGS
from twin.oracle import Difference
from twin.scenario import NETWORK_FAULTS, SERVER_ERRORS, Move
from twin.wording import POLICY_MESSAGE

DOES_NOT_KNOW = {"unknown", "hidden", "hidden-download"}

_IMAGE = "registry.lab/team/app:v1"
_NOT_FOUND = {"not-found", "blob-missing", "token-service"}
_WRONG_BYTES = {"corrupt", "truncated"}
_DENIED = {"denied", "login-rejected"}

_CAUSES = {
    401: _DENIED,
    403: {"forbidden", "download-refused"},
    404: _NOT_FOUND,
    412: {"rejected", "download-refused"},
    429: {"rate-limit"},
    **{status: {"server-error", "token-service"} for status in SERVER_ERRORS},
    "no route": _NOT_FOUND,
    "web page": {"web-page", *_WRONG_BYTES},
    "notice": {"old-format", *_WRONG_BYTES},
    "closed": {"connection-closed"},
    "no backend": {"connection-closed"},
    "silent": {"timeout", "cancelled"},
    "slow": {"timeout", "cancelled"},
    "refused": {"unreachable", "connection-closed"},  # The firewall also resets open connections.
    "dropped": {"unreachable", "timeout"},
    "no such host": {"dns"},
    "DNS timeout": {"dns", "timeout"},
}
"""The codes that are true of each `Fault.response`. Which one applies depends on the step."""


def wrong_diagnoses(attempt):
    """Yield a difference for each error for which `why` names a cause that the story does not have."""
    for result in (attempt.plain, attempt.mirrored):
        if result.error not in {"", HANGS}:
            cause = _cause_of(result.error)
            # Only the registry's message shows a policy, and a status line's phrase does not.
            true_causes = {"policy"} if POLICY_MESSAGE in result.error else _true_causes(attempt)
            if cause not in DOES_NOT_KNOW | true_causes:
                yield Difference("wrong diagnosis", f"`why` says {cause} for: {result.error}")


def _cause_of(error):
    (pull,) = pulls_of(workload(_IMAGE, state={"waiting": {"reason": "ErrImagePull", "message": error}}), [])
    return diagnose(pull, MirrorAccount(now=0), node="n1", read_login=lambda: login_for(_IMAGE, {})).cause


def _true_causes(attempt):
    story = attempt.story
    # containerd can keep the page or the failed lookup of an outage that is over.
    responses = {fault.response for fault in (*attempt.pull.faults, *attempt.situation.ended_outage)}
    responses |= {step.old_address for step in story.steps if isinstance(step, Move)}
    standing = {
        401: story.access != "open" or "private" in story.caches.values(),
        403: story.needs_header,
        404: attempt.pull.is_of_decoy
        or not {"empty", "slow to miss", "own", "hiding"}.isdisjoint(story.caches.values()),
        412: attempt.pull.is_of_blocked_tag,
        503: "failing" in story.caches.values(),
        "refused": "dead" in story.caches.values(),
        "no such host": story.hosts_file == "wildcard",
        "web page": story.hosts_file in {"kubespray", "MicroK8s"},
    }
    responses |= {response for response, is_there in standing.items() if is_there}
    has_proxy_failed = attempt.setup.proxy != "none" and not responses.isdisjoint(NETWORK_FAULTS)
    causes = {
        "certificate-expired": story.trust == "expired",
        "unknown-ca": story.trust in {"unknown", "ca.crt"},
        "destination-policy": attempt.is_screened and story.token_network != "same",  # noqa: S105 - no secret
        "plain-http": story.speaks == "HTTP",
        # A TLS server responds to plain HTTP with 400.
        "rejected": story.speaks == "TLS" and any(one.scheme == "http" for one in attempt.plain.requests),
        "invalid-name": attempt.is_old and story.name == "[IPv6]:port",
        "proxy": has_proxy_failed,
        "server-error": has_proxy_failed,  # For plain HTTP, the proxy's 502 is the response.
        # The body of such a refusal says that a service behind the registry is down, and `why` quotes it.
        "backend": story.error_body in {"misleading JSON", "misleading text", "long JSON"}
        and not responses.isdisjoint({401, 403}),
    }
    return {code for code, is_true in causes.items() if is_true}.union(*(_CAUSES[one] for one in responses))
