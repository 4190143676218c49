"""Reads settings from flags, environment variables and the TOML file, in that order of precedence.

The `config` package defines their names, defaults and parsers.
"""

import difflib
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

from spegel_gossip.cli.output import print_line
from spegel_gossip.config import SETTINGS, default_of
from spegel_gossip.config.setting import Setting
from spegel_gossip.config.values import named, unit_warning
from spegel_gossip.errors import ConfigError
from spegel_gossip.util.chart_values import CONFIG_ENVVAR
from spegel_gossip.util.textfiles import TextFileError, decode_text, parse_toml

MAX_CONFIG_BYTES = 1024 * 1024
"""Maximum size of a settings file. A larger file is probably the wrong one."""

_TRUE = frozenset({"true", "1", "yes", "on"})
_FALSE = frozenset({"false", "0", "no", "off"})
_TOML_TYPES: dict[type, str] = {bool: "a boolean", list: "an array", dict: "a table"}


type Raw = str | bool | Sequence[str]


@dataclass(frozen=True, slots=True)
class _RawValue:
    raw: Raw
    where: str
    """The setting's flag name and where the value was read from, for error messages."""


@dataclass(frozen=True, slots=True)
class SettingsFile:
    path: str | None
    table: Mapping[str, object]


def setting_options[Command: Callable[..., Any]](
    *names: str, in_help: Collection[str] = SETTINGS
) -> Callable[[Command], Command]:
    """Return a decorator that adds `--config` and the named settings' flags to a command.

    The command receives raw values by field name, to pass to `load_settings`. Settings that are not in
    `in_help` are hidden from its help.
    """

    def decorate(command: Command) -> Command:
        # click lists options in the reverse of the order in which their decorators are applied.
        for name in reversed(names):
            command = _option(name, SETTINGS[name], is_hidden=name not in in_help)(command)
        return click.option(
            "--config",
            metavar="FILE",
            help="TOML settings file. Its keys are the flags below without the leading dashes.  "
            f"[{CONFIG_ENVVAR}]",
        )(command)

    return decorate


def _option[Command: Callable[..., Any]](
    name: str, setting: Setting, *, is_hidden: bool
) -> Callable[[Command], Command]:
    default = setting.default_text or format_default(default_of(name))
    text = f"{setting.help}  [{setting.envvar}; default: {default}]".replace("`", "")
    if setting.is_switch:
        flags = f"--{setting.flag}/--no-{setting.flag}" if setting.has_negative else f"--{setting.flag}"
        return click.option(flags, name, is_flag=True, default=None, help=text, hidden=is_hidden)
    return click.option(
        f"--{setting.flag}",
        name,
        metavar=setting.metavar,
        multiple=setting.is_many,
        default=None,
        help=text,
        hidden=is_hidden,
    )


def format_default(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def read_settings_file(flags: Mapping[str, Any], environment: Mapping[str, str]) -> SettingsFile:
    """Read the file that `--config` names. It may be a pipe, so a command must read it only once."""
    path = flags.get("config") or environment.get(CONFIG_ENVVAR)
    return SettingsFile(path, _read_file(Path(path)) if path else {})


def _print_warning(text: str) -> None:
    print_line(f"warning: {text}", err=True)


def load_settings(
    flags: Mapping[str, Any],
    environment: Mapping[str, str] | None = None,
    *,
    file: SettingsFile | None = None,
    warn: Callable[[str], None] = _print_warning,
) -> dict[str, Any]:
    """Return the validated value of each setting that `flags` has a key for.

    `flags` holds click's values by field name, with None or () for flags that were not given. Such a setting
    falls back to the environment, then to the TOML file, and then to its default. Pass `file` if it has
    been read already. `warn` is told about each value that is valid but ambiguous.

    Raises:
        ConfigError: a value is invalid. The message names its flag and source.
    """
    if environment is None:
        environment = os.environ
    file = file or read_settings_file(flags, environment)
    values: dict[str, Any] = {}
    for name, setting in SETTINGS.items():
        # Check every key in the file, including those that this command does not use.
        in_file = _from_file(setting, file)
        if name not in flags:
            continue
        given = _from_flag(setting, flags[name]) or _from_environment(setting, environment) or in_file
        values[name] = default_of(name) if given is None else _parsed(setting, given, warn)
    return values


def _from_flag(setting: Setting, raw: Raw | None) -> _RawValue | None:
    return None if raw is None or raw == () else _RawValue(raw, f"--{setting.flag}")


def _from_environment(setting: Setting, environment: Mapping[str, str]) -> _RawValue | None:
    text = environment.get(setting.envvar, "")
    where = f"--{setting.flag} (from {setting.envvar})"
    if not text.strip():
        # Charts and unit files often set empty variables. Treat them as unset.
        return None
    if setting.is_switch:
        return _RawValue(_parse_bool(text, where), where)
    return _RawValue(split_list(text) if setting.is_many else text, where)


def _parse_bool(text: str, where: str) -> bool:
    word = text.strip().lower()
    if word not in _TRUE | _FALSE:
        raise ConfigError(f"{where}: {text[:80]!r} is neither true nor false")
    return word in _TRUE


def split_list(text: str) -> list[str]:
    """Split an environment variable's list at newlines if it has any, otherwise at commas.

    Newlines allow items that contain commas, such as regular expressions.
    """
    parts = text.split("\n") if "\n" in text else text.split(",")
    return [part.strip() for part in parts if part.strip()]


def _from_file(setting: Setting, file: SettingsFile) -> _RawValue | None:
    if setting.flag not in file.table:
        return None
    raw = file.table[setting.flag]
    where = f"--{setting.flag} (from {file.path})"
    if setting.is_switch:
        return _RawValue(raw if isinstance(raw, bool) else _parse_bool(_text(raw, where), where), where)
    if setting.is_many:
        items = raw if isinstance(raw, list) else [raw]
        return _RawValue([_text(item, where) for item in items], where) if items else None
    return _RawValue(_text(raw, where), where)


def _text(raw: object, where: str) -> str:
    """Convert a TOML string or number to a string, so that 128 and "128" are equivalent."""
    if isinstance(raw, (str, int, float)) and not isinstance(raw, bool):
        return str(raw)
    kind = _TOML_TYPES.get(type(raw), "a date or time")
    raise ConfigError(f"{where}: must be a string in quotes, not {kind}")


def _parsed(setting: Setting, given: _RawValue, warn: Callable[[str], None]) -> object:
    if setting.parse is None:
        return given.raw
    # Values that a shell or ConfigMap reads from a file end with a newline.
    raw = given.raw.strip() if isinstance(given.raw, str) else given.raw
    value = named(given.where, setting.parse, raw)
    for text in [raw] if isinstance(raw, (str, bool)) else raw:
        if warning := unit_warning(setting.metavar, str(text)):
            warn(f"{given.where}: {warning}")
    return value


def _read_file(path: Path) -> dict[str, object]:
    try:
        with path.open("rb") as file:
            raw = file.read(MAX_CONFIG_BYTES + 1)
    except OSError as exc:
        raise ConfigError(
            f"--config: cannot read {path} ({exc.strerror})", remedy="check the path and its permissions"
        ) from exc
    if len(raw) > MAX_CONFIG_BYTES:
        raise ConfigError(
            f"--config: {path} is larger than {MAX_CONFIG_BYTES} bytes",
            remedy="check that it is the settings file",
        )
    try:
        table = parse_toml(decode_text(raw, name=str(path)), name=str(path))
    except TextFileError as exc:
        raise ConfigError(f"--config: {exc.explanation.summary}", remedy=exc.explanation.remedy) from exc
    known = {setting.flag for setting in SETTINGS.values()}
    for key in table:
        if key not in known:
            raise ConfigError(
                f"--config: {path} has the unknown key {key[:80]!r}", remedy=_suggest_key(key, known)
            )
    return table


def _suggest_key(key: str, known: set[str]) -> str:
    folded = key[:80].replace("_", "-").lower()
    near = difflib.get_close_matches(folded, sorted(known), n=1)
    return (
        f"did you mean {near[0]!r}?"
        if near
        else "remove it; the valid keys are the flags of `spegel-gossip run` without the leading dashes"
    )
