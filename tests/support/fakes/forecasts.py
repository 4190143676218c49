"""Asks for the outage cover of one image."""

from spegel_gossip.diagnostics.cover import HeldImage
from spegel_gossip.diagnostics.forecast import CoverForecaster


def make_forecaster(parts, **options):
    return CoverForecaster(
        parts.resolver,
        parts.catalog,
        parts.upstreams,
        parts.config,
        is_paused=parts.upstreams.is_paused,
        **options,
    )


async def cover_gap(parts, name, digest, **options):
    """Return the code of the gap that a node predicts for its image."""
    (forecast,) = await make_forecaster(parts, **options).forecast([HeldImage(name, digest, (digest,))])
    return forecast.gap.value
