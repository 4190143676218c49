"""Prepares strings for tables and for messages."""

import sys
from collections.abc import Callable

shared: Callable[[str], str] = str if sys.version_info[:2] == (3, 12) else sys.intern
"""Returns one object for equal strings, such as a digest that several tables hold.

Python 3.12 never frees an interned string, so requests for ever new digests would fill the memory.
"""


def without_surrogates(text: str) -> str:
    """Put `?` in place of what UTF-8 cannot encode. File names and JSON strings can have such characters."""
    return text.encode(errors="replace").decode()
