import fcntl
import os

import pytest

from spegel_gossip.net.splice import pipes
from spegel_gossip.net.splice.pipes import PipePool


def test_a_drained_pipe_is_reused() -> None:
    pool = PipePool()
    with pool.borrow() as pipe:
        first = pipe.reader
    with pool.borrow() as pipe:
        assert pipe.reader == first
    pool.close()


def test_a_pipe_with_bytes_left_in_it_is_closed() -> None:
    pool = PipePool()
    with pool.borrow() as pipe:
        pipe.pending = os.write(pipe.writer, b"left over")
        reader = pipe.reader

    with pytest.raises(OSError, match="Bad file descriptor"):
        fcntl.fcntl(reader, fcntl.F_GETFD)


def test_the_pool_keeps_at_most_max_idle_pipes() -> None:
    pool = PipePool(max_idle=1)
    with pool.borrow() as kept, pool.borrow() as surplus:
        readers = (kept.reader, surplus.reader)

    open_readers = [fd for fd in readers if _is_open(fd)]

    # The inner pipe was returned first, and filled the pool.
    assert open_readers == [readers[1]]
    pool.close()
    assert not _is_open(readers[1])


def test_a_new_pipe_holds_at_least_64_kib() -> None:
    pool = PipePool()
    with pool.borrow() as pipe:
        assert pipe.capacity >= 64 << 10
    pool.close()


def test_an_undersized_pipe_is_not_pooled(monkeypatch: pytest.MonkeyPatch) -> None:
    pool = PipePool()
    with monkeypatch.context() as short_of_pages:
        short_of_pages.setattr(pipes, "PIPE_SIZES", (8192,))
        with pool.borrow() as pipe:
            assert pipe.capacity == 8192

    with pool.borrow() as pipe:
        assert pipe.capacity > 8192
    pool.close()


def test_a_garbage_collected_pool_closes_its_pipes() -> None:
    pool = PipePool()
    with pool.borrow() as pipe:
        reader = pipe.reader
    assert _is_open(reader)

    del pool

    assert not _is_open(reader)


def _is_open(fd: int) -> bool:
    try:
        fcntl.fcntl(fd, fcntl.F_GETFD)
    except OSError:
        return False
    return True
