import errno
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NoReturn

import pytest

from lab.rights import needs_root
from spegel_gossip.interfaces.content import ContentStoreUnavailableError
from spegel_gossip.stores.containerd.config import ContainerdConfig
from spegel_gossip.stores.containerd.link import ContainerdLink
from spegel_gossip.stores.containerd.socket_diagnosis import diagnose_socket
from spegel_gossip.stores.content_root import ContentRoot

NOBODY = 65_534


def without_descriptors(*_: object) -> NoReturn:
    raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))


@contextmanager
def listening(address: Path) -> Iterator[None]:
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(address))
        listener.listen()
        yield


@contextmanager
def as_nobody() -> Iterator[None]:
    os.seteuid(NOBODY)
    try:
        yield
    finally:
        os.seteuid(0)


def test_a_listening_socket_has_no_error(tmp_path: Path) -> None:
    with listening(tmp_path / "sock"):
        assert diagnose_socket(tmp_path / "sock") is None


def test_socket_errors_include_a_remedy(tmp_path: Path) -> None:
    with listening(tmp_path / "stale"):
        pass
    (tmp_path / "file").write_text("")

    expected = {
        tmp_path / "nowhere" / "sock": "mount that directory",
        tmp_path / "sock": "start containerd",
        tmp_path / "stale": "refuses connections",
        tmp_path / "file": "refuses connections",
    }
    for address, remedy in expected.items():
        reason = diagnose_socket(address)
        assert reason is not None
        assert remedy in str(reason)


@needs_root
def test_missing_permission_is_reported(tmp_path: Path) -> None:
    # pytest's directories are not accessible to other users.
    for parent in (tmp_path, *tmp_path.parents[:2]):
        parent.chmod(0o755)
    address = tmp_path / "sock"
    with listening(address):
        address.chmod(0o600)
        with as_nobody():
            reason = diagnose_socket(address)

    assert reason is not None
    assert "permission denied" in reason.summary


@needs_root
def test_an_inaccessible_root_is_not_waited_for(tmp_path: Path) -> None:
    # containerd's root is not accessible to ordinary users.
    tmp_path.chmod(0o700)
    with as_nobody():
        assert not ContentRoot(tmp_path / "io.containerd.content.v1.content").is_not_created_yet()


def test_descriptor_exhaustion_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "socket", without_descriptors)
    reason = diagnose_socket(tmp_path / "sock")
    assert reason is not None
    assert "Too many open files" in reason.summary


async def test_a_disk_error_makes_the_store_unavailable(tmp_path: Path) -> None:
    link = ContainerdLink(ContainerdConfig(address=tmp_path / "sock", root=tmp_path))
    with pytest.raises(ContentStoreUnavailableError, match="Too many open files"):
        await link.run(without_descriptors)
