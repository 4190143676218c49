"""A dictionary with a size limit."""

from collections import OrderedDict


class BoundedTable[Key, Value](OrderedDict[Key, Value]):
    """A dictionary that evicts the least recently set key when it exceeds its size limit.

    Reading a key does not delay its eviction. Call `move_to_end` to mark a key as recently used.

    An eviction must never lead to a wrong image. Say what it does in the docstring of the limit's constant.
    """

    def __init__(self, limit: int) -> None:
        super().__init__()
        self._limit = limit

    def __setitem__(self, key: Key, value: Value) -> None:
        super().__setitem__(key, value)
        self.move_to_end(key)
        if len(self) > self._limit:
            self.popitem(last=False)
