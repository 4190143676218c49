"""Finds out by a pull how the running containerd pulls, and whether it splits a `config_path` list.

CRI's local pull splits a list, and the transfer service does not. The version and the files do not tell,
because the settings that select the local pull vary by release, and a fix (containerd/containerd#14168) may
be backported.

The pull names a registry that is too long for a file name, so containerd's search for hosts.toml fails with
the path that it tried. If that directory is missing, containerd dials port 0 on loopback. Nothing leaves the
node. The two kinds of pull wrap that error in different words.

While containerd does not split the list, the mirror may put `_default` into the first directory. After an
upgrade to a containerd that splits the list, that `_default` hides the later directories until the mirror
runs again.
"""

import os
from pathlib import Path
from typing import Final

import grpc

from spegel_gossip.stores.containerd.api import cri_pb2
from spegel_gossip.stores.containerd.service import ContainerdService
from spegel_gossip.util.node_files import locate

PATH_TEST_TIMEOUT: Final = 4.0

_NAME_MAX: Final = 255
_HOST: Final = "127.0.0.1"
_IMAGE: Final = f"{_HOST}:{'0' * _NAME_MAX}/spegel-gossip/config-path-test:expected-to-fail"
_FOUND_NOTHING: Final = f"dial tcp {_HOST}:"
_BY_LOCAL_PULL: Final = "failed to resolve reference "
_BY_TRANSFER: Final = "failed to resolve image: "


class PathListTester:
    """Tests once in a run of containerd, whatever the result, because each test leaves an error in its log.

    It keeps the error and not the verdict, because the files can change while containerd runs. Only a test
    that came before any of the directories existed is repeated, once: it cannot tell the two kinds apart.
    """

    def __init__(self) -> None:
        self._error: str | None = None
        self._was_early = False

    def is_split(self, service: ContainerdService, config_path: str) -> bool | None:
        """Return None if the pull did not show it. This call blocks."""
        visible = filter(None, map(locate, map(Path, config_path.split(":"))))
        has_directory = any(map(os.path.isdir, visible))
        if self._error is None or (self._was_early and has_directory):
            self._error = _pull_error(service)
            self._was_early = not has_directory and _FOUND_NOTHING in self._error
        return shows_split(self._error, config_path)

    @property
    def pulls_locally(self) -> bool | None:
        """Whether CRI pulls without the transfer service. None unless the pull of `is_split` has shown it."""
        error = self._error or ""
        if _BY_LOCAL_PULL in error:
            return True
        return False if _BY_TRANSFER in error else None


def shows_split(error: str, config_path: str) -> bool | None:
    def names(directory: str) -> bool:
        cleaned = os.path.normpath(directory).replace("//", "/")  # as Go cleans a path
        return f"stat {cleaned}/{_HOST}" in error

    if _BY_LOCAL_PULL in error:
        return True
    if names(config_path) or _FOUND_NOTHING in error:
        return False
    return True if any(map(names, config_path.split(":"))) else None


def _pull_error(service: ContainerdService) -> str:
    request = cri_pb2.PullImageRequest(image=cri_pb2.ImageSpec(image=_IMAGE))
    try:
        service.cri_images.PullImage(request, timeout=PATH_TEST_TIMEOUT)
    except grpc.RpcError as exc:
        return exc.details() or ""
    except ValueError:  # The channel was closed.
        pass
    return ""
