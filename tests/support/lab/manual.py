"""The code blocks of the repository's Markdown files."""

import re
from pathlib import Path
from textwrap import dedent
from typing import NamedTuple

_ROOT = Path(__file__).parents[3]
_FOLDERS = (".github", "benchmarks", "deploy", "docs", "plugin", "scripts", "spegel_gossip", "tests")
_BLOCK = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.DOTALL | re.MULTILINE)

EXAMPLE = re.compile(r"(?P<head>```sh\n(?P<command>.*)\n```\n\n```text\n)(?P<output>(?:(?!```).*\n)*)")
"""A block with one command, and the block with its output."""


class CodeBlock(NamedTuple):
    place: str
    language: str
    text: str


def code_blocks() -> list[CodeBlock]:
    pages = [*_ROOT.glob("*.md"), *(page for name in _FOLDERS for page in (_ROOT / name).rglob("*.md"))]
    blocks = []
    for page in sorted(pages):
        text = page.read_text()
        for found in _BLOCK.finditer(text):
            line = text.count("\n", 0, found.start()) + 1
            blocks.append(CodeBlock(f"{page.relative_to(_ROOT)}:{line}", found[1], dedent(found[2])))
    return blocks


def command_blocks() -> list[CodeBlock]:
    return [block for block in code_blocks() if block.language == "sh"]
