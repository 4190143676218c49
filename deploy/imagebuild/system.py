"""The first layer: Debian's C and C++ libraries, and conda-forge's Python with its OpenSSL.

It has no shell and no package manager.
"""

import io
import json
from collections.abc import Mapping
from dataclasses import replace

from debian.debfile import DebFile

from imagebuild import PREFIX, PYTHON, STDLIB, conda
from imagebuild.sbom import CONDA_RECORDS, DEBIAN_RECORDS
from imagebuild.tree import DIRECTORY, Entry, Tree

DEBIAN_PACKAGES = ("base-files", "libc6", "libgcc-s1", "libstdc++6")

CONDA_PACKAGES = ("bzip2", "libffi", "liblzma", "libmpdec", "libuuid", "libzlib", "openssl", "python", "zstd")
"""Python's other dependencies, such as expat, ncurses and SQLite, serve only the files in UNUSED."""

RELEASE_FILES = ("etc/debian_version", "etc/os-release", "usr/lib/os-release")
"""All that is taken from base-files. Scanners skip the packages unless they can tell the Debian release."""

CONDA_FILES = (f"bin/{PYTHON}", "bin/python3", "lib/lib*.so.*", f"lib/{PYTHON}/*.py", f"lib/{PYTHON}/*.so")
"""All that is taken from conda-forge's packages, apart from their licences."""

_EXTENSIONS = (
    "_curses* _elementtree _interp* _remote_debugging _sqlite3 _tkinter pyexpat readline *_test* _xx* xx*"
)
_MODULES = "config-* curses dbm ensurepip idlelib profiling pydoc_data sqlite3 test tkinter turtledemo"
UNUSED = (
    *("bin/*", "sbin/*", "usr/sbin/*", "usr/share/*", "usr/lib/*-linux-gnu/gconv/*"),
    *("lib/*-linux-gnu/libmvec.so.1", f"{PREFIX}/lib/libpython*"),
    *(f"{STDLIB}/lib-dynload/{name}.cpython-*.so" for name in _EXTENSIONS.split()),
    *(f"{STDLIB}/{name}/*" for name in _MODULES.split()),
)

ADDED = {
    **dict.fromkeys(("proc", "sys", "dev", "run", "var/lib/spegel-gossip"), DIRECTORY),
    "tmp": replace(DIRECTORY, mode=0o1777),
    "etc/passwd": Entry(b"root:x:0:0:root:/:/\nspegel-gossip:x:65532:65532::/:/\n"),
    "etc/group": Entry(b"root:x:0:\nspegel-gossip:x:65532:\n"),
    "etc/nsswitch.conf": Entry(b"hosts: files dns\n"),
}


def system_layer(debian_packages: Mapping[str, bytes], conda_packages: Mapping[str, bytes]) -> Tree:
    tree = Tree(ADDED)
    for name, content in debian_packages.items():
        tree |= _debian_files(name, content)
    for name, content in conda_packages.items():
        tree |= _conda_files(name, content)
    tree.remove(tree.find(*UNUSED) - tree.find("usr/share/doc/*/copyright"))
    tree.strip(f"{PREFIX}/bin/*", f"{PREFIX}/*.so*")
    tree.replace_with_bytecode(f"{STDLIB}/*.py", keep_docstrings=False)
    return tree


def _debian_files(name: str, content: bytes) -> Tree:
    package = DebFile(fileobj=io.BytesIO(content))
    files = Tree.from_tar(package.data.tgz())
    if name == "base-files":
        return Tree({path: files[path] for path in RELEASE_FILES})
    files[f"{DEBIAN_RECORDS}{name}"] = Entry(package.control.get_content("control") or b"")
    return files


def _conda_files(name: str, content: bytes) -> Tree:
    package = conda.unpack(content)
    files = Tree({f"{PREFIX}/{path}": package[path] for path in package.find(*CONDA_FILES)})
    for path in package.find("info/licenses/*"):
        files[f"{PREFIX}/share/licenses/{name}/{path.removeprefix('info/licenses/')}"] = package[path]
    record = package["info/index.json"]
    files[CONDA_RECORDS + "{name}-{version}-{build}.json".format_map(json.loads(record.content))] = record
    return files
