"""The second layer: spegel-gossip and its Python packages.

A new node downloads and unpacks the image while its first workloads start, so unused code is removed.
"""

import re
import shutil
import subprocess
import sys
import zipfile
from collections.abc import Iterable
from pathlib import Path

from imagebuild import GLIBC_MINOR, MACHINES, PREFIX, PYTHON, ROOT, STDLIB, BuildError
from imagebuild.tree import Entry, Tree

SITE = f"{STDLIB}/site-packages"
LAUNCHER = f"#!/{PREFIX}/bin/{PYTHON} -I\nfrom spegel_gossip.cli.main import main\n\nmain()\n"

GLIBC_MINORS = range(GLIBC_MINOR, 16, -1)
"""From Debian 12's version back to that of manylinux2014."""

UNUSED = (
    *("*.pyi", "*.proto", "*.c", "*.h", "*.pyx", "*.pxd", "*.data/scripts/*", f"{SITE}/trio*/_tests/*"),
    *(f"{SITE}/kubernetes/{name}" for name in ("aio/*", "e2e_test/*", "*_test.py", "*/test_*.py")),
    f"{SITE}/pygments/lexers/*.py",
)
USED_LEXERS = {f"{SITE}/pygments/lexers/{name}.py" for name in ("__init__", "_mapping", "python", "special")}
"""rich imports pygments, but no command highlights source code."""

CLASS = re.compile(rb"^class (\w+)", re.MULTILINE)
CLASS_NAME = re.compile(rb"\b[A-Z]\w+")


def build_wheel(work: Path) -> Path:
    """Build the project's wheel from a copy, because the build regenerates the containerd stubs in place."""
    source = work / "source"
    ignored = shutil.ignore_patterns(".*", "__pycache__")
    shutil.copytree(ROOT / "spegel_gossip", source / "spegel_gossip", ignore=ignored)
    for name in ("pyproject.toml", "hatch_build.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    _pip("wheel", "--no-build-isolation", f"--wheel-dir={work}", str(source))
    return next(work.glob("*.whl"))


def download_wheels(architecture: str, work: Path) -> list[Path]:
    tags = [*(f"manylinux_2_{minor}" for minor in GLIBC_MINORS), "manylinux2014"]
    directory = work / f"wheels-{architecture}"
    _pip(
        *("download", f"--dest={directory}", "--require-hashes", "--only-binary=:all:"),
        *(f"--platform={tag}_{MACHINES[architecture]}" for tag in tags),
        f"--requirement={ROOT / 'deploy' / 'requirements.txt'}",
    )
    return sorted(directory.iterdir())


def _pip(*arguments: str) -> None:
    argv = [sys.executable, "-m", "pip", *arguments, "--no-deps", "--quiet", "--disable-pip-version-check"]
    if subprocess.call(argv):  # noqa: S603
        raise BuildError(f"`pip {arguments[0]}` failed; the lines above say why.")


def program_layer(wheels: Iterable[Path]) -> Tree:
    tree = Tree({f"{PREFIX}/bin/spegel-gossip": Entry(LAUNCHER.encode(), 0o755)})
    for path in wheels:
        with zipfile.ZipFile(path) as wheel:
            files = (one for one in wheel.infolist() if not one.is_dir())
            tree |= {f"{SITE}/{file.filename}": Entry(wheel.read(file)) for file in files}
    tree.remove(tree.find(*UNUSED) - USED_LEXERS)
    tree.remove(_unused_kubernetes_modules(tree))
    tree.strip("*.so")
    ours = Tree({name: tree.pop(name) for name in tree.find(f"{SITE}/spegel_gossip/*")})
    ours.cache_bytecode("*.py")
    tree.replace_with_bytecode(f"{SITE}/kubernetes/*.py", keep_docstrings=False)
    tree.replace_with_bytecode("*.py", keep_docstrings=True)
    return Tree(tree | ours)


def _unused_kubernetes_modules(tree: Tree) -> set[str]:
    """Return the generated modules whose classes are named neither by spegel-gossip nor by a used module.

    The client has such a module for every API group and object kind, and imports each on first use.
    """
    client = f"{SITE}/kubernetes/client"
    generated = sorted(tree.find(f"{client}/api/[!_]*.py", f"{client}/models/[!_]*.py"))
    modules = {name: path for path in generated for name in CLASS.findall(tree[path].content)}
    unused = set(modules.values())
    pending = tree.find(f"{SITE}/spegel_gossip/*.py", f"{SITE}/kubernetes/*.py") - tree.find(f"{client}/*")
    while pending:
        names = CLASS_NAME.findall(tree[pending.pop()].content)
        named = {modules[name] for name in names if name in modules} & unused
        unused -= named
        pending |= named
    return unused
