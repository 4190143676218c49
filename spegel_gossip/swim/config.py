"""Parameters of the membership protocol."""

from dataclasses import dataclass

from spegel_gossip.errors import ConfigError

MIN_DATAGRAM_BYTES = 256


@dataclass(frozen=True, slots=True, kw_only=True)
class SwimConfig:
    """SWIM and Lifeguard parameters. Unless noted, the defaults are memberlist's LAN defaults."""

    probe_interval: float = 1.0
    """Seconds between failure detection probes (SWIM's protocol period).

    An overloaded member waits longer.
    """

    probe_timeout: float = 0.5
    """Seconds to wait for the ack of a ping before asking other members to ping the target.

    Unlike `probe_interval`, this timeout does not grow when the local member is overloaded.
    """

    indirect_probes: int = 3
    """Number of members that are asked to ping a target that did not ack directly (SWIM's k)."""

    suspicion_alpha: float = 4.0
    """Scales the minimum time from suspecting a member to declaring it dead.

    That time is suspicion_alpha * max(1, log10(members)) * probe_interval.
    """

    suspicion_beta: float = 6.0
    """Ratio of the maximum suspicion timeout to the minimum. 1 gives a fixed timeout, as in plain SWIM."""

    confirmations_wanted: int = 3
    """Number of other members that must also suspect a member to reach the shortest timeout.

    Each confirmation shortens the wait before the suspect is declared dead. The Lifeguard paper calls this K.
    """

    max_local_health: int = 8
    """Maximum factor by which an overloaded member slows down its probes. 1 disables the slowdown."""

    has_buddy_system: bool = True
    """Whether to tell a member directly that it is considered suspect or dead (Lifeguard's buddy system)."""

    distrusts_late_wakes: bool = True
    """Whether to extend probe and suspicion timeouts after this process was paused.

    A paused process cannot read acks, so it would otherwise suspect healthy members when it resumes.
    """

    gossip_interval: float = 0.2
    """Seconds between gossip rounds while membership changes are waiting to be sent."""

    gossip_fanout: int = 3
    """Number of members contacted per gossip round."""

    gossip_to_the_dead_timeout: float = 30.0
    """Seconds for which a member that was declared dead still receives gossip.

    If the member is in fact alive, it then learns of the mistake and can correct it.
    """

    transmit_multiplier: int = 4
    """Each member gossips an update at most transmit_multiplier * ceil(log10(members + 1)) times."""

    push_pull_interval: float = 30.0
    """Seconds between membership table exchanges with a random peer. The interval grows above 32 members."""

    max_push_pulls: int = 4
    """Maximum number of concurrent outgoing membership table exchanges (push-pulls).

    At the limit, further ones wait.
    """

    ex_member_probe_interval: float = 30.0
    """Seconds between pings to members that were declared dead. These pings detect a healed partition."""

    tombstone_silent_age: float = 12 * 3600.0
    """Seconds for which the table entry of a dead or departed member is still shared with peers."""

    tombstone_drop_age: float = 24 * 3600.0
    """Seconds for which the table entry of a dead or departed member is kept."""

    max_datagram_bytes: int = 1090
    """Maximum datagram body size: 1,200 bytes minus the headers and the encryption overhead."""

    max_members: int = 16_384
    """Capacity of the membership table, including members that died or left."""

    max_seeds: int = 64
    """Maximum number of seed addresses kept from a call to `join`."""

    max_relays: int = 256
    """Maximum number of indirect probes that this member runs at once on behalf of other members.

    At the limit, the requester's other relays respond.
    """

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
                f"probe_timeout must be below probe_interval ({self.probe_interval}), got "
                f"{self.probe_timeout}"
            )
        if self.max_datagram_bytes < MIN_DATAGRAM_BYTES:
            raise ConfigError(
                f"max_datagram_bytes must be >= {MIN_DATAGRAM_BYTES}, got {self.max_datagram_bytes}"
            )
        if self.tombstone_drop_age < self.tombstone_silent_age:
            raise ConfigError("tombstone_drop_age must not be below tombstone_silent_age")
