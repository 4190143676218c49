"""Recognises SELinux as the cause of a permission error, which running as root does not fix."""

from pathlib import Path
from typing import Final

_OWN_LABEL: Final = Path("/proc/self/attr/current")


def permission_remedy(otherwise: str) -> str:
    """Return the remedy for a denied access to one of the node's files or sockets."""
    try:
        is_confined = b":container_t:" in _OWN_LABEL.read_bytes()
    except OSError:  # no security module is loaded
        is_confined = False
    if is_confined:
        return "SELinux confines this container, so set the chart value seLinuxOptions.type=spc_t"
    return otherwise
