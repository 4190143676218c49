"""Parameters of the membership protocol."""

from __future__ import annotations

from dataclasses import dataclass

from spegel_gossip.errors import ConfigError

MIN_DATAGRAM_BYTES = 256


@dataclass(frozen=True, slots=True, kw_only=True)
class SwimConfig:
    """SWIM and Lifeguard parameters. Unless noted, the defaults are memberlist's LAN defaults."""

    probe_interval: float = 1.0
    """Seconds between probe rounds (SWIM's protocol period), before the local health multiplier."""

    probe_timeout: float = 0.5
    """Seconds to wait for a direct ack before probing indirectly. Not scaled by local health."""

    indirect_probes: int = 3
    """Number of relays per indirect probe (SWIM's k)."""

    suspicion_alpha: float = 4.0
    """Shortest suspicion in units of log10(n) probe intervals."""

    suspicion_beta: float = 6.0
    """Longest suspicion in units of the shortest; 1 makes its length fixed, as in plain SWIM."""

    confirmations_wanted: int = 3
    """Confirmations that reduce a suspicion to its minimum length (Lifeguard's K, departure 7)."""

    max_local_health: int = 8
    """Maximum local health multiplier. 1 disables it."""

    has_buddy_system: bool = True
    """Whether datagrams to a suspect or dead member carry the claim against it (Lifeguard's buddy system)."""

    distrusts_late_wakes: bool = True
    """Whether to discount timeouts that expired while this process was paused (departure 6)."""

    gossip_interval: float = 0.2
    """Seconds between gossip rounds while there is something to disseminate."""

    gossip_fanout: int = 3
    """Number of members contacted per gossip round."""

    gossip_to_the_dead_timeout: float = 30.0
    """Seconds for which a member that died still gets gossip, so that it can refute."""

    transmit_multiplier: int = 4
    """Each member sends a claim at most transmit_multiplier * ceil(log10(n + 1)) times."""

    push_pull_interval: float = 30.0
    """Seconds between full exchanges with a random member; scaled above 32 members."""

    max_push_pulls: int = 4
    """Maximum number of concurrent outgoing push-pulls."""

    ex_member_probe_interval: float = 30.0
    """Seconds between pings to a dead member (departure 4)."""

    tombstone_silent_age: float = 12 * 3600.0
    """Age in seconds at which a tombstone is no longer sent to peers (departure 4)."""

    tombstone_drop_age: float = 24 * 3600.0
    """Age in seconds at which a tombstone is deleted (departure 4)."""

    max_datagram_bytes: int = 1090
    """Maximum datagram body size: 1,200 bytes minus the envelope."""

    max_members: int = 16_384
    """Capacity of the membership table, including ex-members."""

    max_seeds: int = 64
    """Maximum number of seed addresses kept from a call to `join`."""

    max_relays: int = 256
    """Maximum number of ping-reqs relayed concurrently."""

    def __post_init__(self) -> None:
        for name in (
            "probe_interval", "probe_timeout", "gossip_interval", "push_pull_interval",
            "ex_member_probe_interval", "suspicion_alpha",
        ):  # fmt: skip
            if not getattr(self, name) > 0:
                raise ConfigError(f"{name} must be > 0, got {getattr(self, name)}")
        for name in (
            "gossip_fanout", "transmit_multiplier", "max_push_pulls", "max_local_health",
            "suspicion_beta", "max_members", "max_seeds", "max_relays",
        ):  # fmt: skip
            if getattr(self, name) < 1:
                raise ConfigError(f"{name} must be >= 1, got {getattr(self, name)}")
        if self.probe_timeout >= self.probe_interval:
            raise ConfigError(
                f"probe_timeout must be below probe_interval, {self.probe_interval}; got {self.probe_timeout}"
            )
        if self.max_datagram_bytes < MIN_DATAGRAM_BYTES:
            raise ConfigError(
                f"max_datagram_bytes must be >= {MIN_DATAGRAM_BYTES}, got {self.max_datagram_bytes}"
            )
        if self.tombstone_drop_age < self.tombstone_silent_age:
            raise ConfigError("tombstone_drop_age must not be below tombstone_silent_age")
