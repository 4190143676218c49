"""Defines `RegistryEndpoint`, a server from which a container runtime pulls a registry's images."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class RegistryEndpoint:
    """A server that serves a registry's images: the registry itself, a mirror or a pull-through cache."""

    url: str
    """Root of the distribution API, without a trailing slash: `https://registry.example/v2`."""

    ca_files: tuple[str, ...] = ()
    skip_verify: bool = False

    can_resolve_tags: bool = True
    """Whether this server may be asked to resolve tags (the `resolve` capability in hosts.toml).

    If not, the server receives only requests by digest.
    """

    client_files: tuple[tuple[str, str], ...] = ()
    """Client certificates, each with its key file, or with "" if the certificate's file has the key."""
