"""The first layer: Debian's C library, OpenSSL and Python, without a shell or a package manager."""

import io
from collections.abc import Mapping
from dataclasses import replace

from debian.debfile import DebFile

from imagebuild import PYTHON
from imagebuild.tree import DIRECTORY, Entry, Tree

PACKAGES = (
    *("base-files", "libbz2-1.0", "libc6", "libexpat1", "libffi8", "libgcc-s1", "liblzma5", "libssl3"),
    *("libstdc++6", "libuuid1", "zlib1g", f"lib{PYTHON}-minimal", f"lib{PYTHON}-stdlib", f"{PYTHON}-minimal"),
)
"""Their other dependencies, such as Kerberos, ncurses and SQLite, serve only the files in UNUSED."""

RELEASE_FILES = ("etc/debian_version", "etc/os-release", "usr/lib/os-release")
"""All that is taken from base-files. Scanners skip the packages unless they can tell the Debian release."""

STDLIB = f"usr/lib/{PYTHON}"
_EXTENSIONS = "_curses _curses_panel _dbm _sqlite3 nis readline _crypt ossaudiodev *_test* _xx* xx*"
_MODULES = "curses dbm sqlite3 idlelib tkinter turtledemo lib2to3 ensurepip pydoc_data unittest/test test"
UNUSED = (
    *("bin/*", "sbin/*", "usr/sbin/*", "usr/share/*", "etc/python*", f"{STDLIB}/sitecustomize.py"),
    *(f"usr/lib/*-linux-gnu/{name}/*" for name in ("gconv", "ossl-modules", "engines-3")),
    "lib/*-linux-gnu/libmvec.so.1",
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


def system_layer(packages: Mapping[str, bytes]) -> Tree:
    tree = Tree(ADDED)
    for name, content in packages.items():
        package = DebFile(fileobj=io.BytesIO(content))
        files = _unpack(package)
        if name == "base-files":
            tree |= {path: files[path] for path in RELEASE_FILES}
        else:
            tree |= files
            # Where scanners look for the packages of an image that has no dpkg.
            tree[f"var/lib/dpkg/status.d/{name}"] = Entry(package.control.get_content("control") or b"")
    tree.remove(tree.find(*UNUSED) - tree.find("usr/share/doc/*/copyright"))
    for path in tree.find(f"{STDLIB}/*.py"):
        if target := tree[path].target:
            tree[path] = tree[f"{path.rpartition('/')[0]}/{target}"]
    tree.replace_with_bytecode(f"{STDLIB}/*.py", keep_docstrings=False)
    return tree


def _unpack(package: DebFile) -> Tree:
    tree = Tree()
    archive = package.data.tgz()
    for member in archive:
        path = member.name.removeprefix("./")
        if member.issym():
            tree[path] = Entry(mode=member.mode, kind=member.type, target=member.linkname)
        elif file := archive.extractfile(member):
            tree[path] = Entry(file.read(), member.mode)
    return tree
