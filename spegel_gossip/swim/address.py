"""A member's socket address."""

import ipaddress
from dataclasses import dataclass
from typing import Self

from spegel_gossip.errors import ConfigError

MAX_PORT = 65535


@dataclass(frozen=True, slots=True, order=True)
class Address:
    """An IPv4 or IPv6 address and a port. Host names are not allowed."""

    host: str
    port: int

    @classmethod
    def make(cls, host: str, port: int) -> Self:
        """Validate and normalise an address. IPv4-mapped IPv6 addresses become IPv4.

        Raises:
            ConfigError: if `host` is not an IP address or `port` not a port.
        """
        try:
            ip = ipaddress.ip_address(host.partition("%")[0])
        except ValueError as exc:
            raise ConfigError(f"{host!r} is not an IP address") from exc
        if isinstance(ip, ipaddress.IPv6Address) and ip.ipv4_mapped is not None:
            ip = ip.ipv4_mapped
        if not 0 < port <= MAX_PORT:
            raise ConfigError(f"the port must be between 1 and {MAX_PORT}, got {port}")
        return cls(str(ip), port)

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"
