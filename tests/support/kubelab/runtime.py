"""A node's containerd: embedded in k3s, or external (`--container-runtime-endpoint`)."""

from dataclasses import dataclass, field
from pathlib import Path

from kubelab.programs import SHIM, ProgramMissingError, program
from lab.containerd import NEWEST, ContainerdMissingError, containerd_build

EMBEDDED = "k3s"
"""The version name that selects the containerd embedded in k3s."""

STOCK = "stock"
"""The version name that selects the newest containerd with its default config_path, as a package has it."""

PAUSE_IMAGE = "docker.io/rancher/mirrored-pause:3.6"
"""The default of k3s, which every platform uses. Nodes pull it from the lab's registry, as Docker Hub."""

_RANCHER = Path("/var/lib/rancher/k3s/agent")
EXTERNAL_CONFIG = Path("/etc/containerd/config.toml")

# Without CAP_SYS_RESOURCE runc may not lower oom_score_adj, and no pod starts.
_NO_OOM_SCORE = "restrict_oom_score_adj = true"
_IMPORTED = Path("/etc/containerd/conf.d/lab.toml")


@dataclass(frozen=True)
class Runtime:
    """The paths, configuration files and executables of a node's containerd."""

    programs: dict[str, Path]
    socket: Path
    hosts: Path
    """The directory of hosts.toml files."""

    is_embedded: bool
    files: dict[Path, str] = field(default_factory=dict)
    """The content of containerd's configuration files, by path."""

    @property
    def argv(self) -> list[str]:
        """The command that starts an external containerd."""
        return ["containerd", f"--config={EXTERNAL_CONFIG}"]


def runtime(version: str, platform: str = "k3s") -> Runtime:
    """Return the containerd `EMBEDDED` or `STOCK`, a version from .tools/, or the system's for "debian".

    Raises:
        ProgramMissingError: that version is not installed.
    """
    if version == EMBEDDED:
        k3s = program("k3s")
        return Runtime(
            programs={"containerd": k3s, "ctr": k3s, SHIM: program(SHIM)},
            socket=Path("/run/k3s/containerd/containerd.sock"),
            hosts=_RANCHER / "etc/containerd/certs.d",
            is_embedded=True,
            files={
                _RANCHER / "etc/containerd/config-v3.toml.tmpl": (
                    f'imports = ["{_IMPORTED}"]\n{{{{ template "base" . }}}}\n'
                ),
                _IMPORTED: f"version = 3\n[plugins.'io.containerd.cri.v1.runtime']\n  {_NO_OOM_SCORE}\n",
            },
        )
    try:
        build = containerd_build(NEWEST if version == STOCK else version)
    except ContainerdMissingError as error:
        raise ProgramMissingError(str(error)) from None
    hosts = Path("/etc/containerd/certs.d")
    # containerd 1.6 does not understand a shim of version 2.
    own_shim = build.daemon.with_name(SHIM)
    shim = own_shim if own_shim.exists() else program(SHIM, platform)
    config = _external_config(None if version == STOCK else hosts, is_first=build.version.startswith("1."))
    return Runtime(
        programs={"containerd": build.daemon, "ctr": build.ctr, SHIM: shim},
        socket=Path("/run/containerd/containerd.sock"),
        hosts=hosts,
        is_embedded=False,
        files={EXTERNAL_CONFIG: config},
    )


def _external_config(hosts: Path | None, *, is_first: bool) -> str:
    # Version 1 has one CRI plugin where version 2 has two.
    if is_first:
        version, images, runtime = 2, "io.containerd.grpc.v1.cri", "io.containerd.grpc.v1.cri"
        pause = f'  sandbox_image = "{PAUSE_IMAGE}"\n'
    else:
        version, images, runtime = 3, "io.containerd.cri.v1.images", "io.containerd.cri.v1.runtime"
        pause = f'[plugins."{images}".pinned_images]\n  sandbox = "{PAUSE_IMAGE}"\n'
    registry = f'[plugins."{images}".registry]\n  config_path = "{hosts}"\n' if hosts else ""
    return f'version = {version}\n[plugins."{runtime}"]\n  {_NO_OOM_SCORE}\n{pause}{registry}'
