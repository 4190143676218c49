"""What the tests run inside a built image."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PYTHON = "/usr/local/bin/python3"

IMPORT_EVERYTHING = """
import importlib, pkgutil, spegel_gossip
for module in pkgutil.walk_packages(spegel_gossip.__path__, "spegel_gossip."):
    importlib.import_module(module.name)
import dns.asyncresolver, rich.progress, rich.traceback
from kubernetes.client import ApiClient
import ctypes, glob
for library in glob.glob("/usr/**/*.so", recursive=True):
    ctypes.CDLL(library)
"""

READ_FROM_THE_PAGE_CACHE = """
from spegel_gossip.net.streaming.file_copy import read_first
with open("/blob", "w+b", buffering=0) as file:
    file.write(b"not cached")
    print(read_first(file.fileno(), 4, 100).decode())
"""

LIST_MISSING_FEATURES = """
import _hashlib, ctypes, os
wanted = {ctypes.CDLL(None): "mallopt malloc_trim", os: "posix_fadvise", _hashlib: "openssl_sha256"}
print([name for owner, names in wanted.items() for name in names.split() if not hasattr(owner, name)])
"""
