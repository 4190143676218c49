"""Sends many requests to the mirrors' admin sockets, without starting a command in the pod for each."""

import json
import time
from contextlib import ExitStack

from kubectl_spegel_gossip import limits
from kubectl_spegel_gossip.in_pod import CONTROL
from kubectl_spegel_gossip.kubectl import Json, Kubectl
from kubectl_spegel_gossip.releases import Mirror
from kubectl_spegel_gossip.session import POLL_INTERVAL, Session, SessionError, open_session


class AdminRequests:
    """Keeps the session with the latest mirror open, so consecutive requests to it share one `exec`."""

    def __init__(self, kubectl: Kubectl, route: str, *, step_of: str) -> None:
        """`step_of` names the plugin's command, whose limits apply."""
        self._kubectl = kubectl
        self._route = route
        self._step_of = step_of
        self._session: Session | None = None
        self._stack = ExitStack()

    def post(self, mirror: Mirror, **arguments: str) -> Json:
        """Return the mirror's response. A request is never repeated, because it may cost a failed login.

        Raises:
            SessionError: the mirror has not responded, or has responded with an error.
        """
        session = self._session_with(mirror)
        session.writer.send(CONTROL, json.dumps(arguments).encode())
        try:
            reply = _receive(session)
        except SessionError:
            self.close()
            raise
        if "value" not in reply:
            raise SessionError(f"the mirror on node {mirror.node} failed ({reply['error']})")
        return Json(reply["value"])

    def _session_with(self, mirror: Mirror) -> Session:
        if self._session is None or self._session.mirror is not mirror or self._session.has_ended:
            self.close()
            # The arguments only tell the cluster's audit log what the session is for.
            argv, request = [self._step_of, self._route], {"post": self._route, "step_of": self._step_of}
            self._session = self._stack.enter_context(open_session(self._kubectl, [mirror], argv, request))
        return self._session

    def close(self) -> None:
        self._session = None
        self._stack.close()


def _receive(session: Session) -> Json:
    deadline = time.monotonic() + limits.RUN_TIMEOUT
    while time.monotonic() < deadline:
        if frame := session.receive(POLL_INTERVAL):
            return Json(json.loads(frame[1]))
    raise SessionError(f"the mirror on node {session.mirror.node} has stopped responding")
