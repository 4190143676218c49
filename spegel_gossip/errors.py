"""Base exception classes, and helpers for exception groups.

There is one class for each way that a caller reacts. Any escaping exception that is not a `SpegelGossipError`
is a bug.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


class SpegelGossipError(Exception):
    """Base class of all expected errors."""


class ConfigError(SpegelGossipError):
    """A flag, configuration file or environment variable is invalid.

    The message is one sentence that names the setting and the remedy. The
    program exits with 2 before it starts anything.
    """


class DecodeError(SpegelGossipError):
    """A network message is malformed. The receiver counts it and drops it."""


def first_of(group: BaseExceptionGroup) -> BaseException:
    """Return the first leaf exception of a possibly nested group."""
    first: BaseException = group
    while isinstance(first, BaseExceptionGroup):
        first = first.exceptions[0]
    return first


@contextmanager
def one_failure() -> Iterator[None]:
    """Unwrap an exception group to its first error, if all its errors are expected ones.

    Several tasks often fail for one cause, and the user needs one message. A bug keeps its full traceback.
    """
    try:
        yield
    except BaseExceptionGroup as group:
        foreseen, others = group.split(SpegelGossipError)
        if foreseen is None or others is not None:
            raise
        raise first_of(foreseen) from group
