"""The OCI registry client behind `pull` and `push`.

The node does not import this package. Nothing here logs or prints: progress goes to a `ProgressListener`, and
each error message says what to do next.

    pull         copies an image from a registry into a store
    push         copies an image from a store to a registry
    manifests    fetches and verifies manifests, and selects a platform
    sources      mirror fallback and retries
    session      requests, redirects and per-server credentials
    transport    the httpx wrapper
    endpoint     mirror and registry URLs
    trust        TLS certificates
    auth         authentication challenges and tokens
    credentials  logins from flags, config.json and credential helpers
    errors       error classes and the mapping from HTTP statuses
    progress     progress reports and timeouts for slow operations
    config       timeouts and limits
"""

import sys
from importlib import import_module
from types import ModuleType
from typing import Final

_MOVED_MODULES: Final = {
    "answers": "client.errors",
    "challenge": "client.auth",
    "docker_config": "client.credentials",
    "download": "client.pull",
    "patience": "client.sources",
    "platforms": "oci.platforms",
    "together": "client.sources",
    "upload": "client.push",
}
"""Maps each module that was removed after release 0.1 to the module that now defines its names."""


def _alias_module(old: str, new: str) -> ModuleType:
    """Return a module named `old` that forwards attribute access to the module `new`, imported lazily."""
    module = ModuleType(f"{__name__}.{old}")

    def find(name: str) -> object:
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(import_module(f"spegel_gossip.{new}"), name)

    module.__getattr__ = find  # type: ignore[method-assign]
    return module


for _old, _new in _MOVED_MODULES.items():
    sys.modules[f"{__name__}.{_old}"] = globals()[_old] = _alias_module(_old, _new)
