"""The names and addresses of a story's hosts. Each story has its own, so that stories share no evidence."""

from dataclasses import dataclass, replace

PREFIXES = {"public": ("11.88.", "2a88:88::"), "private": ("10.88.", "fd00:88::")}

NETWORKS = [network for v4, v6 in PREFIXES.values() for network in (f"{v4}0.0/16", f"{v6}/64")]
"""Every node routes these to itself, and has servers of its own there. No packet leaves the node."""

PROXY_ADDRESS, PROXY_PORT = "10.89.0.1", 3128

NAMES = {
    "name": ("registry-{n}.lab", None),
    "name:port": ("registry-{n}.lab", 5000),
    "name:80": ("registry-{n}.lab", 80),
    "name:443": ("registry-{n}.lab", 443),
    "address:port": ("{address}", 5000),
    "IPv6 name": ("registry-{n}.lab", None),
    "[IPv6]:port": ("{address}", 5000),
    "localhost": ("localhost", None),
    "localhost:80": ("localhost", 80),
    "localhost:port": ("localhost", 0),
    "127.0.0.1:port": ("127.0.0.1", 0),
    "Docker Hub": ("registry-1.docker.io", None),
}
"""Each kind of name, with its host and its port. Port 0 stands for one that depends on the story."""

SINGLE_NAMES = {"localhost", "localhost:80", "Docker Hub"}


@dataclass(frozen=True)
class Host:
    role: str
    """"registry", "token", "cdn", "cache", "second cache" or "web site"."""

    name: str
    address: str
    port: int | None = None
    has_moved: bool = False

    @property
    def authority(self):
        name = f"[{self.name}]" if ":" in self.name else self.name
        return name if self.port is None else f"{name}:{self.port}"

    @property
    def ports(self):
        return (443, 80) if self.port is None else (self.port,)

    @property
    def has_name(self):
        return self.name not in {self.address, "localhost"}

    def moved(self):
        return replace(self, address=self.address + "1", has_moved=True)


def hosts_of(story, number):
    """Return the hosts of the story with this number, which counts from 1, by role."""
    pattern, port = NAMES[story.name]
    v4, v6 = PREFIXES[story.network]
    address = f"{v6}{number}:1" if "IPv6" in story.name else f"{v4}{number}.1"
    if story.has_local_token_service:
        token = Host("token", "127.0.0.1", "127.0.0.1", 8000 + number)
    else:
        prefix, _ = PREFIXES.get(story.token_network, (v4, v6))
        token = Host("token", f"token-{number}.lab", f"{prefix}{number}.2")
    hosts = [
        Host(
            "registry",
            pattern.format(n=number, address=address),
            "127.0.0.1" if story.is_loopback else address,
            5000 + number if port == 0 else port,
        ),
        token,
        Host("cdn", f"cdn-{number}.lab", f"{v4}{number}.3"),
        Host("cache", "mirror.gcr.io" if story.is_cache_public else f"cache-{number}.lab", f"{v4}{number}.4"),
    ]
    if story.second_cache != "none":
        hosts.append(Host("second cache", f"second-cache-{number}.lab", f"{v4}{number}.6"))
    if story.name == "Docker Hub":
        hosts.append(Host("web site", "docker.io", f"{v4}{number}.5"))
    return {host.role: host for host in hosts}


def registry_name(story, hosts):
    """Return the registry as an image's name spells it."""
    return "docker.io" if story.name == "Docker Hub" else hosts["registry"].authority
