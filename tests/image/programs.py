"""What the tests run inside a built image."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PYTHON = "/usr/local/bin/python3"

IMPORT_EVERYTHING = """
import importlib, pkgutil, spegel_gossip
for module in pkgutil.walk_packages(spegel_gossip.__path__, "spegel_gossip."):
    importlib.import_module(module.name)
import dns.asyncresolver, rich.progress, rich.traceback
from kubernetes.client import DiscoveryV1Api
import ctypes, glob
for library in glob.glob("/usr/**/*.so", recursive=True):
    ctypes.CDLL(library)
"""
