"""Every table that evicts entries says what that does, in docs/reference/limits.md or at its constant."""

import re
import runpy
from pathlib import Path

ROOT = Path(__file__).parents[2]
SOURCE = ROOT / "spegel_gossip"


def docstring_of(constant: str, module: str, sources: dict[str, str]) -> str:
    """Return the docstring of a constant that a module defines or imports."""
    imported = re.search(
        rf"^from spegel_gossip\.([\w.]+) import (?:\([^)]*|.*)\b{constant}\b", sources[module], re.MULTILINE
    )
    found = re.search(
        rf'^{constant}\b.*\n"""((?s:.*?))"""', sources[imported[1] if imported else module], re.MULTILINE
    )
    return found[1] if found else ""


def test_every_bounded_table_says_what_happens_at_its_limit():
    rows = runpy.run_path(str(ROOT / "scripts" / "lib" / "limits.py"))["ROWS"]
    sources = {
        ".".join(path.relative_to(SOURCE).with_suffix("").parts): path.read_text()
        for path in SOURCE.rglob("*.py")
    }
    tables = {
        (module, limit)
        for module, text in sources.items()
        for limit in re.findall(r"(?<!class )BoundedTable\(\s*(\w+)", text)
    }

    missing = [
        (module, limit)
        for module, limit in sorted(tables)
        if not any(name == limit and module.startswith(package) for _, package, name, _ in rows)
        and "At the limit, " not in docstring_of(limit, module, sources)
    ]

    assert missing == [], "say in the constant's docstring what a full table does: 'At the limit, ...'"
    assert len(tables) > 40
