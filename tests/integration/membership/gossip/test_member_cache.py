import json
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from spegel_gossip.membership.gossip.joining import CACHE_FILE, MAX_CACHED_ADDRESSES, MemberCache
from spegel_gossip.swim.address import Address

NOW = 1_800_000_000.0
ADDRESSES = (Address("10.0.0.1", 21501), Address("fd00::1", 21501))


def test_addresses_and_boot_survive_a_restart(tmp_path: Path) -> None:
    cache = MemberCache(tmp_path)
    boot = cache.next_boot(NOW)
    cache.save_addresses(ADDRESSES)

    again = MemberCache(tmp_path)

    assert again.addresses == ADDRESSES
    assert again.boot == boot == NOW * 1000


def test_each_run_has_a_higher_boot_even_if_the_clock_goes_back(tmp_path: Path) -> None:
    first = MemberCache(tmp_path).next_boot(NOW)
    second = MemberCache(tmp_path).next_boot(NOW - 86_400)
    third = MemberCache(tmp_path).next_boot(NOW + 1)

    assert first < second < third
    assert second == first + 1


def test_concurrent_writes_keep_both_boot_and_addresses(tmp_path: Path) -> None:
    # The event loop saves the boot number while a thread saves the addresses.
    cache = MemberCache(tmp_path)
    boots = ((cache.save_boot, boot) for boot in range(1, 101))
    members = ((cache.save_addresses, ADDRESSES[: 1 + turn % 2]) for turn in range(100))

    def write_all(writes: Iterator[tuple[Callable[..., None], object]]) -> None:
        for write, value in writes:
            write(value)

    with capture_logs() as lines, ThreadPoolExecutor(2) as threads:
        list(threads.map(write_all, (boots, members)))

    assert lines == []
    again = MemberCache(tmp_path)
    assert (again.boot, again.addresses) == (100, ADDRESSES)
    assert [path.name for path in tmp_path.iterdir()] == [CACHE_FILE]


def test_a_raised_boot_is_saved(tmp_path: Path) -> None:
    MemberCache(tmp_path).save_boot(2**50)

    assert MemberCache(tmp_path).next_boot(NOW) == 2**50 + 1


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"\xff\xfe",
        b"[]",
        b"null",
        b'{"boot": 1}',
        b'{"boot": "1", "addresses": []}',
        b'{"boot": -1, "addresses": []}',
        b'{"boot": 9999999999999999999999, "addresses": []}',
        b'{"boot": 1, "addresses": [["name", 1]]}',
        b'{"boot": 1, "addresses": [["10.0.0.1", 0]]}',
        b'{"boot": 1, "addresses": [["10.0.0.1", "x"]]}',
        b'{"boot": 1, "addresses": [[]]}',
        b'{"boot": 1, "addresses": {}}',
        b"[" * 100_000,
    ],
    ids=range(14),
)
def test_a_damaged_file_is_ignored(tmp_path: Path, content: bytes) -> None:
    (tmp_path / CACHE_FILE).write_bytes(content)

    cache = MemberCache(tmp_path)

    assert (cache.boot, cache.addresses) == (0, ())
    assert cache.next_boot(NOW) == NOW * 1000
    assert MemberCache(tmp_path).boot == cache.boot


def test_an_unwritable_directory_is_not_fatal(tmp_path: Path) -> None:
    cache = MemberCache(tmp_path / "missing")

    assert cache.next_boot(NOW) == NOW * 1000
    cache.save_addresses(ADDRESSES)
    assert cache.addresses == ADDRESSES


def test_no_half_written_file_is_left(tmp_path: Path) -> None:
    cache = MemberCache(tmp_path)
    cache.save_addresses(ADDRESSES)

    assert [path.name for path in tmp_path.iterdir()] == [CACHE_FILE]
    assert json.loads((tmp_path / CACHE_FILE).read_bytes())["addresses"][0] == ["10.0.0.1", 21501]


def test_the_cache_is_bounded(tmp_path: Path) -> None:
    cache = MemberCache(tmp_path)
    cache.save_addresses([Address("10.0.0.1", port) for port in range(1, MAX_CACHED_ADDRESSES + 100)])

    assert len(cache.addresses) == len(MemberCache(tmp_path).addresses) == MAX_CACHED_ADDRESSES
