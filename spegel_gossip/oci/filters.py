"""Selects the images that the mirror serves and advertises.

The operator configures the mirrored registries, and regular expressions that exclude images.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Self

from spegel_gossip.errors import ConfigError
from spegel_gossip.oci.reference import Reference, TagName


@dataclass(frozen=True, slots=True)
class ContentFilter:
    """Decides by image name whether the mirror serves an image and advertises it to peers.

    A pattern may match any part of the name. The name is `registry/repository:tag` for a request by tag, and
    `registry/repository` for a request by digest.
    """

    patterns: tuple[re.Pattern[str], ...] = ()
    """Regular expressions that exclude an image from the mirror if any of them matches its name."""

    registries: frozenset[str] = frozenset()
    """Normalised names of the mirrored registries. Empty means all."""

    @classmethod
    def make(cls, patterns: Iterable[str] = (), *, registries: Iterable[str] = ()) -> Self:
        """Build a filter from exclusion patterns and the normalised names of the registries to mirror.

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
        """Return a message that says which setting excludes an image, or None if the image is allowed."""
        if self.registries and registry not in self.registries:
            return f"--mirror-registry does not include {registry}"
        name = f"{registry}/{repository}" if tag is None else f"{registry}/{repository}:{tag}"
        found = next((pattern.pattern for pattern in self.patterns if pattern.search(name)), None)
        return None if found is None else f"--registry-filter {found} excludes this image"

    def allows_image(self, name: Reference | TagName) -> bool:
        return self.allows(name.registry, name.repository, name.tag)

    allows_tag = allows_image


def _compile(pattern: str) -> re.Pattern[str]:
    if not pattern:
        raise ConfigError(
            "an empty filter expression would exclude every image: remove it, or use one such as "
            "'^docker\\.io/private/'"
        )
    return compile_pattern(pattern)


def compile_pattern(
    expression: str, *, remedy: str = "give a pattern to match against 'registry/repository:tag'"
) -> re.Pattern[str]:
    """Compile an operator's regular expression, or raise `ConfigError` with `remedy`."""
    try:
        return re.compile(expression)
    except (re.error, OverflowError, RecursionError, ValueError) as exc:
        raise ConfigError(f"{expression!r} is not a regular expression ({exc}): {remedy}") from exc
