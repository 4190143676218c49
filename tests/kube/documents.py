"""Commands taken from the documentation, so that tests run what readers copy."""

import re
from pathlib import Path

from kubelab.cluster import ROOT
from lab.registry import HOST

_RELEASE_PASSAGE = re.compile(r"<!-- release:.*?<!-- end -->", re.DOTALL)


def code_block(page: str, containing: str, *, language: str = "sh") -> str:
    """The first code block of a page that contains this text, with the lab's registry filled in.

    It skips the commands for a published release, which name real servers once there is one.
    """
    return _first_block(_RELEASE_PASSAGE.sub("", (ROOT / page).read_text()), containing, language)


def release_block(page: Path, containing: str) -> str:
    """The same for the commands that `scripts/make release` has written into a copy's page."""
    return _first_block("".join(_RELEASE_PASSAGE.findall(page.read_text())), containing, "sh")


def _first_block(text: str, containing: str, language: str) -> str:
    blocks = re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)
    return next(one for one in blocks if containing in one).replace("registry.example.com", HOST)


def command(page: str, containing: str) -> str:
    """The one line of that block that contains the text, as a command of its own."""
    lines = (line.removesuffix("&&").strip() for line in code_block(page, containing).splitlines())
    return next(line for line in lines if containing in line)
