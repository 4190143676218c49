"""An index from each key to a set of values, for tables in which most keys have only a few."""

from collections.abc import Collection, Hashable, KeysView
from typing import Final

MAX_TUPLE_LENGTH: Final = 16
"""A tuple takes a quarter of a small dictionary's memory, but it is copied for every change."""


class MultiMap[Key: Hashable, Value: Hashable]:
    """Maps keys to sets of values, both in insertion order. A key exists for as long as it has a value."""

    def __init__(self) -> None:
        self._values: dict[Key, tuple[Value, ...] | dict[Value, None]] = {}

    def __contains__(self, key: Key) -> bool:
        return key in self._values

    def keys(self) -> KeysView[Key]:
        return self._values.keys()

    def get(self, key: Key) -> Collection[Value]:
        """Return a key's values. Copy them before changing the key during an iteration."""
        return self._values.get(key, ())

    def add(self, key: Key, value: Value) -> None:
        values = self._values.get(key, ())
        if isinstance(values, dict):
            values[value] = None
        elif value not in values:
            values = (*values, value)
            self._values[key] = values if len(values) <= MAX_TUPLE_LENGTH else dict.fromkeys(values)

    def discard(self, key: Key, value: Value) -> None:
        values = self._values.get(key, ())
        if isinstance(values, dict):
            values.pop(value, None)
        else:
            values = tuple(one for one in values if one != value)
        if values:
            self._values[key] = values
        else:
            self._values.pop(key, None)
