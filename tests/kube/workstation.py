"""An operator's laptop: a user without root, who has installed the plugin from the clone."""

import json
import shutil
import sys
from pathlib import Path

from kube.release import NAMESPACE
from kubelab.cluster import ROOT, KubeCluster
from lab.laptop import Laptop
from lab.process import BASE_PYTHON, run

NOBODY = "65534"

LEAST_RIGHTS = {
    NAMESPACE: [("pods", ["get", "list"]), ("pods/exec", ["create"])],
    "default": [("pods", ["get"]), ("events", ["list"])],
}
"""What docs/reference/kubectl-plugin.md requires, by namespace."""


class Workstation:
    """Its kubeconfig has the contexts `admin`, `operator` (the current one), `guest` and `offline`."""

    def __init__(self, cluster: KubeCluster, directory: Path) -> None:
        self._cluster = cluster
        self.home = directory
        self.home.mkdir()
        self.environment = self.home / "venv"
        run(BASE_PYTHON, "-m", "venv", "--without-pip", str(self.environment))
        run(
            sys.executable,
            "-m",
            "pip",
            f"--python={self.environment}",
            "install",
            str(ROOT / "plugin"),
            timeout=300,
        )
        shutil.copy(cluster.program("kubectl"), self.environment / "bin" / "kubectl")
        (self.home / ".kube").mkdir()
        (self.home / ".kube" / "config").write_text(json.dumps(self._kubeconfig()))
        run("chown", "-R", f"{NOBODY}:{NOBODY}", str(self.home))

    def laptop(self, *command: str) -> Laptop:
        user = ("setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups")
        variables = (
            f"HOME={self.home}",
            f"KUBECONFIG={self.home}/.kube/config",
            f"PATH={self.environment}/bin",
            "TERM=xterm",
        )
        return Laptop(
            self._cluster.workstation.argv(*user, "env", "-i", f"--chdir={self.home}", *variables, *command)
        )

    def _kubeconfig(self) -> dict:
        config = json.loads(self._cluster.kubectl("config", "view", "--raw", "--output=json"))
        for name in ("operator", "guest"):
            self._cluster.apply({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": name}})
            token = self._cluster.kubectl("create", "token", name).strip()
            config["users"].append({"name": name, "user": {"token": token}})
        for namespace, rights in LEAST_RIGHTS.items():
            self._grant(namespace, rights)
        config["clusters"].append({"name": "offline", "cluster": {"server": "https://127.0.0.1:1"}})
        cluster = config["clusters"][0]["name"]
        pairs = {
            "admin": (cluster, config["users"][0]["name"]),
            "operator": (cluster, "operator"),
            "guest": (cluster, "guest"),
            "offline": ("offline", "guest"),
        }
        contexts = [
            {"name": name, "context": {"cluster": one, "user": user}} for name, (one, user) in pairs.items()
        ]
        return config | {"contexts": contexts, "current-context": "operator"}

    def _grant(self, namespace: str, rights: list[tuple[str, list[str]]]) -> None:
        group = "rbac.authorization.k8s.io"
        common = {"apiVersion": f"{group}/v1", "metadata": {"name": "operator", "namespace": namespace}}
        rules = [{"apiGroups": [""], "resources": [resource], "verbs": verbs} for resource, verbs in rights]
        binding = {
            "roleRef": {"apiGroup": group, "kind": "Role", "name": "operator"},
            "subjects": [{"kind": "ServiceAccount", "name": "operator", "namespace": "default"}],
        }
        self._cluster.apply(
            common | {"kind": "Role", "rules": rules}, common | {"kind": "RoleBinding", **binding}
        )
