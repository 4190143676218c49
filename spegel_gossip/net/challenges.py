"""Parses the authentication challenges in a registry's `WWW-Authenticate` headers."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

MAX_CHALLENGE_LENGTH = 8192
"""Maximum number of characters parsed from one WWW-Authenticate header."""

_WORD = r"[!#$%&'*+.^_`|~0-9A-Za-z-]+"
_SCHEME = re.compile(rf"[\s,]*({_WORD})(?=\s|,|$)(?!\s*=)")
_PARAMETER = re.compile(rf'[\s,]*({_WORD})\s*=\s*(?:"((?:[^"\\]|\\.)*)"|([^\s",]*))')
_ESCAPED = re.compile(r"\\(.)")


@dataclass(frozen=True, slots=True)
class Challenge:
    """An authentication scheme offered by a server."""

    scheme: str
    """The scheme name in lower case, such as `bearer` or `basic`."""

    parameters: Mapping[str, str]
    """The challenge's parameters, such as `realm`, with their names in lower case."""


def parse_challenges_untrusted(headers: Iterable[str]) -> tuple[Challenge, ...]:
    """Parse the challenges in a response's WWW-Authenticate headers, in order.

    A header may hold several challenges. A syntax error discards only the rest of that header.
    """
    challenges: list[Challenge] = []
    for header in headers:
        text, position = header[:MAX_CHALLENGE_LENGTH], 0
        parameters: dict[str, str] | None = None
        while position < len(text):
            if (match := _SCHEME.match(text, position)) is not None:
                parameters = {}
                challenges.append(Challenge(match[1].lower(), parameters))
            elif parameters is not None and (match := _PARAMETER.match(text, position)) is not None:
                value = match[3] if match[2] is None else _ESCAPED.sub(r"\1", match[2])
                # A repeated parameter must not override the first one.
                parameters.setdefault(match[1].lower(), value)
            else:
                break
            position = match.end()
    return tuple(challenges)
