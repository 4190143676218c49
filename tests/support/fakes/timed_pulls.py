"""Pulls as members report them for the verdict on speed."""

from prometheus_client import REGISTRY

from spegel_gossip.diagnostics.cluster.reports import TimedPulls, milliseconds

MB = 1_000_000


def timed(source, image, *, at, seconds, size=100 * MB):
    from_registry = size if source == "registry" else 0
    duration, ended = milliseconds(seconds), milliseconds(at + seconds)
    return TimedPulls(source, "100MB-1GB", 1, size, duration, image, ended, from_registry)


def slower_from_peers(image):
    return timed("registry", image, at=0, seconds=10), timed("peers", image, at=60, seconds=20)


def exported_ratio():
    return REGISTRY.get_sample_value("spegel_gossip_peer_pull_time_ratio", {"size": "100MB-1GB"})
