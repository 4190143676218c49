"""Each platform's containerd: its paths, the settings and files that affect pulls, and what it denies a pod.

The paths are stated here and not read from deploy/platforms, so that a wrong values file fails a test. Only
k3s is also run for real. File owners stand in for SELinux.
"""

import re
from dataclasses import dataclass, field, replace
from pathlib import Path

import yaml

DEPLOY = Path(__file__).resolve().parents[3] / "deploy"
CERTS, DOCKER_CERTS = "/etc/containerd/certs.d", "/etc/docker/certs.d"
DISCARDS = "discard_unpacked_layers = true"
LOCAL_PULLS = "max_concurrent_downloads = 10"
"""This also selects the local pull path, on which containerd splits a `config_path` list."""

MIRROR = "http://127.0.0.1:21500"
HUB_AS_HOST = 'server = "https://docker.io"\n[host."https://registry-1.docker.io"]\n'


@dataclass(frozen=True, kw_only=True)
class Platform:
    shipped: str | None = None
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

    imported: str = ""
    """The file with CRI's settings, if the main file only imports them."""

    hidden: tuple[str, ...] = ()
    """The directories that SELinux hides from a confined pod."""

    unwritable: tuple[str, ...] = ()
    """The directories that no pod may change."""

    has_spc_t: bool = True
    """Whether the policy has the type `spc_t`, which lifts a pod's confinement."""


def default_chart(*, config_path=CERTS, **differences):
    """The chart with its default values, on a containerd that by default reads the chart's directory."""
    return Platform(config_path=config_path, **differences)


def platform_like(name, **differences):
    return replace(PLATFORMS[name], **differences)


def bottlerocket_files(mirrors):
    """Return the files that Bottlerocket makes of `settings.container-registry.mirrors`."""
    return {
        f"{CERTS}/{registry.replace('*', '_default')}/hosts.toml": "".join(
            f'[host."{url}"]\n' for url in urls
        )
        for registry, urls in mirrors.items()
    }


def gke_file(server, hosts):
    """`hosts` has the items of that name in `registryHosts`."""
    text = f"server = '{server}'\n"
    for host in hosts:
        text += f"[host.'{host['host']}']\n"
        if headers := "".join(f"{one['key']} = {one['value']}\n" for one in host.get("header", ())):
            text += f"[host.'{host['host']}'.header]\n{headers}"
    return {f"/etc/containerd/hosts.d/{server}/hosts.toml": text}


def _gke_recipe():
    """Return the files that GKE makes of the snippet in gke.yaml."""
    snippet = "\n".join(re.findall(r"^#   (.*)", (DEPLOY / "platforms/gke.yaml").read_text(), re.MULTILINE))
    files = {}
    for entry in yaml.safe_load(snippet)["registryHosts"]:
        files |= gke_file(entry["server"], entry["hosts"])
    return files


def _rancher(shipped, name, hidden=()):
    agent = f"/var/lib/rancher/{name}/agent"
    return Platform(
        shipped=shipped,
        config_path=f"{agent}/etc/containerd/certs.d",
        config=f"{agent}/etc/containerd/config.toml",
        socket="/run/k3s/containerd/containerd.sock",
        root=f"{agent}/containerd",
        hidden=hidden,
    )


PLATFORMS = {
    "unit": Platform(shipped="systemd/config.toml"),
    "unit-k3s": _rancher("systemd/config-k3s.toml", "k3s"),
    "kubeadm": Platform(shipped="platforms/kubeadm.yaml"),
    "aks": Platform(shipped="platforms/aks.yaml", config_path=CERTS),
    "eks": Platform(shipped="platforms/eks.yaml", config_path=f"{CERTS}:{DOCKER_CERTS}", settings=DISCARDS),
    "gke": Platform(
        shipped="platforms/gke.yaml",
        config_path="/etc/containerd/hosts.d",
        settings=DISCARDS,
        files=_gke_recipe(),
    ),
    "bottlerocket": Platform(
        shipped="platforms/bottlerocket.yaml",
        config_path=CERTS,
        files=bottlerocket_files({"*": [MIRROR]}),
        hidden=("/etc/containerd",),
        unwritable=("/etc/containerd",),
    ),
    "k3s": _rancher("platforms/k3s.yaml", "k3s"),
    "rke2": _rancher("platforms/rke2.yaml", "rke2", hidden=("/run/k3s/containerd",)),
    "talos": Platform(
        shipped="platforms/talos.yaml",
        config_path="/etc/cri/conf.d/hosts",
        settings=DISCARDS,
        config="/etc/cri/containerd.toml",
        imported="/etc/cri/conf.d/cri.toml",
        has_spc_t=False,
    ),
    "k0s": Platform(
        shipped="platforms/k0s.yaml",
        config_path="/etc/k0s/containerd.d/certs.d",
        config="/etc/k0s/containerd.toml",
        imported="/run/k0s/containerd-cri.toml",
        socket="/run/k0s/containerd.sock",
        root="/var/lib/k0s/containerd",
    ),
    "microk8s": Platform(
        shipped="platforms/microk8s.yaml",
        config_path="/var/snap/microk8s/current/args/certs.d",
        files={"/var/snap/microk8s/current/args/certs.d/docker.io/hosts.toml": HUB_AS_HOST},
        config="/var/snap/microk8s/current/args/containerd.toml",
        socket="/var/snap/microk8s/common/run/containerd.sock",
        root="/var/snap/microk8s/common/var/lib/containerd",
    ),
}
