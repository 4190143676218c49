from pathlib import Path
from typing import Any

import pytest

from spegel_gossip.config import NodeConfig
from spegel_gossip.config.values import parse_count, parse_size, size_warning
from spegel_gossip.errors import ConfigError


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("1", 1),
        ("500B", 500),
        ("64MiB", 64 << 20),
        ("64m", 64 << 20),
        ("64MB", 64 << 20),
        ("2GiB", 2 << 30),
        ("2 GiB", 2 << 30),
        ("1Ki", 1024),
        ("3T", 3 << 40),
        ("1.5GiB", 3 << 29),
        ("0.1 kib", 102),
        ("9" * 15 + "T", int("9" * 15) << 40),
    ],
)
def test_a_size_is_read_with_its_unit(text: str, size: int) -> None:
    assert parse_size(text) == size


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        *((text, "KiB, MiB, GiB or TiB") for text in ("", "-1", "GiB", "1PiB", "1iB", "100Mbit", "1" * 16)),
        ("0", "at least one byte"),
        ("1.5", "needs a unit"),
        ("1,5GiB", "comma"),
    ],
)
def test_an_invalid_size_is_rejected_with_the_reason(text, reason):
    with pytest.raises(ConfigError, match=reason):
        parse_size(text)


@pytest.mark.parametrize("text", ["100Mb", "100MB", "100 mb", "100M", "100Mib"])
def test_a_unit_that_could_be_decimal_or_bits_is_explained(text):
    assert "104,857,600 bytes: write 100MiB" in size_warning(text)


@pytest.mark.parametrize("text", ["0", "100B", "100MiB", "100Mi", "100mib", "100MIB", "20%"])
def test_an_exact_unit_needs_no_warning(text):
    assert size_warning(text) is None


@pytest.mark.parametrize("text", ["", "0", "-1", "1e3", "1000000", "٣"])
def test_an_invalid_count_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError):
        parse_count(text)


def test_an_upload_limit_that_is_too_low_is_rejected() -> None:
    with pytest.raises(ConfigError, match="at least 64KiB"):
        NodeConfig(plaintext=True, upload_limit=63 << 10)
    assert NodeConfig(plaintext=True, upload_limit=64 << 10).upload_limit == 64 << 10


FILES: dict[str, Any] = {f"peer_tls_{name}": Path(f"/{name}") for name in ("cert", "key", "ca")}


@pytest.mark.parametrize("missing", sorted(FILES))
def test_peer_tls_requires_all_three_files_or_none(missing: str) -> None:
    given = {name: path for name, path in FILES.items() if name != missing}

    with pytest.raises(ConfigError, match="used together"):
        NodeConfig(plaintext=True, **given)
    assert NodeConfig(plaintext=True).peer_tls is None
    assert NodeConfig(plaintext=True, **FILES).peer_tls is not None
