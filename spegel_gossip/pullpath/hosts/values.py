"""Types of the `hosts.toml` settings: containerd's `config_path`, and registry URLs."""

from dataclasses import dataclass
from pathlib import Path
from typing import Self
from urllib.parse import urlsplit

from spegel_gossip.errors import ConfigError, redact_url
from spegel_gossip.oci.errors import InvalidReferenceError
from spegel_gossip.oci.reference import DOCKER_HUB, normalize_registry

_DOCKER_HUB_SERVER = "registry-1.docker.io"


@dataclass(frozen=True, slots=True)
class ConfigPath:
    """containerd's `config_path` setting: the directories that it searches for hosts.toml.

    containerd uses the first directory that has a folder for the registry or a `_default` folder.
    """

    directories: tuple[Path, ...]

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a colon-separated list of directories, and make each path absolute.

        Raises:
            ConfigError: the text contains no directory.
        """
        found = dict.fromkeys(Path(part).absolute() for part in text.split(":") if part)
        if not found or "\0" in text:
            raise ConfigError(
                "the path is empty", remedy="give containerd's config_path, or leave the setting out"
            )
        return cls(tuple(found))

    @property
    def first(self) -> Path:
        return self.directories[0]

    def __str__(self) -> str:
        return ":".join(map(str, self.directories))


@dataclass(frozen=True, slots=True)
class RegistryUrl:
    """The URL of an upstream registry: a scheme and a host, with an optional port."""

    scheme: str
    host: str

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `https://ghcr.io`, `http://registry.lan:5000`, or a plain host, which means https.

        Raises:
            ConfigError: the URL is invalid, or has a path, a query or credentials.
        """
        shown = redact_url(text)
        try:
            parts = urlsplit(text if "://" in text else f"https://{text}")
            if parts.scheme not in {"http", "https"}:
                raise ConfigError(
                    f"the registry URL {shown!r} is neither http nor https",
                    remedy="use a URL such as https://ghcr.io",
                )
            if parts.path not in {"", "/"} or parts.query or parts.fragment or "@" in parts.netloc:
                raise ConfigError(
                    f"the registry URL {shown!r} must not have a path, query or credentials",
                    remedy="use a URL such as https://ghcr.io",
                )
            return cls(parts.scheme, normalize_registry(parts.netloc))
        except (ValueError, InvalidReferenceError) as exc:
            raise ConfigError(
                f"{shown!r} is not the URL of a registry", remedy="use a URL such as https://ghcr.io"
            ) from exc

    @property
    def server(self) -> str:
        """The `server` value for `hosts.toml`: containerd's fallback when the mirror returns 404.

        This is the registry's URL, except for `docker.io`, whose API is at `registry-1.docker.io`.
        """
        return f"{self.scheme}://{_DOCKER_HUB_SERVER if self.host == DOCKER_HUB else self.host}"

    def __str__(self) -> str:
        return f"{self.scheme}://{self.host}"
