"""Recognises the refusals that neither a pull secret nor another image name would avoid.

A status can mislead: without its database, Harbor responds with 401 to everyone. So these rules also read the
registry's message. They only choose advice, and never decide a pull. A message often has the repository's
name, so the patterns avoid matching a part of a name, as in `team/database`.
"""

from __future__ import annotations

import re
from typing import Final

from spegel_gossip.net.error_bodies import MAX_REASON_LENGTH
from spegel_gossip.probes.results import ProbeResult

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


def quoted(result: ProbeResult) -> str:
    """Return the host and its response, with the registry's own message if there is one."""
    ellipsis = "..." if len(result.message) >= MAX_REASON_LENGTH else ""
    return f'{result.detail}: "{result.message}{ellipsis}"' if result.message else result.detail


def is_backend_failure(result: ProbeResult) -> bool:
    return BACKEND_WORDS.search(result.message) is not None


def is_policy_block(result: ProbeResult) -> bool:
    """Many registries respond with 403 to a missing login too, but not after they have resolved the name."""
    if result.status == 403 and result.message:
        return result.digest is not None or POLICY_WORDS.search(result.message) is not None
    return result.status in POLICY_STATUSES
