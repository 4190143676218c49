"""A server that a container runtime contacts for a registry's images."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class RegistryEndpoint:
    """The registry itself, or a mirror or pull-through cache in front of it."""

    url: str
    """Root of the distribution API, without a trailing slash: `https://registry.example/v2`."""

    ca_files: tuple[str, ...] = ()
    skip_verify: bool = False

    can_resolve_tags: bool = True
    """False for a host without the `resolve` capability, which is still asked for digests."""
