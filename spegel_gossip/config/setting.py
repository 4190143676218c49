"""Attaches a flag name, a parser and a help text to each field of the node's configuration."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

KEY: Final = "setting"
"""The key of the `Setting` in a dataclass field's metadata."""


_ENVIRONMENT_PREFIX: Final = "SPEGEL_GOSSIP_"


@dataclass(frozen=True, slots=True)
class Setting:
    """The flag, parser and help text of one `NodeConfig` field."""

    flag: str
    """The flag name without its leading dashes, which is also the setting's key in the TOML file."""

    parse: Callable[[Any], object] | None
    """The function that parses the setting's text, or None for a boolean flag.

    It receives a list of strings if `is_many` is set, and otherwise one string.
    """

    metavar: str
    help: str
    is_many: bool = False
    has_negative: bool = False
    """Whether a boolean flag also has a `--no-` form."""

    default_text: str = ""
    """Text that `--help` shows instead of the default value, such as "the host name"."""

    @property
    def is_switch(self) -> bool:
        return self.parse is None

    @property
    def envvar(self) -> str:
        return _ENVIRONMENT_PREFIX + self.flag.upper().replace("-", "_")


def define[Value](
    flag: str,
    parse: Callable[[Any], object],
    metavar: str,
    text: str,
    *,
    default: Value,
    is_many: bool = False,
    default_text: str = "",
) -> Value:
    """Return a dataclass field with a default and a `Setting` in its metadata."""
    if default in (None, "", ()):
        default_text = default_text or "none"
    metadata = Setting(flag, parse, metavar, text, is_many=is_many, default_text=default_text)
    return field(default=default, metadata={KEY: metadata})


def switch(flag: str, text: str, *, default: bool = False, has_negative: bool = False) -> bool:
    """Return the dataclass field of a boolean flag."""
    return field(default=default, metadata={KEY: Setting(flag, None, "", text, has_negative=has_negative)})
