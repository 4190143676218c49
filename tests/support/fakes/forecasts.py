"""Asks for the outage cover of one image."""

from spegel_gossip.diagnostics.cover import HeldImage
from spegel_gossip.diagnostics.forecast import CoverForecaster


async def cover_gap(resolver, name, digest, **options):
    """Return the code of the gap that a node predicts for its image."""
    forecaster = CoverForecaster(resolver, is_paused=resolver.upstreams.is_paused, **options)
    (forecast,) = await forecaster.forecast([HeldImage(name, digest, (digest,))])
    return forecast.gap.value
