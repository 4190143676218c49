"""What a registry says of an image that comes slowly from it, or not at all.

The pod's event has `not found` for whatever the registry answered: the mirror, asked first, has it not, and
containerd 2.x reports that. So the registry is asked once more, in the way that hosts.toml tells containerd.
"""

from __future__ import annotations

import os
import platform
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import trio

from spegel_gossip.client.config import ClientConfig
from spegel_gossip.client.credentials import Anonymous
from spegel_gossip.client.endpoint import Endpoint, endpoints_of
from spegel_gossip.client.errors import DeniedError, NotThereError
from spegel_gossip.client.manifests import manifest_ask
from spegel_gossip.client.pull import blob_ask
from spegel_gossip.client.session import Ask, Session
from spegel_gossip.client.trust import AUTHORITIES_ENVVAR
from spegel_gossip.diagnostics.admin.shapes import ExplainShape
from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.hosts.document import Upstream
from spegel_gossip.hosts.files import upstreams_of
from spegel_gossip.hosts.values import ConfigPath
from spegel_gossip.net.proxies import Proxies
from spegel_gossip.oci.errors import InvalidManifestError
from spegel_gossip.oci.manifest import MAX_MANIFEST_BYTES, parse_manifest_untrusted
from spegel_gossip.oci.platforms import choose, platform_of_machine
from spegel_gossip.oci.reference import Reference
from spegel_gossip.stores.containerd.config_toml import environment_of

PATIENCE: Final = 5.0
"""Seconds for each server."""

LATE: Final = 2.0
"""Seconds for one answer that are worth a word: a pull waits for five of them, one after the other."""

_WAY: Final = ("HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "http_proxy", "https_proxy", "no_proxy")
"""What containerd's environment says of its way to registries."""

_FROM_POD: Final = ", or see containerd's log: a pod knows neither its proxy nor whom the node trusts"


def ask_registry(explained: ExplainShape, settings: Mapping[str, str]) -> tuple[str, str]:
    """Return what the registry says of an image now, and what to do about it if that is no good. Blocks.

    Args:
        explained: the node's answer about the image
        settings: of the node
    """
    text = explained["tag"]["name"] if "tag" in explained else explained["image"]
    if "tag" not in explained and "@" not in text:
        return "", ""  # a digest may be of any registry
    name = Reference.parse(text)
    environment = environment_of(Path(settings["containerd_address"]))
    if environment is not None:
        # This process alone goes the way that systemd names to containerd.
        for variable in _WAY:
            os.environ.pop(variable, None)
        os.environ.update({variable: environment[variable] for variable in _WAY if variable in environment})
    own = "registry_listen" if settings["mirror_address"] == "None" else "mirror_address"
    directories = ConfigPath.parse(settings["hosts_dir"]).directories
    upstreams = upstreams_of(directories, name.registry, int(settings[own].rpartition(":")[2]))
    return trio.run(_ask, name, upstreams, "pull" in explained, _FROM_POD if environment is None else "")


async def _ask(
    name: Reference, upstreams: Sequence[Upstream], has_begun: bool, caveat: str
) -> tuple[str, str]:
    """Ask one after the other, as containerd does; what the last one says counts.

    Where the pull has begun, containerd may have a login that is not known here: a refusal says nothing.
    The caveat is for failures on the way, which containerd may not have.
    """
    endpoints = [Endpoint(one.url.rstrip("/"), name.registry, is_mirror=True) for one in upstreams]
    said = "", ""
    for number, endpoint in enumerate(endpoints or endpoints_of(name.registry)):
        if upstreams and upstreams[number].authority:
            os.environ[AUTHORITIES_ENVVAR] = upstreams[number].authority
        try:
            async with Session(ClientConfig(connect_timeout=PATIENCE), Anonymous()) as session:
                with trio.fail_after(2 * PATIENCE):
                    return await _begin_pull(session, endpoint, name, may_refuse=has_begun)
        except trio.TooSlowError:
            said = f"{endpoint.host} does not answer", f"check the network{caveat}"
        except DeniedError as exc:
            said = str(exc).rpartition(": ")[0], "check the name, and the login in the pod's imagePullSecrets"
        except NotThereError as exc:
            said = str(exc).rpartition(": ")[0], "check the name"
        except SpegelGossipError as exc:
            reason, _, remedy = str(exc).rpartition(": ")
            said = reason or remedy, (remedy if reason else "see what it is") + caveat
    return said


async def _begin_pull(
    session: Session, endpoint: Endpoint, name: Reference, *, may_refuse: bool
) -> tuple[str, str]:
    """Ask for manifest and config: a registry may have its blobs on another server."""
    begun_at, host = trio.current_time(), urlsplit(endpoint.url).hostname
    if Proxies().proxy_of(endpoint.url) is None:
        with suppress(OSError):
            await trio.socket.getaddrinfo(host, None)
        if (seconds := trio.current_time() - begun_at) >= LATE:
            what = f"it takes {seconds:.0f} s to look up the name {host}"
            return what, "look at the name servers in the node's /etc/resolv.conf"
    asks = [manifest_ask("GET", name.repository, name.digest or name.tag or "")]
    while asks:
        begun_at = trio.current_time()
        try:
            _, content = await session.call(endpoint, asks.pop(), max_bytes=MAX_MANIFEST_BYTES)
        except (DeniedError, NotThereError):
            if not may_refuse:
                raise
            content = b""
        if (seconds := trio.current_time() - begun_at) >= LATE:
            what = f"{endpoint.host} takes {seconds:.0f} s for an answer"
            return what, "look at that server, and at what stands between"
        asks += _next(name.repository, content)
    return f"{endpoint.host} gives it now", ""


def _next(repository: str, content: bytes) -> Iterator[Ask]:
    """Yield what containerd asks for once it has a manifest or an index; nothing after a config."""
    try:
        manifest = parse_manifest_untrusted(content)
    except InvalidManifestError:
        return
    if (entry := choose(manifest.manifests, platform_of_machine(platform.machine()))) is not None:
        yield manifest_ask("GET", repository, entry.descriptor.digest)
    elif manifest.config is not None:
        yield blob_ask(repository, manifest.config.digest)
