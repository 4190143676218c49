import os
from pathlib import Path

import pytest

from fakes.page_cache import cached_pages
from spegel_gossip.net.splice.page_cache import STEP, CacheRelease

PAGE = os.sysconf("SC_PAGE_SIZE")
SIZE = 3 * STEP


@pytest.fixture
def cached_file(tmp_path: Path) -> Path:
    path = tmp_path / "blob"
    path.write_bytes(b"\1" * SIZE)
    with path.open("rb+") as file:
        os.fsync(file.fileno())  # a dirty page cannot be dropped
        file.read()
    return path


async def test_a_big_file_leaves_the_cache_behind_the_place_of_sending(cached_file: Path) -> None:
    with cached_file.open("rb") as file:
        fd = file.fileno()
        release = CacheRelease(fd, start=0, threshold=SIZE)

        release.sent(2 * STEP - 1)
        assert cached_pages(cached_file)[0]
        release.sent(2 * STEP)
        assert not cached_pages(cached_file)[0]
        assert cached_pages(cached_file)[2 * STEP // PAGE]
        release.finish(SIZE)
        assert not cached_pages(cached_file)[-1]


@pytest.mark.parametrize("threshold", [None, SIZE + 1])
async def test_a_smaller_file_stays_cached(threshold: int | None, cached_file: Path) -> None:
    with cached_file.open("rb") as file:
        release = CacheRelease(file.fileno(), start=0, threshold=threshold)
        release.sent(SIZE)
        release.finish(SIZE)

        assert cached_pages(cached_file)[0]
