"""Tells `doctor` how the port for pods is doing, and `explain` whether a build would get an image."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

import trio

from spegel_gossip.interfaces.spares import CopySpaceError
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.pods.bases import Bases, StoreFailure
from spegel_gossip.pods.gate import Gate
from spegel_gossip.pods.port import PodPort
from spegel_gossip.pods.public_registry import NO_PUBLIC_HOST, PublicRegistry
from spegel_gossip.resolving.outages.access import Access
from spegel_gossip.swim.address import Address
from spegel_gossip.util.findings import Check, Finding, format_count, format_names

FINDING_INTERVAL: Final = 600.0
"""Seconds for which `doctor` reports a refused client, a failed request, or an image that was not stored."""


@dataclass(eq=False, kw_only=True)
class PodReport:
    address: Address
    port: PodPort
    bases: Bases
    gate: Gate
    registry: PublicRegistry
    access: Access

    def __post_init__(self) -> None:
        self._closed_registries: list[str] = []

    async def refresh(self) -> None:
        registries = sorted({one.registry for one in self.port.listed})
        self._closed_registries = [one for one in registries if not await self.registry.has_public_host(one)]

    def findings(self) -> Iterator[Finding]:
        problems = list(self._problems())
        stored = format_count(len(self.bases.stored()), "base")
        yield from problems or [
            Check.POD_PORT.ok(f"serving builds in pods on {self.address}, {stored} stored")
        ]

    async def explain(self, name: Reference) -> str:
        """Say whether a build in a pod would get an image from this node. No registry is contacted."""
        if (reason := self.port.obstacle(name)) is not None:
            return f"not served, because {reason.words()}"
        if not await self.registry.has_public_host(name.registry):
            return f"not served, because {NO_PUBLIC_HOST}"
        if await self.access.surveyed_at_ms(name) and not await self.access.is_public_repository(name):
            return "not served, because the registry has refused this repository to a client without a login"
        if error := self._registry_errors().get(name.registry):
            return f"served only if the cluster has it, because the latest request has failed ({error})"
        if any(name in {one.name, pinned(one.name, one.root.digest)} for one in self.bases.stored()):
            return "served from this node's stored base, while the registry gives the same image to anyone"
        if failure := next((one for one in self._recent_failures() if one.image.name == name), None):
            return f"served, but not stored, because {failure.error}"
        return "served if the registry gives it to a client without a login; the cluster downloads it once"

    def _problems(self) -> Iterator[Finding]:
        if self.port.last_refused is not None:
            address, at = self.port.last_refused
            if (age := trio.current_time() - at) < FINDING_INTERVAL:
                yield Check.POD_PORT.warn(
                    f"the port for pods has refused a request from {address}",
                    "if that is the address of a pod or a node, add its range to --pod-client",
                    age=age,
                )
        if self._closed_registries:
            yield Check.POD_PORT.warn(
                f"builds in pods get no image of {format_names(self._closed_registries)}, "
                f"because {NO_PUBLIC_HOST}",
                "list the registry itself in its hosts.toml, or remove it from --pod-image",
            )
        for registry, error in self._registry_errors().items():
            yield Check.POD_PORT.warn(
                f"builds in pods get only the images of {registry} that the cluster has ({error})",
                "if the registry is up, let the mirror reach it and the host of its layers, and trust its CA",
            )
        failures = self._recent_failures()
        if names := sorted(
            {str(one.image.name) for one in failures if isinstance(one.error, CopySpaceError)}
        ):
            yield Check.POD_PORT.warn(
                f"this node has no room for {format_names(names)}, so each build downloads from the registry",
                "free up disk space, raise --spare-budget, or lower --min-free-space",
            )

    def _registry_errors(self) -> dict[str, str]:
        since = trio.current_time() - FINDING_INTERVAL
        return {registry: error for registry, (error, at) in self.gate.failures.items() if at > since}

    def _recent_failures(self) -> list[StoreFailure]:
        since = trio.current_time() - FINDING_INTERVAL
        return [one for one in self.bases.failures.values() if one.at > since]
