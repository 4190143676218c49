"""Defines `RegistryEndpoint`, a server from which a container runtime pulls a registry's images."""

import re
from dataclasses import dataclass, field, replace
from typing import Final
from urllib.parse import urlsplit

_GO_VARIABLE: Final = re.compile(r"\$(?:(\w+)|\{(\w+)\})")


@dataclass(frozen=True, slots=True)
class RegistryEndpoint:
    """A server that serves a registry's images: the registry itself, a mirror or a pull-through cache."""

    url: str
    """Root of the distribution API, without a trailing slash: `https://registry.example/v2`."""

    ca_files: tuple[str, ...] = ()
    skip_verify: bool = False

    can_resolve_tags: bool = True
    """Whether this server may be asked to resolve tags (the `resolve` capability in hosts.toml).

    If not, the server receives only requests by digest.
    """

    client_files: tuple[tuple[str, str], ...] = ()
    """Client certificates, each with its key file, or with "" if the certificate's file has the key."""

    is_cache: bool = False
    """Whether this is a cache or another mirror, rather than the registry itself."""

    headers: tuple[tuple[str, str], ...] = field(default=(), repr=False)
    """The headers that hosts.toml adds to each request. Any of them may be a credential."""

    rewrites: tuple[tuple[str, str], ...] = ()
    """k3s's rules for renaming repositories, each a Go regular expression and its replacement."""

    has_empty_tls_setting: bool = False
    """Whether hosts.toml has `skip_verify = false` or `ca = []`. containerd counts both as TLS settings."""

    @property
    def has_settings(self) -> bool:
        """Whether a client needs more than the URL."""
        return any((self.ca_files, self.skip_verify, self.client_files, self.headers, self.rewrites))

    @property
    def tries_tls_first(self) -> bool:
        """Whether containerd uses HTTPS despite an `http` URL, unless the server responds in HTTP."""
        url = urlsplit(self.url)
        has_tls_settings = any(
            (self.ca_files, self.skip_verify, self.client_files, self.has_empty_tls_setting)
        )
        return url.scheme == "http" and has_tls_settings and not url.netloc.endswith(":80")

    def with_tls(self) -> RegistryEndpoint:
        return replace(self, url=urlsplit(self.url)._replace(scheme="https").geturl())

    def repository_for(self, repository: str) -> str | None:
        """Return the name under which containerd requests a repository here, or None if that is uncertain.

        containerd applies one of the matching rules at random.
        """
        try:
            names = {_rewrite(repository, *rule) for rule in self.rewrites} - {repository}
        except re.error, OverflowError, RecursionError, ValueError:
            return None
        return None if len(names) > 1 else next(iter(names), repository)


def _rewrite(text: str, pattern: str, template: str) -> str:
    """Replace all matches as Go's `Regexp.ReplaceAllString` does."""
    if "[:" in pattern:
        raise re.error("Python has no POSIX character classes")
    previous_end = -1

    def expand(match: re.Match[str]) -> str:
        nonlocal previous_end
        if match.end() == previous_end:
            return ""  # Go skips an empty match that directly follows another match.
        previous_end = match.end()
        groups = {str(number): match[number] for number in range(match.re.groups + 1)} | match.groupdict()
        return _GO_VARIABLE.sub(lambda variable: groups.get(variable[1] or variable[2]) or "", template)

    return re.sub(pattern, expand, text)
