"""An index from each key to a set of values, for tables in which most keys have only a few."""

from __future__ import annotations

from collections.abc import Collection, Hashable, KeysView
from typing import Final, Generic, TypeVar

_Key = TypeVar("_Key", bound=Hashable)
_Value = TypeVar("_Value", bound=Hashable)

MAX_TUPLE_LENGTH: Final = 16
"""A tuple takes a quarter of a small dictionary's memory, but it is copied for every change."""


class MultiMap(Generic[_Key, _Value]):
    """Maps keys to sets of values, both in insertion order. A key exists for as long as it has a value."""

    def __init__(self) -> None:
        self._values: dict[_Key, tuple[_Value, ...] | dict[_Value, None]] = {}

    def __contains__(self, key: _Key) -> bool:
        return key in self._values

    def keys(self) -> KeysView[_Key]:
        return self._values.keys()

    def get(self, key: _Key) -> Collection[_Value]:
        """Return a key's values. Copy them before changing the key during an iteration."""
        return self._values.get(key, ())

    def add(self, key: _Key, value: _Value) -> None:
        values = self._values.get(key, ())
        if isinstance(values, dict):
            values[value] = None
        elif value not in values:
            values = (*values, value)
            self._values[key] = values if len(values) <= MAX_TUPLE_LENGTH else dict.fromkeys(values)

    def discard(self, key: _Key, value: _Value) -> None:
        values = self._values.get(key, ())
        if isinstance(values, dict):
            values.pop(value, None)
        else:
            values = tuple(one for one in values if one != value)
        if values:
            self._values[key] = values
        else:
            self._values.pop(key, None)
