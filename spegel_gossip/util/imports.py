"""Keeps libraries from importing optional dependencies that only cost memory."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import cast


@contextmanager
def hidden_modules(*names: str) -> Iterator[None]:
    """Make imports of these modules fail within the block, as if they were not installed.

    A module that is already imported stays visible.
    """
    hidden = [name for name in names if name not in sys.modules]
    sys.modules.update(dict.fromkeys(hidden, cast("ModuleType", None)))
    try:
        yield
    finally:
        for name in hidden:
            del sys.modules[name]
