"""Shares one object between equal strings, such as a digest that several tables hold."""

import sys
from collections.abc import Callable

shared: Callable[[str], str] = str if sys.version_info[:2] == (3, 12) else sys.intern
"""Python 3.12 never frees an interned string, so requests for ever new digests would fill the memory."""
