"""A table that cannot outgrow its limit: who puts one more entry in loses the oldest."""

from __future__ import annotations

from collections import OrderedDict
from typing import TypeVar

_Key = TypeVar("_Key")
_Value = TypeVar("_Value")


class BoundedTable(OrderedDict[_Key, _Value]):
    """A dictionary in order of age. Setting a key makes it the newest, also if it was there.

    Where reading shall keep an entry too, `move_to_end` says so.
    """

    def __init__(self, limit: int) -> None:
        """Begin empty; it never has more than `limit` entries."""
        super().__init__()
        self._limit = limit

    def __setitem__(self, key: _Key, value: _Value) -> None:
        """Set an entry, and forget the oldest if that is one too many."""
        super().__setitem__(key, value)
        self.move_to_end(key)
        if len(self) > self._limit:
            self.popitem(last=False)
