"""Removes the parts of an installed Kubernetes client that spegel-gossip does not use.

The client has a generated module for every API group and object kind, and imports each on first use.

    prune_kubernetes.py SITE_PACKAGES
"""

import re
import shutil
import sys
from pathlib import Path

CLASS = re.compile(r"^class (\w+)", re.MULTILINE)
CLASS_NAME = re.compile(r"\b[A-Z]\w+")


def main(site: Path) -> None:
    """Keep the generated modules whose classes are named by spegel-gossip, or by a module that is kept."""
    package = site / "kubernetes"
    for name in ("aio", "e2e_test"):
        shutil.rmtree(package / name, ignore_errors=True)
    for test in [*package.rglob("*_test.py"), *package.rglob("test_*.py")]:
        test.unlink()
    generated = [*package.glob("client/api/[!_]*.py"), *package.glob("client/models/[!_]*.py")]
    modules = {name: file for file in generated for name in CLASS.findall(file.read_text("utf-8"))}
    unused = set(modules.values())
    handwritten = [file for file in package.rglob("*.py") if package / "client" not in file.parents]
    pending = [*(site / "spegel_gossip").rglob("*.py"), *handwritten]
    while pending:
        names = CLASS_NAME.findall(pending.pop().read_text("utf-8"))
        named = {modules[name] for name in names if name in modules} & unused
        unused -= named
        pending += named
    for file in unused:
        file.unlink()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
