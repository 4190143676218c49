"""The admin commands `pause`, `resume`, `outage` and `purge`, and the findings that show their effect."""

from collections.abc import Iterator, Mapping
from dataclasses import replace

from spegel_gossip.config.values import parse_outage_duration
from spegel_gossip.diagnostics.admin.server import ArgumentError, Command
from spegel_gossip.diagnostics.admin.shapes import DeclaredShape, OutagesShape, PurgeShape
from spegel_gossip.errors import ConfigError
from spegel_gossip.interfaces.routing import parse_key
from spegel_gossip.membership.declarations.driver import Declarations
from spegel_gossip.membership.declarations.table import (
    OUTAGE_KINDS,
    PAUSE,
    PURGE,
    PURGE_DURATION,
    Topic,
    outage_of,
)
from spegel_gossip.oci.errors import InvalidReferenceError
from spegel_gossip.oci.outage_scope import format_scope, parse_scope
from spegel_gossip.oci.reference import TagName
from spegel_gossip.util.findings import Check, Finding


class DeclarationControl:
    def __init__(self, declarations: Declarations) -> None:
        self._declarations = declarations

    def commands(self) -> dict[str, Command]:
        """Return the POST handlers by path."""
        return {
            "/pause": lambda _arguments: self._declare(PAUSE, None),
            "/resume": lambda _arguments: self._declare(PAUSE, 0),
            "/outages/start": self._start_outage,
            "/outages/stop": lambda arguments: self._declare(_outage_in(arguments), 0),
            "/purge": self.purge,
        }

    async def outages(self, _query: Mapping[str, str]) -> OutagesShape:
        return self._outages()

    async def purge(self, arguments: Mapping[str, str]) -> PurgeShape:
        name = parse_key(arguments.get("tag", ""))
        if not isinstance(name, TagName):
            raise InvalidReferenceError(str(name), "only tags can be purged, because a digest is immutable")
        receipt = await self._declarations.declare(Topic(PURGE, str(name)), PURGE_DURATION)
        return {
            "tag": str(name),
            "at": receipt.declaration.version / 1000,
            "members": len({*receipt.told, *self._declarations.live_members()}),
            "told": len(receipt.told),
        }

    def findings(self) -> Iterator[Finding]:
        if (pause := self._declarations.get(PAUSE)) is not None:
            warning = Check.PAUSE.warn(
                f"the mirror is paused, so pulls go to the registry; declared on {pause.issuer}",
                "run `spegel-gossip resume` to use the mirror again",
                age=pause.age,
                cause="the mirror is paused",
            )
            # No pull updates what the mirror knows of registries, and it covers no outage.
            yield replace(warning, hides=(Check.REGISTRY,))
        effect = "so after `resume` the cluster resolves" if pause else "so the cluster resolves"
        for outage in self._outages()["outages"]:
            scope, minutes = outage["registry"], max(1, round(outage["remaining_s"] / 60))
            yield Check.OUTAGE.warn(
                f"an outage of {scope} is declared for another {minutes} min, {effect} that registry's "
                f"images that have cover; declared on {outage['declared_on']}",
                f"run `spegel-gossip outage stop {format_scope(scope)}` once the registry works",
                cause=f"an outage of {scope} is declared",
            )

    def _outages(self) -> OutagesShape:
        return {
            "outages": [
                {
                    "registry": outage.topic.subject,
                    "declared_on": outage.issuer,
                    "age_s": round(outage.age, 1),
                    "remaining_s": round(outage.duration - outage.age, 1),
                }
                for outage in self._declarations.in_effect()
                if outage.topic.kind in OUTAGE_KINDS and outage.duration is not None
            ]
        }

    async def _start_outage(self, arguments: Mapping[str, str]) -> DeclaredShape:
        try:
            duration = parse_outage_duration(arguments.get("for", ""))
        except ConfigError as exc:
            raise ArgumentError(str(exc)) from exc
        return await self._declare(_outage_in(arguments), duration)

    async def _declare(self, topic: Topic, duration: float | None) -> DeclaredShape:
        was_in_effect = self._declarations.get(topic) is not None
        receipt = await self._declarations.declare(topic, duration)
        return {
            "registry": topic.subject,
            "was_in_effect": was_in_effect,
            "paused": self._declarations.is_paused(),
            "members": len(receipt.told) + len(receipt.unreachable),
            "told": len(receipt.told),
            "unreachable": receipt.unreachable,
        }


def _outage_in(arguments: Mapping[str, str]) -> Topic:
    try:
        return outage_of(parse_scope(arguments.get("registry", "")))
    except ConfigError as exc:
        raise ArgumentError(str(exc)) from exc
