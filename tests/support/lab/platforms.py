"""Each platform's containerd: its paths, and the settings and files that affect pulls.

The paths are stated here and not read from deploy/platforms, so that a wrong values file fails a test. Only
k3s is also run for real.
"""

import re
from dataclasses import dataclass, field
from pathlib import Path

import yaml

DEPLOY = Path(__file__).resolve().parents[3] / "deploy"
CERTS, DOCKER_CERTS = "/etc/containerd/certs.d", "/etc/docker/certs.d"
DISCARDS = "discard_unpacked_layers = true"
MIRROR = "http://127.0.0.1:29500"
HUB_AS_HOST = 'server = "https://docker.io"\n[host."https://registry-1.docker.io"]\n'


@dataclass(frozen=True)
class Platform:
    shipped: str | None
    """A values file or the unit's configuration under deploy/, or None for the chart's defaults."""

    config_path: str = ""
    settings: str = ""
    """Lines for the table of CRI's image settings."""

    files: dict[str, str] = field(default_factory=dict)
    config: str = "/etc/containerd/config.toml"
    socket: str = "/run/containerd/containerd.sock"
    root: str = "/var/lib/containerd"

    version: int = 0
    """The `version` of containerd's file, or 0 for the release's own."""


def gke_file(server, hosts):
    text = f"server = '{server}'\n" + "".join(f"[host.'{host}']\n" for host in hosts)
    return {f"/etc/containerd/hosts.d/{server}/hosts.toml": text}


def _gke_recipe():
    """Return the files that GKE makes of the snippet in gke.yaml."""
    snippet = "\n".join(re.findall(r"^#   (.*)", (DEPLOY / "platforms/gke.yaml").read_text(), re.MULTILINE))
    files = {}
    for entry in yaml.safe_load(snippet)["registryHosts"]:
        files |= gke_file(entry["server"], [host["host"] for host in entry["hosts"]])
    return files


def _rancher(shipped, name):
    agent = f"/var/lib/rancher/{name}/agent"
    return Platform(
        shipped,
        f"{agent}/etc/containerd/certs.d",
        config=f"{agent}/etc/containerd/config.toml",
        socket="/run/k3s/containerd/containerd.sock",
        root=f"{agent}/containerd",
    )


PLATFORMS = {
    "unit": Platform("systemd/config.toml"),
    "unit-k3s": _rancher("systemd/config-k3s.toml", "k3s"),
    "kubeadm": Platform("platforms/kubeadm.yaml"),
    "aks": Platform("platforms/aks.yaml", CERTS),
    "eks": Platform("platforms/eks.yaml", f"{CERTS}:{DOCKER_CERTS}", DISCARDS),
    "gke": Platform("platforms/gke.yaml", "/etc/containerd/hosts.d", DISCARDS, _gke_recipe()),
    "bottlerocket": Platform(
        "platforms/bottlerocket.yaml", CERTS, files={f"{CERTS}/_default/hosts.toml": f'[host."{MIRROR}"]\n'}
    ),
    "k3s": _rancher("platforms/k3s.yaml", "k3s"),
    "rke2": _rancher("platforms/rke2.yaml", "rke2"),
    "talos": Platform(
        "platforms/talos.yaml", "/etc/cri/conf.d/hosts", DISCARDS, config="/etc/cri/conf.d/cri.toml"
    ),
    "k0s": Platform(
        "platforms/k0s.yaml",
        "/etc/k0s/containerd.d/certs.d",
        config="/etc/k0s/containerd.toml",
        socket="/run/k0s/containerd.sock",
        root="/var/lib/k0s/containerd",
    ),
    "microk8s": Platform(
        "platforms/microk8s.yaml",
        "/var/snap/microk8s/current/args/certs.d",
        files={"/var/snap/microk8s/current/args/certs.d/docker.io/hosts.toml": HUB_AS_HOST},
        config="/var/snap/microk8s/current/args/containerd.toml",
        socket="/var/snap/microk8s/common/run/containerd.sock",
        root="/var/snap/microk8s/common/var/lib/containerd",
    ),
}
