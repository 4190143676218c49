"""Types of the `hosts.toml` settings: containerd's `config_path`, and registry URLs."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Self
from urllib.parse import urlsplit

from spegel_gossip.errors import ConfigError
from spegel_gossip.oci.errors import InvalidReferenceError
from spegel_gossip.oci.reference import DOCKER_HUB, normalize_registry

_DOCKER_HUB_SERVER = "registry-1.docker.io"


@dataclass(frozen=True, slots=True)
class ConfigPath:
    """A list of directories. containerd uses the first with a folder for the registry or a `_default`."""

    directories: tuple[Path, ...]

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `A` or `A:B`; the result is absolute, so that no later step depends on the working directory.

        Raises:
            ConfigError: it names no directory.
        """
        found = dict.fromkeys(Path(part).absolute() for part in text.split(":") if part)
        if not found or "\0" in text:
            raise ConfigError("the path is empty: give containerd's config_path, or leave the setting out")
        return cls(tuple(found))

    @property
    def first(self) -> Path:
        return self.directories[0]

    def __str__(self) -> str:
        return ":".join(map(str, self.directories))


@dataclass(frozen=True, slots=True, order=True)
class RegistryUrl:
    """The scheme and the host, with its port if it has one, of an upstream registry."""

    scheme: str
    host: str

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `https://ghcr.io`, `http://registry.lan:5000`, or a plain host, which means https.

        Raises:
            ConfigError: the URL is invalid, or has a path, a query or credentials.
        """
        try:
            parts = urlsplit(text if "://" in text else f"https://{text}")
            if parts.scheme not in {"http", "https"}:
                raise ConfigError(f"{text!r} is neither http nor https: write for example https://ghcr.io")
            if parts.path not in {"", "/"} or parts.query or parts.fragment or "@" in parts.netloc:
                raise ConfigError(
                    f"{text!r} has more than a host and a port: write for example https://ghcr.io"
                )
            return cls(parts.scheme, normalize_registry(parts.netloc))
        except (ValueError, InvalidReferenceError) as exc:
            raise ConfigError(
                f"{text!r} is not the URL of a registry: write for example https://ghcr.io"
            ) from exc

    @property
    def server(self) -> str:
        """The `server` value for `hosts.toml`: containerd's fallback when the mirror returns 404.

        Images are named `docker.io/...`, but Docker Hub's API has another host name.
        """
        return f"{self.scheme}://{_DOCKER_HUB_SERVER if self.host == DOCKER_HUB else self.host}"

    def __str__(self) -> str:
        return f"{self.scheme}://{self.host}"
