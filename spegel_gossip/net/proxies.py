"""Selects the proxy for a URL from the environment variables.

All tools on a machine usually share one NO_PROXY list, so this module interprets it as Go and curl do. For
entries on which they differ, such as `.example.com`, it follows Go, like containerd, Docker and skopeo.
"""

import ipaddress
import re
from collections.abc import Mapping
from urllib.parse import urlsplit
from urllib.request import getproxies

type _Address = ipaddress.IPv4Address | ipaddress.IPv6Address
_SEPARATORS = re.compile(r"[\s,]+")


class Proxies:
    """The proxy configuration from HTTP_PROXY, HTTPS_PROXY, ALL_PROXY and NO_PROXY."""

    def __init__(self, named: Mapping[str, str] | None = None) -> None:
        """Load the proxy settings from `named`, or from the environment by default.

        `named` has the format that `urllib.request.getproxies` returns.
        """
        if named is None:
            named = getproxies()
        self._by_scheme = {
            scheme: proxy if "://" in proxy else f"http://{proxy}"
            for scheme in ("http", "https")
            if (proxy := named.get(scheme) or named.get("all") or "")
        }
        self._exceptions = [entry for entry in _SEPARATORS.split(named.get("no", "").lower()) if entry]

    @property
    def urls(self) -> frozenset[str]:
        """The URLs of all configured proxies."""
        return frozenset(self._by_scheme.values())

    def proxy_of(self, url: str) -> str | None:
        """Return the proxy for a URL, or None for a direct connection."""
        parts = urlsplit(url)
        proxy = self._by_scheme.get(parts.scheme)
        if proxy is None:
            return None
        port = parts.port or (443 if parts.scheme == "https" else 80)
        host = (parts.hostname or "").rstrip(".")
        return None if any(_matches_no_proxy(entry, host, port) for entry in self._exceptions) else proxy


def is_loopback(host: str) -> bool:
    """Return whether `host` is `localhost` or a loopback address. As in Go's net/http, these skip proxies."""
    address = _address(host)
    return host == "localhost" if address is None else address.is_loopback


def _matches_no_proxy(exception: str, host: str, port: int) -> bool:
    if exception == "*":
        return True
    exception = exception.rpartition("://")[2].rstrip("/")
    address = _address(host)
    if "/" in exception:
        return address is not None and _is_within(address, exception)
    name, wanted_port = _split_port(exception)
    if wanted_port not in {"", str(port)}:
        return False
    if address is not None:
        return _address(name) == address
    name = name.removeprefix("*").rstrip(".")
    if name.startswith("."):
        return host.endswith(name)
    return host == name or host.endswith(f".{name}")


def _split_port(text: str) -> tuple[str, str]:
    if text.startswith("["):
        name, _, rest = text[1:].partition("]")
        return name, rest.removeprefix(":")
    # An IPv6 address without brackets has no port.
    return (text, "") if text.count(":") > 1 else (text.partition(":")[0], text.partition(":")[2])


def _is_within(address: _Address, block: str) -> bool:
    try:
        return address in ipaddress.ip_network(block.replace("[", "").replace("]", ""), strict=False)
    except ValueError:
        return False


def _address(text: str) -> _Address | None:
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address
