"""Finds a Service in a cluster whose DNS domain is not `cluster.local`, which a chart cannot know."""

import re
from pathlib import Path

RESOLV_CONF = Path("/etc/resolv.conf")

_IN_DEFAULT_DOMAIN = re.compile(r"(?P<service>.+)\.(?P<namespace>[^.]+)\.svc\.cluster\.local\.?")


def in_cluster_domain(name: str) -> str:
    """Replace `cluster.local` with the cluster's real domain, in the name of a Service beside this pod.

    The kubelet begins a pod's search list with `NAMESPACE.svc.DOMAIN`. Any other name is returned unchanged.
    A relative name would work too, but a failed lookup would then continue in the node's own search domains.
    """
    if not (parts := _IN_DEFAULT_DOMAIN.fullmatch(name)):
        return name
    try:
        settings = RESOLV_CONF.read_text("utf-8", "replace")
    except OSError:
        return name
    search = re.search(rf"^search\s+({re.escape(parts['namespace'])}\.svc\.\S+)", settings, re.MULTILINE)
    return f"{parts['service']}.{search[1].rstrip('.')}." if search else name
