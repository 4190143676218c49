"""Explains a denied access. The chart and the systemd unit run the mirror as root without capabilities."""

import os
import stat
from contextlib import suppress
from enum import IntEnum
from pathlib import Path

from spegel_gossip.util.selinux import permission_remedy


class Capability(IntEnum):
    """The numbers of capabilities(7)."""

    CHOWN = 0
    DAC_OVERRIDE = 1


def is_root() -> bool:
    return os.geteuid() == 0


def capability_remedy(name: str) -> str:
    return (
        f"add the capability {name} (to the chart value securityContext.capabilities.add, or as CAP_{name} "
        "to the unit's CapabilityBoundingSet)"
    )


def access_remedy(path: Path, *, unless_root: str) -> str:
    """Return the remedy for a denied access to `path`. `unless_root` is for other users. This call blocks."""
    return permission_remedy(_remedy_for_root(path) if is_root() else unless_root)


def _remedy_for_root(path: Path) -> str:
    # If the path is missing or out of reach, the nearest visible directory has denied the access.
    for visible in (path, *path.parents):
        with suppress(OSError):
            status = visible.stat()
            is_directory = stat.S_ISDIR(status.st_mode)
            if os.statvfs(visible).f_flag & os.ST_RDONLY and os.access(visible, os.R_OK | os.X_OK):
                return f"mount {visible} read-write"
            if has_capability(Capability.DAC_OVERRIDE):
                break
            if status.st_uid != 0:
                return (
                    f"{visible} belongs to uid {status.st_uid}, and root without capabilities must obey its "
                    f"permissions, so {capability_remedy('DAC_OVERRIDE')}, or chown it"
                    f"{' and the files that the mirror uses there' if is_directory else ''} to root"
                )
            if ~status.st_mode & (stat.S_IRWXU if is_directory else stat.S_IRUSR | stat.S_IWUSR):
                return f"root without capabilities must obey permissions, so run `chmod u+rwX {visible}`"
            break
    return "even root is denied, so check for an immutable file (lsattr), a security module or a remote disk"


def has_capability(capability: Capability) -> bool:
    capabilities = Path("/proc/self/status").read_bytes().partition(b"\nCapEff:")[2].split()[0]
    return bool(int(capabilities, 16) >> capability & 1)
