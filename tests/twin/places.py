"""The names and addresses of a story's hosts. Each story has its own, so that stories share no evidence."""

from dataclasses import dataclass, replace

NETWORK, NETWORK_6 = "10.88.0.0/16", "fd00:88::/64"
"""Every node routes these to itself, and has servers of its own there. No packet leaves the node."""

PROXY_ADDRESS, PROXY_PORT = "10.89.0.1", 3128

NAMES = {
    "name": ("registry-{n}.lab", None),
    "name:port": ("registry-{n}.lab", 5000),
    "name:80": ("registry-{n}.lab", 80),
    "name:443": ("registry-{n}.lab", 443),
    "address:port": ("10.88.{n}.1", 5000),
    "IPv6 name": ("registry-{n}.lab", None),
    "[IPv6]:port": ("fd00:88::{n}:1", 5000),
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
    address = f"fd00:88::{number}:1" if "IPv6" in story.name else f"10.88.{number}.1"
    hosts = [
        Host(
            "registry",
            pattern.format(n=number),
            "127.0.0.1" if story.is_loopback else address,
            5000 + number if port == 0 else port,
        ),
        Host("token", f"token-{number}.lab", f"10.88.{number}.2"),
        Host("cdn", f"cdn-{number}.lab", f"10.88.{number}.3"),
        Host(
            "cache", "mirror.gcr.io" if story.is_cache_public else f"cache-{number}.lab", f"10.88.{number}.4"
        ),
    ]
    if story.second_cache != "none":
        hosts.append(Host("second cache", f"second-cache-{number}.lab", f"10.88.{number}.6"))
    if story.name == "Docker Hub":
        hosts.append(Host("web site", "docker.io", f"10.88.{number}.5"))
    return {host.role: host for host in hosts}


def registry_name(story, hosts):
    """Return the registry as an image's name spells it."""
    return "docker.io" if story.name == "Docker Hub" else hosts["registry"].authority
