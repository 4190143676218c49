"""Keeps libraries from importing modules that only cost memory."""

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


@contextmanager
def deferred_modules(*names: str) -> Iterator[None]:
    """Treat imports of these modules within the block as `lazy`, so that each loads at its first use.

    All other imports in the block are eager, even those that say `lazy`. So import only libraries there.
    """
    mode, earlier_filter = sys.get_lazy_imports(), sys.get_lazy_imports_filter()
    sys.set_lazy_imports_filter(
        lambda importer, name, _: name.startswith(names) and not (importer or "").startswith(names)
    )
    sys.set_lazy_imports("all")
    try:
        yield
    finally:
        sys.set_lazy_imports(mode)
        sys.set_lazy_imports_filter(earlier_filter)
