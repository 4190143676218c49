"""Base exception classes, and helpers for error messages and exception groups.

Errors have separate classes only if callers handle them differently. An uncaught exception that is not a
`SpegelGossipError` is a bug.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

_CREDENTIALS = re.compile(r"\A(\w+://)?.*@(?!sha\d+:)", re.DOTALL)


@dataclass(frozen=True, slots=True)
class Explanation:
    """What is wrong, and what to do about it. `doctor` prints the two apart, and everything else together."""

    summary: str
    remedy: str = ""

    def __str__(self) -> str:
        return f"{self.summary}: {self.remedy}" if self.remedy else self.summary


class SpegelGossipError(Exception):
    """Base class of all expected errors. One that `doctor` can report gives its `remedy` separately."""

    def __init__(self, *args: object, remedy: str = "") -> None:
        super().__init__(*args)
        self.explanation = Explanation(super().__str__(), remedy)
        if remedy:
            self.args = (str(self.explanation),)


class ConfigError(SpegelGossipError):
    """A flag, configuration file or environment variable is invalid.

    The message is one sentence that names the setting and the remedy. The
    program exits with 2 before it starts anything.
    """


class DecodeError(SpegelGossipError):
    """A network message is malformed. The receiver drops the message and increments an error counter."""


def redact_url(url: str) -> str:
    """Replace a URL's user name and password with `***`, for use in a message.

    The URL may be malformed, and a password may contain any character. Everything between the scheme and the
    last `@` is therefore replaced. The `@` before an image digest does not count.
    """
    return _CREDENTIALS.sub(r"\1***@", url)


def first_of(group: BaseExceptionGroup) -> BaseException:
    """Return the first leaf exception of a possibly nested group."""
    first: BaseException = group
    while isinstance(first, BaseExceptionGroup):
        first = first.exceptions[0]
    return first


@contextmanager
def one_failure() -> Iterator[None]:
    """Re-raise an exception group as its first error, if it contains only `SpegelGossipError`s.

    Several tasks often fail for the same reason, and the user needs only one message. A group that contains
    any other exception indicates a bug, and is re-raised unchanged.
    """
    try:
        yield
    except BaseExceptionGroup as group:
        expected, unexpected = group.split(SpegelGossipError)
        if expected is None or unexpected is not None:
            raise
        raise first_of(expected) from group
