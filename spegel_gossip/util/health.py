"""The node's readiness, as served by `/readyz` on the registry and status ports."""

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Health:
    """Whether the node is ready to serve containerd, and any problems."""

    is_ready: bool
    reasons: tuple[str, ...] = ()
    """Current problems and their remedies, most severe first. A node can be ready despite problems."""


type HealthCheck = Callable[[], Health]
