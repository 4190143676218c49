"""Checks the generated reference, the links between documents, and those from the code to documents."""

import ast
import re
import shlex
import subprocess
import sys
from pathlib import Path

import click
import pytest

from kubectl_spegel_gossip.main import cli as plugin

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
PAGES = sorted(
    [
        *ROOT.glob("*.md"),
        *ROOT.glob("[a-z]*/README.md"),
        *ROOT.glob("tests/*/README.md"),
        *DOCS.rglob("*.md"),
        *(ROOT / "deploy").rglob("*.md"),
    ]
)


def without_code(text: str) -> str:
    return re.sub(r"^```.*?^```", "", text, flags=re.DOTALL | re.MULTILINE)


def anchors(page: Path) -> set[str]:
    """The anchors of a page's headings, as GitHub makes them."""
    headings = re.findall(r"^#+ +(.+)$", without_code(page.read_text()), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_each_link_leads_to_a_file_and_a_heading(page):
    astray = []
    for link in re.findall(r"\]\(([^)\s]+)\)", without_code(page.read_text())):
        if "://" in link:
            continue
        path, _, anchor = link.partition("#")
        target = (page.parent / path) if path else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            astray.append(link)
    assert astray == []


def test_every_referenced_document_exists():
    files = [
        entry
        for folder in ("benchmarks", "deploy", "plugin", "scripts", "spegel_gossip", "tests", ".github")
        for entry in (ROOT / folder).rglob("*")
        if entry.is_file() and "__pycache__" not in entry.parts
    ]
    named = {
        found
        for file in files
        for found in re.findall(
            r"(?:\bdocs|\{DOCS\})/([a-z0-9_/-]+\.(?:md|svg))(#[a-z0-9_-]+)?", file.read_text(errors="ignore")
        )
    }
    pages = {name: DOCS / name for name, _ in named}
    assert [name for name, page in pages.items() if not page.exists()] == []
    assert [
        (name, anchor) for name, anchor in named if anchor and anchor[1:] not in anchors(pages[name])
    ] == []
    assert len(named) > 10


def test_the_index_lists_every_page():
    listed = {
        link.partition("#")[0]
        for index in ("README.md", "architecture.md")
        for link in re.findall(r"\]\(([^)\s]+)\)", (DOCS / index).read_text())
    }
    pages = {str(page.relative_to(DOCS)) for page in DOCS.rglob("*.md")}
    assert pages - listed - {"README.md"} == set()


def test_the_plugin_accepts_each_command_in_the_documents():
    text = "".join(page.read_text() for page in PAGES)
    lines = re.findall(r"(?:^ *(?:\$ )?|&& |`)kubectl spegel-gossip ([a-z][^`&|\n]*)", text, re.MULTILINE)
    for line in lines:
        command, arguments = plugin, shlex.split(line, comments=True)
        while isinstance(command, click.Group):
            command = command.commands[arguments.pop(0)]
        command.make_parser(click.Context(command)).parse_args(arguments)
    assert len(lines) > 30


def test_architecture_names_every_package_and_only_existing_files():
    page = (DOCS / "architecture.md").read_text()
    packages = [entry.parent.name for entry in (ROOT / "spegel_gossip").glob("*/__init__.py")]
    assert [name for name in packages if f"`{name}/`" not in page] == []
    internals = "".join(one.read_text() for one in (DOCS / "internals").glob("*.md"))
    files = re.findall(r"`(?!tests/)((?:[a-z_]+/)+[a-z_]+\.py)`", page + internals)
    assert [name for name in files if not (ROOT / "spegel_gossip" / name).exists()] == []
    assert len(files) > 5


def test_each_package_lists_its_modules():
    source = ROOT / "spegel_gossip"
    generated = source / "stores" / "containerd" / "api"
    packages = {file.parent for file in source.glob("*/**/__init__.py")} - {generated}
    unlisted = []
    for package in sorted(packages):
        docstring = ast.get_docstring(ast.parse((package / "__init__.py").read_text()))
        for entry in package.glob("[a-z]*"):
            is_module = entry.suffix == ".py" or entry in packages
            mention = rf"^ *{entry.stem}\b|`{entry.stem}(\.py|/)?`"
            if is_module and not re.search(mention, docstring, re.MULTILINE):
                unlisted.append(str(entry.relative_to(source)))
    assert unlisted == []


def test_each_name_in_the_map_of_the_code_is_in_its_file():
    places = re.findall(r"`([\w.]+)` in `([\w/]+\.py)`", (DOCS / "architecture.md").read_text())
    missing = [
        (name, file)
        for name, file in places
        if not set(name.split(".")) <= set(re.findall(r"\w+", (ROOT / "spegel_gossip" / file).read_text()))
    ]
    assert missing == []
    assert len(places) > 10


def test_the_reference_is_current():
    script = ROOT / "scripts" / "lib" / "render_reference.py"
    done = subprocess.run([sys.executable, script, "--check"], capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"run scripts/make reference\n{done.stdout}{done.stderr}"
