"""`dashboard`: forwards the status page to the laptop.

The connections travel through a session, like every command. Unlike `kubectl port-forward`, that needs no
further right, and it continues on another pod when an upgrade replaces the first.
"""

import errno
import itertools
import os
import socket
import sys
import time
import webbrowser
from contextlib import suppress
from typing import Final

import click

from kubectl_spegel_gossip.in_pod import FIRST_CONNECTION, Connections, in_background
from kubectl_spegel_gossip.output import print_line
from kubectl_spegel_gossip.session import Session, SessionError, open_session
from kubectl_spegel_gossip.target import Target

POLL_INTERVAL: Final = 0.02
"""Seconds between checks for a new connection."""

RETRY_INTERVAL: Final = 2.0


def dashboard(target: Target, *, port: int | None, default_port: int, opens: bool) -> None:
    has_started, reported = False, ""
    request = {"forward": True, "step_of": "dashboard"}
    with _listen(port, default_port) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        while True:
            try:
                with open_session(target.kubectl, target.mirrors, [], request) as session:
                    print_line(f"the status page of node {session.mirror.node} is at {url} until Ctrl-C")
                    if opens and not has_started:
                        _open_browser(url)
                    has_started, reported = True, ""
                    _forward(listener, session)
            except click.ClickException as exc:
                if not has_started:
                    raise
                problem = exc.summary if isinstance(exc, SessionError) else exc.message
                if problem != reported:
                    reported = problem
                    print_line(f"warning: {reported}; reconnecting", err=True)
            time.sleep(RETRY_INTERVAL)
            target = target.again()


def _listen(port: int | None, default: int) -> socket.socket:
    try:
        return socket.create_server(("127.0.0.1", default if port is None else port))
    except OSError as exc:
        if port is None and exc.errno == errno.EADDRINUSE:
            return _listen(0, default)
        reason = os.strerror(exc.errno or 0)
        raise click.ClickException(f"cannot listen on port {port} ({reason}): give another --port") from exc


def _open_browser(url: str) -> None:
    # Without a desktop, a text browser would take over the terminal.
    has_desktop = sys.platform != "linux" or {"DISPLAY", "WAYLAND_DISPLAY", "BROWSER"} & os.environ.keys()
    if has_desktop and sys.stdout.isatty():
        in_background(lambda: webbrowser.open(url))


def _forward(listener: socket.socket, session: Session) -> None:
    """Forward connections until the session ends, which raises an error."""
    connections, channels = Connections(session.writer), itertools.count(FIRST_CONNECTION)
    listener.setblocking(False)
    try:
        while True:
            with suppress(BlockingIOError, ConnectionAbortedError):
                connection, channel = listener.accept()[0], next(channels)
                connection.setblocking(True)
                session.writer.send_message(open=channel)
                connections.add(channel, connection)
            if frame := session.receive(POLL_INTERVAL):
                connections.deliver(*frame)
    finally:
        connections.close()
