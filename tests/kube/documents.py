"""Commands taken from the documentation, so that tests run what readers copy."""

import re

from kubelab.cluster import ROOT
from lab.registry import HOST


def code_block(page: str, containing: str, *, language: str = "sh") -> str:
    """The first code block of a page that contains this text, with the lab's registry filled in."""
    blocks = re.findall(rf"```{language}\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)
    return next(one for one in blocks if containing in one).replace("registry.example.com", HOST)


def command(page: str, containing: str) -> str:
    """The one line of that block that contains the text, as a command of its own."""
    lines = (line.removesuffix("&&").strip() for line in code_block(page, containing).splitlines())
    return next(line for line in lines if containing in line)
