"""Marks that skip a test if this machine withholds something that it needs."""

import os
import socket
import subprocess

import pytest

UNSHARE = ("unshare", "--map-root-user") if os.geteuid() else ("unshare",)


def needs_namespaces(*options: str) -> pytest.MarkDecorator:
    """Skip unless `UNSHARE` works with these options. Chroots and containers often forbid it."""
    done = subprocess.run([*UNSHARE, *options, "true"], capture_output=True, text=True, check=False)
    reason = f"not run: this user may not create namespaces here ({done.stderr.strip()})"
    return pytest.mark.skipif(done.returncode != 0, reason=reason)


def _has_ipv6() -> bool:
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True


needs_ipv6 = pytest.mark.skipif(not _has_ipv6(), reason="not run: IPv6 is disabled on this machine")
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="not run: only root can act as another user")

IPV6_LOOPBACK = pytest.param("::1", marks=needs_ipv6)
