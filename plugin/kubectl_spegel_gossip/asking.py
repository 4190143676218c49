"""Has the containerd of a pod's node ask the registry again with the pod's logins, for a hidden error.

Registries lock accounts, so a login that a registry has not accepted is sent to it only once.
"""

from collections.abc import Sequence
from dataclasses import replace
from http import HTTPStatus

from kubectl_spegel_gossip import session
from kubectl_spegel_gossip.causes import cause_of
from kubectl_spegel_gossip.kubectl import Json, Kubectl
from kubectl_spegel_gossip.mirror_account import Question, Reply
from kubectl_spegel_gossip.pull_error import Phase, PullError, attempts_in
from kubectl_spegel_gossip.pull_secrets import Login, encode_logins
from kubectl_spegel_gossip.releases import Mirror


class Asking:
    """Remembers the replies of one command. The login None is containerd's own, if it has one."""

    def __init__(self, kubectl: Kubectl) -> None:
        self._kubectl = kubectl
        self._by_image: dict[tuple[str, Login | None], Reply] = {}
        self._refused: dict[tuple[str, Login | None], Reply] = {}
        """By registry: the reply for all other images, to which a login is not sent again."""

    def ask(self, mirror: Mirror, question: Question) -> Reply:
        """Try the logins in turn, as the kubelet does."""
        errors: list[PullError] = []
        candidates: Sequence[Login | None] = question.logins
        for login in candidates or [None]:
            reply = self._ask_once(mirror, question, login)
            if not reply.errors:
                return reply
            errors += reply.errors
            if not _has_responded(errors[-1]):
                break  # Another login would fare no better.
        return Reply(errors=list(map(_as_download, errors)) if question.is_download else errors)

    def _ask_once(self, mirror: Mirror, question: Question, login: Login | None) -> Reply:
        image = question.image
        at_registry = image.partition("/")[0], login
        if known := self._by_image.get((image, login)) or self._refused.get(at_registry):
            return known
        reply = self._by_image[image, login] = self._send(mirror, image, login)
        if login and reply.errors and _may_be_failed_login(error := reply.errors[0]):
            # Any other error may concern only this image.
            is_general = error.phase is Phase.TOKEN and cause_of(error).code == "login-rejected"
            not_asked = Reply(obstacle=f"the login may have failed for {image}, so it was not sent again")
            self._refused[at_registry] = reply if is_general else not_asked
        return reply

    def _send(self, mirror: Mirror, image: str, login: Login | None) -> Reply:
        arguments = "explain", "--ask-registry", "--", image
        logins = encode_logins([login] if login else [])
        try:
            report, _ = session.query(self._kubectl, [mirror], *arguments, stdin=logins, step_of="why")
        except session.UsageRefusedError:
            return Reply(obstacle="the node's mirror runs an older release")
        except session.SessionError as exc:
            return Reply(obstacle=exc.summary)
        return _reply_in(report)


def _reply_in(report: Json) -> Reply:
    """Read the mirror's report on one login."""
    errors = [_error_of(failure) for failure in report["failures"]]
    if report["obstacle"] or not errors:
        return Reply(obstacle=report["obstacle"])
    # The registry is the last host. An earlier one's 404 says little, but a site may have only its cache.
    registry = report["failures"][-1]["url"]
    responses = [
        error
        for failure, error in zip(report["failures"], errors, strict=True)
        if _has_responded(error) and (failure["url"] == registry or _status(error) != HTTPStatus.NOT_FOUND)
    ]
    return Reply(errors=(responses or errors)[-1:])


def _error_of(failure: Json) -> PullError:
    if failure["has_timed_out"]:
        error = PullError(phase=Phase.NAME, url=failure["url"], innermost="i/o timeout")
        return replace(error, direct_text=f"no result from {failure['url']}: {error.innermost}")
    return replace(attempts_in(failure["error"])[0], direct_text=failure["error"])


def _as_download(error: PullError) -> PullError:
    """Containerd has asked for the digest as it does for a name."""
    phase = Phase.DOWNLOAD if error.phase is Phase.NAME else error.phase
    return replace(error, phase=phase, is_resolved=True, status=_status(error))


def _has_responded(error: PullError) -> bool:
    return bool(_status(error)) or error.phase is Phase.TOKEN


def _status(error: PullError) -> int:
    return error.status or cause_of(error).status


def _may_be_failed_login(error: PullError) -> bool:
    """A token that lacks a scope was issued, so its login has not failed."""
    cause = cause_of(error)
    is_refusal = cause.is_about_login and "insufficient_scope" not in error.direct_text
    return is_refusal or error.phase is Phase.TOKEN or cause.code == "timeout"
