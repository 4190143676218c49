"""How the chart's helper processes write to their pod's log. The command supplies the function."""

from typing import Protocol


class PrintLine(Protocol):
    def __call__(self, text: str, *, err: bool = False) -> None:
        """Print one line, on standard error if `err` is set."""
