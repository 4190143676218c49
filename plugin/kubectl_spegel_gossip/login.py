"""Runs the kubeconfig's credential plugin once for all the kubectl calls of a command.

Each call would otherwise log in by itself: without the terminal, and against the timeout that is meant for
the server. So the login runs first, with the user's terminal and no time limit, as it does under kubectl.
The calls then use a copy of the context, whose plugin only prints the credential from the environment. That
keeps the credential off the disk and off command lines.
"""

import json
import math
import os
import subprocess
import sys
import tempfile
import time
import weakref
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Any, Final

_VARIABLE: Final = "KUBECTL_SPEGEL_GOSSIP_CREDENTIAL"
_CLUSTER_EXTENSION: Final = "client.authentication.k8s.io/exec"
_OTHER_CREDENTIALS: Final = frozenset({"token", "tokenFile", "username", "client-certificate-data"})
"""kubectl does not run the plugin of a user that has one of these."""


class LoginError(Exception):
    """The credential plugin gave no credential."""


class Login:
    def __init__(self, config: dict[str, Any], *, kubectl: Sequence[str], kubeconfig: str | None) -> None:
        """`config` is one flattened context, which `kubectl` selects from the user's own files."""
        [entry], [cluster] = config["users"], config["clusters"]
        self._plugin, self._cluster = entry["user"]["exec"], cluster["cluster"]
        self._kubectl = kubectl
        self._command = _locate(self._plugin.get("command", ""), kubeconfig)
        self._credential, self._expires_at = "", -math.inf
        replay = {
            "apiVersion": self._plugin.get("apiVersion"),
            "command": sys.executable,
            "args": ["-ISc", f"import os; print(os.environ['{_VARIABLE}'])"],
            "interactiveMode": "Never",
        }
        descriptor, self.kubeconfig = tempfile.mkstemp(prefix="kubectl-spegel-gossip-")
        weakref.finalize(self, Path(self.kubeconfig).unlink, missing_ok=True)
        with os.fdopen(descriptor, "w") as file:
            json.dump(config | {"users": [entry | {"user": entry["user"] | {"exec": replay}}]}, file)

    def environment(self) -> dict[str, str]:
        """Return what kubectl needs in addition to `kubeconfig`. Log in if there is no current credential."""
        if time.time() >= self._expires_at:
            self._check_policy()
            self._log_in()
        return {_VARIABLE: self._credential}

    def _check_policy(self) -> None:
        """A kuberc can forbid credential plugins. Only kubectl can apply that, so it then goes first."""
        kuberc = b""
        with suppress(OSError):
            kuberc = Path(os.environ.get("KUBERC") or _home() / "kuberc").read_bytes()
        if b"credentialPlugin" in kuberc:
            argv = [*self._kubectl, "version", "--client=false"]
            if subprocess.call(argv, stdout=subprocess.DEVNULL):  # noqa: S603
                raise LoginError("`kubectl version` fails")

    def _log_in(self) -> None:
        plugin, mode = self._plugin, self._plugin.get("interactiveMode")
        is_interactive = mode != "Never" and os.isatty(0)
        if mode == "Always" and not is_interactive:
            raise LoginError(f"{self._command} needs a terminal on standard input")
        spec: dict[str, object] = {"interactive": is_interactive}
        if plugin.get("provideClusterInfo"):
            spec["cluster"] = _cluster_info(self._cluster)
        request = {"kind": "ExecCredential", "apiVersion": plugin.get("apiVersion"), "spec": spec}
        variables = {one["name"]: one["value"] for one in plugin.get("env") or []}
        try:
            output = subprocess.check_output(  # noqa: S603
                [self._command, *(plugin.get("args") or [])],
                stdin=None if is_interactive else subprocess.DEVNULL,
                env=os.environ | variables | {"KUBERNETES_EXEC_INFO": json.dumps(request)},
            )
        except OSError as exc:
            hint = f"; {plugin['installHint']}" if plugin.get("installHint") else ""
            raise LoginError(f"cannot run {self._command}: {exc.strerror}{hint}") from exc
        except subprocess.CalledProcessError as exc:
            raise LoginError(f"{self._command} exited with {exc.returncode}") from exc
        # kubectl judges the credential, which may also be YAML.
        self._credential, self._expires_at = output.decode(errors="replace").replace("\0", ""), math.inf
        with suppress(ValueError, LookupError, TypeError):
            expiry = json.loads(output)["status"]["expirationTimestamp"]
            self._expires_at = datetime.fromisoformat(expiry).timestamp()


def needs_login(config: dict[str, Any]) -> bool:
    """Return whether kubectl would run a credential plugin for one flattened context."""
    user = config["users"][0]["user"] if config.get("users") else {}
    is_plaintext = config["clusters"][0]["cluster"]["server"].startswith("http://")
    return "exec" in user and _OTHER_CREDENTIALS.isdisjoint(user) and not is_plaintext


def _home() -> Path:
    return Path("~/.kube").expanduser()


def _locate(command: str, kubeconfig: str | None) -> str:
    """A relative path starts at the kubeconfig's directory, and a bare name is looked up in PATH."""
    if os.sep not in command:
        return command
    listed = filter(None, os.environ.get("KUBECONFIG", "").split(os.pathsep))
    files = [kubeconfig] if kubeconfig else list(listed) or [str(_home() / "config")]
    paths = [Path(file).expanduser().absolute().parent / command for file in files]
    return str(next((path for path in paths if path.exists()), paths[0]))


def _cluster_info(cluster: dict[str, Any]) -> dict[str, Any]:
    info = dict(cluster)
    for extension in info.pop("extensions", None) or []:
        if extension["name"] == _CLUSTER_EXTENSION:
            info["config"] = extension["extension"]
    return info
