"""Two nodes, of which one warms an image while the other is still pulling it."""

from lab.warming import ROOMY, wait_idle


def start_slow_puller_and_warmer(lab):
    """Start a first node with a slow link, and one that warms."""
    a, b = lab.nodes
    lab.start_nodes("--warm=team/app", ROOMY)
    a.wait_settled()
    wait_idle(b)
    a.namespace.limit_bandwidth(16)
    return a, b
