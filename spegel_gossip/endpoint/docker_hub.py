"""Decides whether Docker Hub would send a manifest, and so count the download against a rate limit.

A peer then sends the manifest. The hosts in hosts.toml decide, and not the image's name. Any other cache
among them may block an image, so containerd must ask it. A probe cannot tell what such a cache would do: it
lacks the pod's login, and makes a cold cache download the manifest a second time.
"""

from collections.abc import Sequence
from typing import Final
from urllib.parse import urlsplit

from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.probes.results import ProbeResult, is_docker_hub

PUBLIC_CACHES: Final = frozenset({"mirror.gcr.io", "public.ecr.aws"})
"""The caches of Docker Hub that no operator can make block an image."""


def would_docker_hub_send(hosts: Sequence[RegistryEndpoint], check: ProbeResult) -> bool:
    """Return whether Docker Hub, a public cache of it, or no host at all would send a manifest.

    `check` is the registry's latest `GET /v2/`. A redirect of any other request may apply to only one
    repository.
    """
    if not hosts:
        return True
    if any(map(is_docker_hub, hosts)):
        return all(is_docker_hub(host) or _is_public_cache(host) for host in hosts)
    return check.is_from_docker_hub and list(hosts) == [check.endpoint]


def _is_public_cache(host: RegistryEndpoint) -> bool:
    return (urlsplit(host.url).hostname or "").rstrip(".") in PUBLIC_CACHES
