"""Tests an anonymous pull from the upstream registry, using containerd's hosts.toml and proxy settings.

When a pull fails, containerd 2.x reports the mirror's `not found` and hides the registry's error. This module
recovers that error. It changes the process's environment, so only the `doctor` command may use it.
"""

from __future__ import annotations

import os
import platform
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import trio

from spegel_gossip.client.config import ClientConfig
from spegel_gossip.client.credentials import Anonymous
from spegel_gossip.client.endpoint import Endpoint
from spegel_gossip.client.errors import DeniedError, NotThereError
from spegel_gossip.client.manifests import manifest_ask
from spegel_gossip.client.pull import blob_ask
from spegel_gossip.client.session import Ask, Session
from spegel_gossip.diagnostics.doctor.image import RegistryReport, RegistryStatus
from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.hosts.endpoints import registry_endpoints
from spegel_gossip.hosts.values import ConfigPath
from spegel_gossip.net.proxies import Proxies
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.errors import InvalidManifestError
from spegel_gossip.oci.manifest import MAX_MANIFEST_BYTES, parse_manifest_untrusted
from spegel_gossip.oci.platforms import choose, platform_of_machine
from spegel_gossip.oci.reference import Reference
from spegel_gossip.stores.containerd.config_toml import environment_of
from spegel_gossip.swim.address import Address

CONNECT_TIMEOUT: Final = 5.0
ENDPOINT_TIMEOUT: Final = 10.0

SLOW_RESPONSE: Final = 2.0
"""Response time in seconds at which a registry is reported as slow. A pull makes five requests in a row."""

_PROXY_VARIABLES: Final = ("HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "http_proxy", "https_proxy", "no_proxy")

_POD_CAVEAT: Final = ", or see containerd's log: its proxy and CA settings are not visible from a pod"


def check_registry(name: Reference, settings: Mapping[str, str], method: str) -> RegistryReport:
    """Request an image from its registry and report the result. This call blocks.

    `settings` are those of the running node, which locate containerd's hosts.toml files and proxy settings.
    """
    environment = environment_of(Path(settings["containerd_address"]))
    if environment is not None:
        for variable in _PROXY_VARIABLES:
            os.environ.pop(variable, None)
        os.environ.update({key: environment[key] for key in _PROXY_VARIABLES if key in environment})
    own = "registry_listen" if settings["mirror_address"] == "None" else "mirror_address"
    host, _, port = settings[own].rpartition(":")
    directories = ConfigPath.parse(settings["hosts_dir"]).directories
    endpoints = registry_endpoints(directories, Address(host.strip("[]"), int(port)), name.registry)
    usable = [endpoint for endpoint in endpoints if endpoint.can_resolve_tags or name.digest]
    return trio.run(_try_in_order, usable, name, method, _POD_CAVEAT if environment is None else "")


async def _try_in_order(
    endpoints: Sequence[RegistryEndpoint], name: Reference, method: str, caveat: str
) -> RegistryReport:
    """Try each endpoint in turn, and report the first success or else all failures.

    `caveat` is appended to the suggested fix for a network error.
    """
    failures: list[RegistryReport] = []
    for endpoint in endpoints:
        try:
            with trio.fail_after(ENDPOINT_TIMEOUT):
                return await _start_pull(endpoint, name, method)
        except trio.TooSlowError:
            summary = f"{urlsplit(endpoint.url).netloc} does not respond"
            failures.append(
                RegistryReport(
                    RegistryStatus.FAILING, summary, f"check the network path to the registry{caveat}"
                )
            )
        except SpegelGossipError as exc:
            failures.append(_report(exc, caveat))
    if not failures:
        summary = f"hosts.toml for {name.registry} lists no server besides the mirror"
        return RegistryReport(
            RegistryStatus.FAILING, summary, "set `server` in hosts.toml to the registry's URL"
        )
    decisive = next(
        (failure for failure in failures if failure.status is RegistryStatus.DENIED), failures[-1]
    )
    return replace(decisive, summary="; ".join(dict.fromkeys(failure.summary for failure in failures)))


def _report(error: SpegelGossipError, caveat: str) -> RegistryReport:
    summary, _, remedy = str(error).rpartition(": ")
    if not summary:
        summary, remedy = remedy, "check that the registry is running and reachable"
    if isinstance(error, DeniedError):
        return RegistryReport(
            RegistryStatus.DENIED, summary, "check the image name and the pod's imagePullSecrets"
        )
    if isinstance(error, NotThereError):
        return RegistryReport(RegistryStatus.NOT_FOUND, summary, "check the image name")
    return RegistryReport(RegistryStatus.FAILING, summary, remedy + caveat)


async def _start_pull(server: RegistryEndpoint, name: Reference, method: str) -> RegistryReport:
    """Send the first requests of a pull to one registry endpoint, and report if they are slow.

    `HEAD` only checks the manifest. `GET` also downloads the config blob, because a different server may
    serve blobs.
    """
    endpoint = Endpoint(server.url, name.registry, is_mirror=True)
    if (seconds := await _dns_seconds(server.url)) >= SLOW_RESPONSE:
        summary = f"the DNS lookup of {endpoint.host} takes {seconds:.0f} s"
        return RegistryReport(RegistryStatus.FAILING, summary, "check the node's /etc/resolv.conf")
    # The node's CA files may not be mounted in the pod.
    ca_files = tuple(Path(file) for file in server.ca_files if os.access(file, os.R_OK))
    config = ClientConfig(connect_timeout=CONNECT_TIMEOUT, ca_files=ca_files, skip_verify=server.skip_verify)
    requests = [manifest_ask(method, name.repository, name.digest or name.tag or "")]
    async with Session(config, Anonymous()) as session:
        while requests:
            started_at = trio.current_time()
            _, content = await session.call(endpoint, requests.pop(), max_bytes=MAX_MANIFEST_BYTES)
            if (seconds := trio.current_time() - started_at) >= SLOW_RESPONSE:
                summary = f"the registry is slow: {endpoint.host} takes {seconds:.0f} s to respond"
                return RegistryReport(
                    RegistryStatus.FAILING, summary, "check the registry and the network path to it"
                )
            requests += _next_request(name.repository, content)
    return RegistryReport(summary=f"{endpoint.host} serves the image now")


async def _dns_seconds(url: str) -> float:
    started_at = trio.current_time()
    if Proxies().proxy_of(url) is None:
        with suppress(OSError):
            await trio.socket.getaddrinfo(urlsplit(url).hostname, None)
    return trio.current_time() - started_at


def _next_request(repository: str, content: bytes) -> Iterator[Ask]:
    """Yield a pull's next request: the platform's manifest after an index, or the config after a manifest."""
    try:
        manifest = parse_manifest_untrusted(content)
    except InvalidManifestError:
        return
    if (entry := choose(manifest.manifests, platform_of_machine(platform.machine()))) is not None:
        yield manifest_ask("GET", repository, entry.descriptor.digest)
    elif manifest.config is not None:
        yield blob_ask(repository, manifest.config.digest)
