"""Reads the message in a registry's error response."""

import json

MAX_ERROR_BYTES = 16 * 1024
"""Maximum number of bytes read from an error response."""

MAX_REASON_LENGTH = 300
"""Maximum number of characters quoted from a registry's error message."""


def registry_reason(body: bytes) -> str:
    """Extract the error message from the body of a registry's error response, or return "".

    Registries send JSON (distribution-spec, "Error Codes"). Plain text from a proxy is accepted too, but an
    HTML page is ignored.
    """
    try:
        document = json.loads(body[:MAX_ERROR_BYTES])
    except ValueError, RecursionError:
        line = body[:MAX_REASON_LENGTH].decode("ascii", errors="replace").strip()
        return line if line.isascii() and line.isprintable() and line[:1] not in "<{[" else ""
    errors = document.get("errors") if isinstance(document, dict) else None
    if not isinstance(errors, list) or not errors or not isinstance(errors[0], dict):
        return ""
    message = errors[0].get("message") or errors[0].get("code")
    if not isinstance(message, str):
        return ""
    words = " ".join(message.split())
    return "".join(character for character in words if character.isprintable())[:MAX_REASON_LENGTH]
