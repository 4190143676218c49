"""Prepares strings for messages."""


def without_surrogates(text: str) -> str:
    """Put `?` in place of what UTF-8 cannot encode. File names and JSON strings can have such characters."""
    return text.encode(errors="replace").decode()
