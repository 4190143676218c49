"""Predicts whether a pod on another node would get this node's images if their registries were down.

The resolver's own `Predictor` makes the prediction. It gets only the facts that this node has,
which suffice because the holders of an image copy the facts about it. No peer and no registry is asked.

Whether some node has all the layers, and what stands in the way on the pod's node, is for
`cluster/catalog.py` to add.
"""

import math
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NoReturn

import trio

from spegel_gossip.admission.names import Action, Origin, RegistryState
from spegel_gossip.diagnostics.cluster.inventory import IMAGES_PER_TURN
from spegel_gossip.diagnostics.cover import CoverGap, Forecast, HeldImage
from spegel_gossip.endpoint.keyless import KeylessAccess
from spegel_gossip.interfaces.declines import DeclineReason
from spegel_gossip.interfaces.facts import Fact, FactKey
from spegel_gossip.interfaces.keys import Key
from spegel_gossip.interfaces.routing import Facts, NoHolderError
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.oci.resolve_policy import ResolvePolicy
from spegel_gossip.probes.results import Contact, ProbeOutcome, ProbeResult
from spegel_gossip.resolving.catalog import Catalog
from spegel_gossip.resolving.choice import Chooser
from spegel_gossip.resolving.config import RegistryConfig
from spegel_gossip.resolving.decision import (
    Situation,
    registry_state,
)
from spegel_gossip.resolving.entitlements import Entitlements
from spegel_gossip.resolving.grants import Grants
from spegel_gossip.resolving.outages.access import Access
from spegel_gossip.resolving.outages.contacts import ContactHistory
from spegel_gossip.resolving.prediction import Predictor
from spegel_gossip.resolving.resolver import Resolver
from spegel_gossip.resolving.upstreams import Upstreams

FORECAST_TIMEOUT: Final = 1.0
"""Seconds that `CoverForecaster.forecast` may spend on images that have changed. The next call goes on."""

_MUCH_LATER: Final = 2.0**40
"""A Unix time by which every tag has expired. Cover that ends during the outage does not count."""

_GAPS: Final = {
    DeclineReason.ONLY_THE_REGISTRY: CoverGap.POLICY_REGISTRY,
    DeclineReason.TAG_NEVER: CoverGap.TAG_POLICY,
    DeclineReason.TAG_TOO_OLD: CoverGap.TAG_POLICY,
    DeclineReason.TAG_INCOMPLETE: CoverGap.INCOMPLETE,
    DeclineReason.IMPORTED: CoverGap.IMPORT,
    DeclineReason.CONTRADICTED: CoverGap.CONTRADICTED,
    DeclineReason.NOT_PUBLIC_IMAGE: CoverGap.PRIVATE,
    DeclineReason.UNKNOWN_LOGIN: CoverGap.NO_LOGIN,
}

_SETTLED_BY_SURVEY: Final = frozenset({CoverGap.UNSURVEYED, CoverGap.NO_LOGIN, CoverGap.NEVER_REACHED})


@dataclass(slots=True)
class _LocalFacts:
    """A read-only view of `Facts` that asks no peer. It remembers its answers, to tell when one changes."""

    _facts: Facts
    _known: dict[FactKey, Fact | None] = field(default_factory=dict)
    _shared: dict[str, Sequence[tuple[FactKey, Fact]]] = field(default_factory=dict)

    def known(self, key: FactKey) -> Fact | None:
        return self._known.setdefault(key, self._facts.known(key))

    own = known

    async def lookup(self, key: FactKey) -> Fact | None:
        return self.known(key)

    def shared(self, topic: str) -> Sequence[tuple[FactKey, Fact]]:
        return self._shared.setdefault(topic, self._facts.shared(topic))

    def _refuse(self, *_arguments: object, **_keywords: object) -> NoReturn:
        raise TypeError("a forecast must not change facts")

    publish = withdraw = hold = release = release_restored = _refuse

    @property
    def is_current(self) -> bool:
        facts = self._facts
        return all(facts.known(key) == fact for key, fact in self._known.items()) and all(
            facts.shared(topic) == entries for topic, entries in self._shared.items()
        )


class _NoPeers:
    """Finds no holder, so that each holder vouches only for its own copy."""

    async def lookup(self, key: Key) -> NoReturn:
        raise NoHolderError(key)

    lookup_tag = lookup


@dataclass(frozen=True, slots=True)
class _Inputs:
    """What a forecast depends on, apart from facts and settings."""

    image: HeldImage
    hosts: Sequence[RegistryEndpoint]
    is_complete: bool


@dataclass(frozen=True, slots=True)
class _Remembered:
    inputs: _Inputs
    facts: _LocalFacts
    forecast: Forecast


class CoverForecaster:
    def __init__(
        self,
        resolver: Resolver,
        catalog: Catalog,
        upstreams: Upstreams,
        config: RegistryConfig,
        *,
        is_paused: Callable[[], bool],
        serves_layout: bool = False,
    ) -> None:
        self._resolver = resolver
        self._catalog = catalog
        self._upstreams = upstreams
        self._config = config
        self._is_paused = is_paused
        self._serves_layout = serves_layout
        self._remembered: dict[HeldImage, _Remembered] = {}
        """Has the images of the latest call."""

    async def forecast(self, images: Sequence[HeldImage]) -> list[Forecast] | None:
        """Return a forecast for each image, or None if `FORECAST_TIMEOUT` passes first."""
        deadline = trio.current_time() + FORECAST_TIMEOUT
        remembered = self._remembered
        for gone in remembered.keys() - images:
            del remembered[gone]
        endpoints_of = self._upstreams.probes.access.endpoints_of
        hosts = {
            name: await endpoints_of(name) for name in dict.fromkeys(one.name.registry for one in images)
        }
        unreached = {registry for registry in hosts if not self._would_detect_outage(registry)}
        forecasts = []
        for number, image in enumerate(images):
            if number % IMAGES_PER_TURN == 0:
                await trio.lowlevel.checkpoint()
            if not self._resolver.has_published(image.name, image.digest):
                forecasts.append(Forecast(CoverGap.UNASSESSED if image.is_copy else CoverGap.PUBLISHING))
                continue
            is_complete = image.name.tag_name in self._catalog.store.tags()
            inputs, known = _Inputs(image, hosts[image.name.registry], is_complete), remembered.get(image)
            if known is None or known.inputs != inputs or not known.facts.is_current:
                if trio.current_time() >= deadline:
                    return None
                facts = _LocalFacts(self._catalog.facts)
                forecast = await self._in_declared_outage(inputs, facts)
                known = remembered[image] = _Remembered(inputs, facts, forecast)
            forecasts.append(self._as_of_now(image, known.forecast, unreached))
        return forecasts

    def _would_detect_outage(self, registry: str) -> bool:
        """Return whether a pod's retry would take a refused connection for an outage."""
        probes = self._upstreams.probes
        latest = probes.latest_result(registry)
        facts = _LocalFacts(self._catalog.facts)
        retry = Situation(
            policy=ResolvePolicy.FALLBACK,
            origin=Origin.PULLED,
            is_only_attempt=True,
            probe=ProbeResult(ProbeOutcome.FAILED, "", min(latest.contact, Contact.NONE)),
            furthest=ContactHistory(facts, probes.unix_ms).contact(registry, latest),
        )
        return registry_state(retry) is RegistryState.DOWN

    def _as_of_now(self, image: HeldImage, forecast: Forecast, unreached: Container[str]) -> Forecast:
        """Add what changes without a change of the facts about the image."""
        name = image.name
        if self._is_paused():
            return Forecast(CoverGap.PAUSED)
        if forecast.needs_outage and self._upstreams.is_declared_down(name):
            forecast = replace(forecast, needs_outage=False)
        if forecast.needs_outage and name.registry in unreached:
            # In an air gap, no outage will ever be detected.
            forecast = Forecast(CoverGap.IMPORT if self._resolver.is_import(name) else CoverGap.NEVER_REACHED)
        if self._serves_layout:
            return self._with_layout_clients(name, forecast)
        if forecast.gap in _SETTLED_BY_SURVEY and self._upstreams.surveyor.is_waiting(
            pinned(name, image.digest)
        ):
            return Forecast(CoverGap.SURVEY_PENDING)
        return forecast

    def _with_layout_clients(self, name: Reference, for_pods: Forecast) -> Forecast:
        """Add the programs that pull into a layout, which only the tag policy limits."""
        if for_pods.gap is CoverGap.UNOFFERED:
            return for_pods
        tag = name.tag_name
        if tag is not None and not self._config.tag_policies.policy_of(tag).accepts(0, math.inf):
            return Forecast(CoverGap.LAYOUT_TAG if for_pods.gap.state.is_uncovered else CoverGap.PODS_ONLY)
        return Forecast(CoverGap.LAYOUT_ONLY) if for_pods.gap.state.is_uncovered else for_pods

    async def _in_declared_outage(self, inputs: _Inputs, facts: Facts) -> Forecast:
        name = inputs.image.name
        catalog = replace(self._catalog, facts=facts, router=_NoPeers(), wall_clock=lambda: _MUCH_LATER)

        async def endpoints_of(_registry: str) -> Sequence[RegistryEndpoint]:
            return inputs.hosts

        access = Access(facts, endpoints_of, asks_peers=False)
        entitlements = Entitlements(access, Grants(facts, catalog.cluster_ms))
        predictor = Predictor(Chooser(catalog, access, self._config), entitlements)
        prediction = await predictor.predict(name, _in_outage)
        if (reason := prediction.decision.reason) is not None:
            gap = _GAPS.get(reason, CoverGap.UNOFFERED)
            if gap is CoverGap.PRIVATE and not await access.refused_at_ms(pinned(name, inputs.image.digest)):
                return Forecast(CoverGap.UNSURVEYED)
            return Forecast(gap)
        if any([await predictor.is_blocked(name, manifest) for manifest in inputs.image.manifests]):
            return Forecast(CoverGap.BLOCKED)
        keyless = KeylessAccess(self._upstreams, catalog, self._config, _lacks_key, access=access)
        return Forecast(
            CoverGap.KNOWN_LOGINS if prediction.needs_login else CoverGap.NO_GAP,
            needs_outage=prediction.decision.action is Action.SERVE_OUTAGE,
            needs_key=await keyless.keeps_from_runtime(name, inputs.image.digest),
        )


def _in_outage(situation: Situation) -> Situation:
    return replace(situation, is_declared_down=True, has_manifest=True, is_proved=True)


async def _lacks_key(_registry: str) -> bool:
    return True
