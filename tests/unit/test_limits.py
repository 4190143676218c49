"""docs/reference/limits.md lists every table that evicts entries."""

import re
import runpy
from pathlib import Path

ROOT = Path(__file__).parents[2]
SOURCE = ROOT / "spegel_gossip"


def test_every_bounded_table_has_a_row():
    groups = runpy.run_path(str(ROOT / "scripts" / "lib" / "limits.py"))
    rows = [row for group in ("NAMES", "COPIES", "OTHERS") for row in groups[group]]
    tables = {
        (".".join(path.relative_to(SOURCE).with_suffix("").parts), limit)
        for path in SOURCE.rglob("*.py")
        for limit in re.findall(r"(?<!class )BoundedTable\(\s*(\w+)", path.read_text())
    }

    missing = [
        (module, limit)
        for module, limit in sorted(tables)
        if not any(name == limit and module.startswith(package) for _, package, name, _ in rows)
    ]

    assert missing == [], "say in scripts/lib/limits.py what a full table does to a pull"
    assert len(tables) > 40
