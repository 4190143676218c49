"""Runs kubectl, and turns its failures into one sentence with the next step."""

import json
import os
import re
import shutil
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final
from urllib.parse import quote, urlencode, urlsplit

import click

from kubectl_spegel_gossip.login import Login, LoginError, needs_login
from kubectl_spegel_gossip.output import print_line

Json = dict[str, Any]

REQUEST_TIMEOUT: Final = 10
"""Seconds that one request to the API server may take. kubectl reads long lists in several requests."""

PROMPT_DELAY: Final = 2.0

_NO_PREFERENCES: Final = {"KUBERC": "off"}
"""A user's kuberc gives default flags to kubectl's commands, which would change what our calls return."""

_FIRST_TIMEOUT = re.compile(r"server API group list.*(i/o timeout|Client\.Timeout|deadline exceeded)")
_ASKS_FOR_USER: Final = "Please enter Username"
"""What kubectl prints if the context has no credentials. API servers accept no passwords."""

_FORBIDDEN = re.compile(
    r'cannot (\w+) resource "([^"]+)"(?: in API group "([^"]*)")?(?: in the namespace "([^"]+)")?'
)
_UNREACHABLE = re.compile(r"Unable to connect to the server|The connection to the server|Client\.Timeout")
_LOG_LINE = re.compile(r"[EWI]\d{4} ")
_NO_PROMPT = re.compile(rf"{_LOG_LINE.pattern}|[Ee]rror|{_UNREACHABLE.pattern}")


class ClusterError(click.ClickException):
    """No request can succeed: the cluster is unreachable, or does not accept the credentials."""


class ForbiddenError(click.ClickException):
    """The user lacks the right to make this request."""


@dataclass(frozen=True)
class Kubectl:
    """kubectl with a fixed context, so that switching contexts cannot redirect a running command."""

    argv: tuple[str, ...]
    context: str
    server: str
    default_namespace: str
    login: Login | None = None

    @classmethod
    def from_kubeconfig(cls, *, kubeconfig: str | None, context: str | None) -> Kubectl:
        argv = _argv(kubeconfig)
        flags = "--minify", "--flatten", "--output=json", f"--context={context or ''}"
        done = _run(*argv, "config", "view", *flags)
        if done.returncode == 0:
            config = json.loads(done.stdout)
            chosen, server = config["contexts"][0], config["clusters"][0]["cluster"]["server"]
            namespace = chosen["context"].get("namespace") or "default"
            in_context, login = f"--context={chosen['name']}", None
            if needs_login(config):
                login = Login(config, kubectl=(*argv, in_context), kubeconfig=kubeconfig)
                argv = _argv(login.kubeconfig)
            return cls((*argv, in_context), chosen["name"], server, namespace, login)
        if not (kubeconfig or context) and "KUBERNETES_SERVICE_HOST" in os.environ:
            return cls(argv, "in-cluster", "", "default")
        cause = (
            "no context is current"
            if "current-context must exist" in done.stderr
            else error_line(done.stderr)
        )
        raise ClusterError(
            f"cannot choose a cluster ({cause}): set KUBECONFIG, or give --context with a "
            "name from `kubectl config get-contexts`"
        )

    def environment(self) -> dict[str, str]:
        """Return the environment for `argv`. This may wait until the user has logged in."""
        try:
            return os.environ | _NO_PREFERENCES | (self.login.environment() if self.login else {})
        except LoginError as exc:
            raise self._no_credentials(str(exc)) from exc

    def items(self, kind: str, *flags: str, namespace: str | None = None) -> list[Json]:
        """List objects in one namespace, or in all."""
        where = "--all-namespaces" if namespace is None else f"--namespace={namespace}"
        return list(self._parse(self._get(kind, "--output=json", where, *flags), is_list=True)["items"])

    def items_if_allowed(self, kind: str, *flags: str, namespace: str | None = None) -> list[Json] | None:
        try:
            return self.items(kind, *flags, namespace=namespace)
        except ForbiddenError:
            return None

    def first_pods(self, selector: str, *, namespace: str | None, limit: int) -> tuple[list[Json], bool]:
        """List the first pods that have some labels, and return whether there may be more."""
        # Only --raw can stop after one page. With it, kubectl 1.32 drops a path from the server's URL.
        if urlsplit(self.server).path.strip("/"):
            return self.items("pods", f"--selector={selector}", namespace=namespace), False
        where = "" if namespace is None else f"/namespaces/{quote(namespace, safe='')}"
        query = urlencode({"labelSelector": selector, "limit": limit})
        page = self._parse(self._get(f"--raw=/api/v1{where}/pods?{query}"), is_list=True)
        return list(page["items"]), bool(page["metadata"].get("continue"))

    def names(self, kind: str, *flags: str, namespace: str) -> list[str]:
        lines = self._get(kind, "--output=name", f"--namespace={namespace}", *flags).split()
        return [line.partition("/")[2] for line in lines]

    def pod(self, name: str, *, namespace: str) -> Json | None:
        """Return a pod, with the right either to get or to list it."""
        try:
            found = self._get(
                "pod", "--output=json", f"--namespace={namespace}", "--ignore-not-found", "--", name
            )
        except ForbiddenError:
            listed = self.items_if_allowed("pods", field_selector("metadata.name", name), namespace=namespace)
            if listed is None:
                raise
            return next(iter(listed), None)
        return self._parse(found) if found.strip() else None

    def secret(self, name: str, *, namespace: str) -> Json | None:
        flags = "--output=json", f"--namespace={namespace}", "--ignore-not-found"
        found = self._get("secret", *flags, "--", name)
        return self._parse(found) if found.strip() else None

    def raw(self, path: str) -> Json:
        return self._parse(self._get(f"--raw={path}"))

    def _parse(self, output: str, *, is_list: bool = False) -> Json:
        with suppress(ValueError, RecursionError):
            document = json.loads(output)
            if isinstance(document, dict) and (not is_list or isinstance(document.get("items"), list)):
                return document
        raise click.ClickException(
            f"`kubectl get` did not print the expected JSON in context {self.context}: check for a wrapper "
            "around kubectl, or a proxy in front of the API server"
        )

    def _get(self, *arguments: str) -> str:
        # With this flag, kubectl would ignore the service account of the pod that it runs in.
        timeout = [f"--request-timeout={REQUEST_TIMEOUT}s"] if self.server else []
        done = _run(*self.argv, "get", *timeout, *arguments, environment=self.environment())
        if done.stdout.startswith(_ASKS_FOR_USER):
            raise self._no_credentials("its user has none")
        if done.returncode:
            # A proxy in front of the API server has its own words for a refusal.
            error = ForbiddenError if "(Forbidden)" in done.stderr else click.ClickException
            raise self.explain(done.stderr) or error(
                f"`kubectl get {arguments[0]}` failed in context {self.context}: {error_line(done.stderr)}"
            )
        return done.stdout

    def explain(self, stderr: str) -> ClusterError | ForbiddenError | None:
        """Return the error that kubectl's output describes, if it is about access to the cluster."""
        message = error_line(stderr)
        if denied := _FORBIDDEN.search(stderr):
            verb, resource, group, namespace = denied.groups("")
            where, role = (f"namespace {namespace} of ", "Role") if namespace else ("", "ClusterRole")
            rule = f'{{apiGroups: ["{group}"], resources: [{resource}], verbs: [{verb}]}}'
            return ForbiddenError(
                f"you may not {verb} {resource} in {where}context {self.context}: ask an administrator for a "
                f"{role} with the rule `{rule}`, or choose another --context"
            )
        if "You must be logged in" in message or "getting credentials" in message:
            return self._no_credentials(message)
        if _UNREACHABLE.search(message):
            cause = "connection refused" if "was refused" in message else message.partition(": ")[2]
            return ClusterError(
                f"cannot reach {self.server} of context {self.context} ({cause or message}): check your "
                "network or VPN, or choose another --context"
            )
        return None

    def _no_credentials(self, cause: str) -> ClusterError:
        return ClusterError(
            f"context {self.context} has no valid credentials ({cause}): log in to the cluster again"
        )


def context_names(kubeconfig: str | None) -> list[str]:
    return _run(*_argv(kubeconfig), "config", "get-contexts", "--output=name").stdout.splitlines()


def _argv(kubeconfig: str | None) -> tuple[str, ...]:
    if (program := shutil.which("kubectl")) is None:
        raise ClusterError("kubectl is not in PATH: install it")
    # A shell does not expand the tilde in --kubeconfig=~/file, nor while it completes a word.
    return program, *([f"--kubeconfig={os.path.expanduser(kubeconfig)}"] if kubeconfig else [])  # noqa: PTH111


def _run(*argv: str, environment: Mapping[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    """Run kubectl, and capture its output. While it waits, show what it says, such as a wrapper's prompt."""
    shown = 0
    environment = environment or os.environ | _NO_PREFERENCES
    with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment) as process:  # noqa: S603
        while True:
            try:
                stdout, stderr = (
                    one.decode(errors="replace") for one in process.communicate(timeout=PROMPT_DELAY)
                )
                return subprocess.CompletedProcess(argv, process.returncode, stdout, stderr)
            except subprocess.TimeoutExpired as exc:
                lines = (exc.stderr or b"").decode(errors="replace").splitlines()
                if (exc.stdout or b"").startswith(_ASKS_FOR_USER.encode()):
                    process.kill()
            if any(map(_FIRST_TIMEOUT.search, lines)):
                # kubectl would try four more times.
                process.kill()
                return subprocess.CompletedProcess(
                    argv, 1, "", "Unable to connect to the server: no response"
                )
            for line in lines[shown:]:
                if not _NO_PROMPT.match(line):
                    print_line(line, err=True)
            shown = len(lines)


def error_line(stderr: str) -> str:
    """Return kubectl's error, without the log lines around it."""
    lines = [line for line in stderr.splitlines() if line.strip() and not _LOG_LINE.match(line)]
    return lines[-1].removeprefix("error: ").rstrip(". ") if lines else "no message"


def field_selector(field: str, value: str) -> str:
    """Return the flag that selects objects by one field, whatever characters `value` has."""
    escaped = re.sub(r"([\\,=])", r"\\\1", value)
    return f"--field-selector={field}={escaped}"


def unix_time(timestamp: str) -> float:
    return datetime.fromisoformat(timestamp).timestamp()
