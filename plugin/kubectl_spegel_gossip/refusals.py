"""Reads a registry's refusal from containerd's error, without I/O.

The mirror's probes have no login, so for a private image only the pod's own error has the registry's reason.
`doctor IMAGE` applies the same patterns and remedies to its probe.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

MAX_REASON_LENGTH: Final = 300
"""Maximum number of characters quoted from a registry's message."""

POLICY_STATUSES: Final = frozenset({412, 451})
POLICY_WORDS: Final = re.compile(
    r"(?i)(?<!\S)(vulnerab\w+|unsigned|not signed|quarantined?|blocking policy|policy violation)(?![\w/-])"
)
POLICY_REMEDY: Final = (
    "check the image's vulnerability scan and signature in the registry, and use an image that its policy "
    "allows, or ask its administrator for an exemption"
)

BACKEND_WORDS: Final = re.compile(
    r"(?i)failed to connect|dial tcp|connection re(fused|set)|bad connection|i/o timeout|deadline exceeded"
    r"|unexpected EOF|SQLSTATE |database (system )?is "
)
BACKEND_REMEDY: Final = (
    "check the services behind the registry, such as its database or its upstream registry"
)

_RESPONSE: Final = re.compile(
    r"(?:^|: )(?P<status>4\d\d)(?P<phrase>[A-Za-z ]*?)(?:(?: - Server message: |\n)(?P<message>.*)|$)",
    re.DOTALL,
)
"""The message follows `Server message` in containerd 1.6, and a line break in 2.4. A `HEAD` has none."""


@dataclass(frozen=True)
class Refusal:
    status: int
    phrase: str
    message: str

    is_resolved: bool
    """Whether the registry had resolved the image's name, and so had accepted the pod's login."""

    @property
    def quoted(self) -> str:
        response = f"HTTP {self.status} {self.phrase}".rstrip()
        ellipsis = "..." if len(self.message) > MAX_REASON_LENGTH else ""
        return f'{response}: "{self.message[:MAX_REASON_LENGTH]}{ellipsis}"' if self.message else response

    @property
    def cause(self) -> tuple[str, str] | None:
        """The reason and the remedy, if neither the pod's login nor the image's name is at fault."""
        if BACKEND_WORDS.search(self.message):
            return f"the registry reports a failure of its own ({self.quoted})", BACKEND_REMEDY
        concerns_image = self.message and (self.is_resolved or POLICY_WORDS.search(self.message))
        if self.status in POLICY_STATUSES or (self.status == 403 and concerns_image):
            return f"the registry blocks the image ({self.quoted})", POLICY_REMEDY
        return None


def refusal_in(error: str) -> Refusal | None:
    if (found := _RESPONSE.search(error)) is None:
        return None
    # containerd calls an error code that it does not know `unknown`.
    message = " ".join((found["message"] or "").split()).removeprefix("unknown: ")
    return Refusal(int(found["status"]), found["phrase"].strip(), message, "failed to copy: " in error)
