"""Finds the hosts to which the mirror may redirect containerd."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from spegel_gossip.hosts.disk import HOSTS_FILE
from spegel_gossip.hosts.endpoints import _ExistingFolders, _is_mirror, _lowercase, _parse, _read
from spegel_gossip.hosts.plan import effective_folder
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.swim.address import Address
from spegel_gossip.util.textfiles import parse_toml

_PLAIN_KEYS: Final = frozenset({"server", "host", "capabilities", "override_path"})


def next_hosts(
    directories: Sequence[Path], mirror: Address, registry: str, *, by_tag: bool
) -> list[RegistryEndpoint]:
    """Return the hosts that containerd tries after the mirror. This call blocks.

    containerd follows a redirect with the settings of the mirror's entry. So the result is empty unless both
    that entry and the next have none, in which case they also share one token.
    """
    folder = effective_folder(registry, directories, _ExistingFolders())
    needed = {"pull", "resolve"} if by_tag else {"pull"}
    try:
        text = _read(folder / HOSTS_FILE)
        root = _lowercase(parse_toml(text))
        tables = [*map(_lowercase, root.get("host", {}).values()), root]
        (own, own_table), *rest = [
            (host, table)
            for host, table in zip(_parse(text, registry, folder), tables, strict=False)
            if needed <= {name.lower() for name in table.get("capabilities") or needed}
        ]
        is_plain = bool(rest) and {*own_table, *rest[0][1]} <= _PLAIN_KEYS
        if is_plain and _is_mirror(own.url, mirror) and not _is_mirror(rest[0][0].url, mirror):
            return list(dict.fromkeys(host for host, _ in rest))
    except (OSError, ValueError, TypeError, AttributeError):
        pass
    return []
