"""Parses and normalises platform names, and selects the index entry that best matches a platform."""

import re
from collections.abc import Sequence

from spegel_gossip.errors import ConfigError
from spegel_gossip.oci.manifest import IndexEntry, Platform

_MACHINES = {
    "x86_64": Platform("linux", "amd64"),
    "aarch64": Platform("linux", "arm64"),
    "arm64": Platform("linux", "arm64"),
    "armv7l": Platform("linux", "arm", "v7"),
    "armv6l": Platform("linux", "arm", "v6"),
    "i686": Platform("linux", "386"),
    "ppc64le": Platform("linux", "ppc64le"),
    "riscv64": Platform("linux", "riscv64"),
    "s390x": Platform("linux", "s390x"),
    "loongarch64": Platform("linux", "loong64"),
}
"""Maps the output of `uname -m` to the corresponding OCI platform."""

_EXACT_MATCH = 1_000

_PART = re.compile(r"[A-Za-z0-9_.-]{1,64}")

_IMPLIED_VARIANTS = {"arm64": "v8", "arm": "v7", "amd64": "v1"}
"""The default variant of each architecture, as in containerd."""

_ARCHITECTURES = {
    "x86_64": ("amd64", ""),
    "x86-64": ("amd64", ""),
    "i386": ("386", ""),
    "i686": ("386", ""),
    "aarch64": ("arm64", ""),
    "armhf": ("arm", "v7"),
    "armel": ("arm", "v6"),
}
"""Maps each architecture alias to its canonical name and CPU variant."""

_KNOWN_ARCHITECTURES = {platform.architecture for platform in _MACHINES.values()} | _ARCHITECTURES.keys()

_SYSTEMS = {"macos": "darwin"}

_FALLBACK_PLATFORMS = {"amd64": Platform("linux", "386"), "arm64": Platform("linux", "arm", "v8")}
"""The 32-bit platform that containerd falls back to on each 64-bit architecture."""


def platform_of_machine(machine: str) -> Platform:
    """Return the Linux platform for the output of `uname -m`.

    Raises:
        ConfigError: the machine type is unknown.
    """
    try:
        return _MACHINES[machine]
    except KeyError:
        raise ConfigError(
            f"--platform: unknown machine type {machine!r}: specify the platform as os/arch"
        ) from None


def parse_platform(text: str) -> Platform:
    """Parse `os/arch[/variant]`. As in Docker, a bare architecture implies Linux.

    Raises:
        ConfigError: the text is not a platform.
    """
    parts = text.strip().split("/")
    if parts[0].lower() in _KNOWN_ARCHITECTURES:
        parts = ["linux", *parts]
    if not 2 <= len(parts) <= 3 or not all(_PART.fullmatch(part) for part in parts):
        raise ConfigError(f"--platform: {text!r} is not os/arch[/variant]: use for example linux/arm64")
    return Platform(*parts)


def normalize(platform: Platform) -> Platform:
    """Return the canonical form of a platform: `Linux/aarch64` becomes `linux/arm64/v8`."""
    named, variant = platform.architecture.lower(), platform.variant.lower()
    architecture, implied = _ARCHITECTURES.get(named, (named, ""))
    variant = variant or implied or _IMPLIED_VARIANTS.get(architecture, "")
    if variant.isdigit():
        variant = f"v{variant}"
    return Platform(_SYSTEMS.get(platform.os.lower(), platform.os.lower()), architecture, variant)


def choose(entries: Sequence[IndexEntry], wanted: Platform) -> IndexEntry | None:
    """Return the best index entry for `wanted`, or None if no entry has a compatible platform.

    ARM generations and x86-64 levels are backward compatible, so the highest compatible variant wins. Ties go
    to the first entry.
    """
    usable = [
        (rank, entry)
        for entry in entries
        if not entry.is_attestation
        and entry.platform is not None
        and (rank := _rank(entry.platform, wanted)) is not None
    ]
    return max(usable, key=lambda candidate: candidate[0])[1] if usable else None


def runs(offered: Platform, wanted: Platform) -> bool:
    """Return whether an image built for `offered` runs on `wanted`."""
    return _rank(offered, wanted) is not None


def _rank(offered: Platform, wanted: Platform) -> int | None:
    have, want = normalize(offered), normalize(wanted)
    rank = _rank_variant(have, want)
    fallback = _FALLBACK_PLATFORMS.get(want.architecture)
    if rank is None and fallback is not None and fallback.os == want.os:
        rank = _rank_variant(have, fallback)
        # Rank below every image for the native architecture.
        return None if rank is None else rank - _EXACT_MATCH
    return rank


def _rank_variant(have: Platform, want: Platform) -> int | None:
    if (have.os, have.architecture) != (want.os, want.architecture):
        return None
    if have.variant == want.variant:
        # An exact match outranks any numbered variant.
        return _EXACT_MATCH
    have_level, want_level = _level(have.variant), _level(want.variant)
    if have_level is None or want_level is None or have_level > want_level:
        return None
    return have_level


def _level(variant: str) -> int | None:
    digits = variant.removeprefix("v")
    return int(digits) if digits.isascii() and digits.isdigit() and len(digits) < 3 else None
