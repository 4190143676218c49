"""The running node's settings as typed values. `GET /settings` has each as the text of a support bundle."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from spegel_gossip.config.values import Store
from spegel_gossip.pullpath.hosts.values import ConfigPath
from spegel_gossip.swim.address import Address


class RunningSettings:
    def __init__(self, texts: Mapping[str, str]) -> None:
        self._texts = texts

    @property
    def containerd_address(self) -> Path:
        return Path(self._texts["containerd_address"])

    @property
    def containerd_root(self) -> Path:
        return Path(self._texts["containerd_root"])

    @property
    def containerd_namespace(self) -> str | None:
        """None if the node's store is not containerd."""
        return self._texts["containerd_namespace"] if self._texts["store"] == Store.CONTAINERD else None

    @property
    def hosts_dir(self) -> ConfigPath:
        return ConfigPath.parse(self._texts["hosts_dir"])

    @property
    def mirror(self) -> Address:
        """The address at which containerd reaches the mirror."""
        text = self._optional("mirror_address") or self._texts["registry_listen"]
        host, _, port = text.rpartition(":")
        return Address(host.strip("[]"), int(port))

    @property
    def upload_limit(self) -> int | None:
        text = self._optional("upload_limit")
        return None if text is None else int(text)

    @property
    def renew_manifests(self) -> bool:
        return self._texts.get("renew_manifests") == str(True)

    def _optional(self, name: str) -> str | None:
        text = self._texts.get(name)
        return None if text == str(None) else text
