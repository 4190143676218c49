"""Splits the kubelet's error into containerd's own words and those that a server has chosen, without I/O."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

MAX_QUOTE_LENGTH: Final = 300
"""Maximum number of characters quoted from a server's message."""

_RESPONSE: Final = re.compile(
    r"(?:unexpected status|status code)\b.*?: (?P<status>[45]\d\d)\b"
    r"(?P<phrase>.*?)(?:(?: - Server message: |\n)(?P<message>.*)|$)",
    re.DOTALL,
)
"""The message follows `Server message` in containerd 1.6, and a line break in 2.4. A `HEAD` has none."""

_FAILED_REQUEST: Final = re.compile(r'\b(?:Head|Get|Post) "https?://(?:[^/\s"]*@)?(?P<host>[^/\s"]+)[^\s"]*')
"""Only this error names the host reliably. The others can have the mirror's URL after a redirect."""


@dataclass(frozen=True)
class PullError:
    own_words: str
    """The error up to its HTTP status, if it has one. What follows may quote any other error."""

    status: int = 0
    phrase: str = ""
    message: str = ""
    host: str = ""
    """The host of the request that failed, if the error names it."""

    is_from_listed_host: bool = False
    """Whether that host is a mirror or a cache from hosts.toml. containerd adds `ns` to their URLs."""

    @classmethod
    def parse(cls, text: str) -> PullError:
        response = _RESPONSE.search(text)
        own_words = text[: response.end("status")] if response else text
        if response is None:
            url = _FAILED_REQUEST.search(text)
            return cls(
                own_words,
                host=url["host"] if url else "",
                is_from_listed_host=bool(url and re.search(r"[?&]ns=", url[0])),
            )
        # containerd calls an error code that it does not know `unknown`.
        message = " ".join((response["message"] or "").split()).removeprefix("unknown: ")
        return cls(own_words, int(response["status"]), response["phrase"].strip(), message)

    @property
    def is_download(self) -> bool:
        """Whether the image's name had been resolved."""
        return "failed to copy: " in self.own_words

    @property
    def response(self) -> str:
        """The status and the server's message, or "" if there was no response."""
        if not self.status:
            return ""
        status = f"HTTP {self.status} {shortened(self.phrase)}".rstrip()
        return f'{status}: "{shortened(self.message)}"' if self.message else status


def shortened(text: str) -> str:
    return text if len(text) <= MAX_QUOTE_LENGTH else f"{text[:MAX_QUOTE_LENGTH]}..."
