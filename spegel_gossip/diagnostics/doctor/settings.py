"""The running node's settings as typed values. `GET /settings` has each as the text of a support bundle."""

from collections.abc import Mapping
from pathlib import Path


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
    def upload_limit(self) -> int | None:
        text = self._texts.get("upload_limit", str(None))
        return None if text == str(None) else int(text)
