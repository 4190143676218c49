"""Selects the images that the mirror serves and advertises.

The operator configures the mirrored registries, and regular expressions that exclude images.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Self

from spegel_gossip.errors import ConfigError
from spegel_gossip.oci.reference import TagName


@dataclass(frozen=True, slots=True)
class ContentFilter:
    """Decides by name whether an image is served and advertised.

    Regular expressions are searched for, not matched from the start, in
    `registry/repository` for a request by digest and in
    `registry/repository:tag` for one by tag.
    """

    patterns: tuple[re.Pattern[str], ...] = ()
    """An image whose name matches any of these is excluded."""

    registries: frozenset[str] = frozenset()
    """Normalised names of the mirrored registries. Empty means all."""

    @classmethod
    def make(cls, patterns: Iterable[str] = (), *, registries: Iterable[str] = ()) -> Self:
        """Compile a filter. `registries` must be normalised names.

        Raises:
            ConfigError: if an expression does not compile.
        """
        return cls(tuple(_compile(pattern) for pattern in patterns), frozenset(registries))

    @property
    def is_set(self) -> bool:
        """Whether any exclusion pattern or registry list is configured."""
        return bool(self.patterns or self.registries)

    def allows(self, registry: str, repository: str, tag: str | None = None) -> bool:
        """Return whether an image may be served and advertised. `registry` must be normalised."""
        return self.obstacle(registry, repository, tag) is None

    def obstacle(self, registry: str, repository: str, tag: str | None = None) -> str | None:
        """Describe the setting that excludes an image, or return None if the image is allowed."""
        if self.registries and registry not in self.registries:
            return f"--mirror-registry does not include {registry}"
        name = f"{registry}/{repository}" if tag is None else f"{registry}/{repository}:{tag}"
        found = next((pattern.pattern for pattern in self.patterns if pattern.search(name)), None)
        return None if found is None else f"--registry-filter {found} excludes this image"

    def allows_tag(self, name: TagName) -> bool:
        """Return whether a tag may be served and advertised."""
        return self.allows(name.registry, name.repository, name.tag)


def _compile(pattern: str) -> re.Pattern[str]:
    if not pattern:
        raise ConfigError(
            "an empty expression would exclude every image: remove it, or use one such as "
            "'^docker\\.io/private/'"
        )
    try:
        return re.compile(pattern)
    except (re.error, OverflowError, RecursionError) as exc:
        raise ConfigError(
            f"{pattern!r} is not a regular expression ({exc}): give a pattern to match against "
            "'registry/repository:tag'"
        ) from exc
