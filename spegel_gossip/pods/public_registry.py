"""Sends requests for a base to the registry itself, without a login.

Each request is a probe that may keep what it finds. It therefore takes containerd's route, with its proxy,
CAs and destination policy. It skips the hosts for which hosts.toml has a login, and the caches, because both
may serve private images.
"""

import math
import re
from collections.abc import AsyncIterable, Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

import trio

from spegel_gossip.admission.names import shows_public_access
from spegel_gossip.endpoint.keyless import PUBLIC_INTERVAL
from spegel_gossip.oci.manifest import MAX_MANIFEST_BYTES
from spegel_gossip.oci.reference import Reference, repository_of
from spegel_gossip.pods import metrics
from spegel_gossip.pods.background import Background
from spegel_gossip.probes.all_hosts import RegistryProber
from spegel_gossip.probes.one_host import probe_host
from spegel_gossip.probes.results import (
    NO_RESULT,
    PROBE_PATIENCE,
    PROBE_WAIT,
    BodyReader,
    ProbeKind,
    ProbeOutcome,
    ProbeResult,
)
from spegel_gossip.probes.sample import NOISE, SAMPLE_BYTES
from spegel_gossip.util.bounded import BoundedTable

MAX_REPOSITORIES: Final = 256
"""At the limit, the least recent repository needs a new token, or the least recent registry a new sample."""

SAMPLE_INTERVAL: Final = 3_600.0

NO_PUBLIC_HOST: Final = "hosts.toml lists only caches, or hosts with a login"

_NO_RESPONSE: Final = ProbeResult(ProbeOutcome.FAILED, f"no response within {PROBE_WAIT:g} s", is_silent=True)

_CONTENT_RANGE: Final = re.compile(r"bytes (?P<start>[0-9]{1,19})-[0-9]{1,19}/(?P<size>[0-9]{1,19})")

type Write = Callable[[bytes], Awaitable[None]]


class PublicRegistry:
    def __init__(
        self, prober: RegistryProber, background: Background, known_rate: Callable[[str], float]
    ) -> None:
        """`known_rate` returns a registry's bytes per second for the nodes' own pulls, or infinity."""
        self._prober = prober
        self._background = background
        self._known_rate = known_rate
        self._sessions: BoundedTable[str, tuple[ProbeResult, float]] = BoundedTable(MAX_REPOSITORIES)
        """For each repository, the latest success with a new token, and its time."""
        self._samples: BoundedTable[str, tuple[float, float]] = BoundedTable(MAX_REPOSITORIES)
        self._silent: dict[str, bool] = {}
        """The listed registries whose blobs have timed out, each with whether it is being asked again."""

    def reuse(self, name: Reference, result: ProbeResult, began_at: float) -> None:
        """Let the next requests for a repository use the host and the token of a probe.

        A token stays valid after its repository has turned private, so it is used only briefly.
        """
        if result.shows_public_repository:
            self._sessions[repository_of(name)] = result, began_at
        elif result.is_refusal:
            self._sessions.pop(repository_of(name), None)

    async def has_public_host(self, registry: str) -> bool:
        return any(map(shows_public_access, await self._prober.endpoints_of(registry)))

    async def find_manifest(self, name: Reference) -> ProbeResult:
        """Send a `HEAD` request, which no registry counts as a pull."""
        with trio.move_on_after(PROBE_WAIT):
            return await self._request(name, ProbeKind.RESOLVE)
        return _NO_RESPONSE

    async def find_blob(self, blob: Reference) -> tuple[ProbeResult, int | None]:
        """Request a blob's first byte, and return the blob's size too.

        A firewall may drop only the mirror's packets to the host that has the blobs. After one timeout, no
        build waits for that host until it has responded to a request in the background.
        """
        if blob.registry not in self._silent:
            return await self._find_blob(blob)
        if not self._silent[blob.registry]:
            self._silent[blob.registry] = True
            self._background.start_soon(partial(self._find_blob, blob))
        return _NO_RESPONSE, None

    async def _find_blob(self, blob: Reference) -> tuple[ProbeResult, int | None]:
        reader, result = _SizeReader(), _NO_RESPONSE
        with trio.move_on_after(PROBE_WAIT):
            result = await self._request(blob, ProbeKind.BLOB, reader)
        if result.has_timed_out:
            self._silent[blob.registry] = False
        else:
            self._silent.pop(blob.registry, None)
        if result.status == 416:  # An empty blob has no first byte.
            return replace(result, outcome=ProbeOutcome.FOUND), 0
        return result, reader.size

    async def download_manifest(self, manifest: Reference) -> tuple[ProbeResult, bytes]:
        """The caller must verify the content."""
        reader = _ManifestReader()
        return await self._request(manifest, ProbeKind.MANIFEST, reader), bytes(reader.content)

    async def download_blob(self, blob: Reference, *, start: int, size: int, write: Write) -> ProbeResult:
        """Pass a blob's bytes from `start` on to `write`. They end early if the download fails."""
        return await self._request(blob, ProbeKind.BLOB, _BlobReader(start, size, write))

    def rate(self, registry: str) -> float:
        """Return the bytes per second that a registry would send, or 0 if that is unknown."""
        known = self._known_rate(registry)
        _, sampled = self._samples.get(registry, (0.0, 0.0))
        return sampled if known == math.inf else max(known, sampled)

    def measure(self, blob: Reference) -> None:
        """Time the beginning of a blob in the background, unless its registry has a recent sample."""
        sampled_at, rate = self._samples.get(blob.registry, (-math.inf, 0.0))
        if trio.current_time() >= sampled_at + SAMPLE_INTERVAL:
            self._samples[blob.registry] = trio.current_time(), rate
            self._background.start_soon(partial(self._sample, blob))

    async def _sample(self, blob: Reference) -> None:
        result = await self._request(blob, ProbeKind.SAMPLE)
        if result.outcome is ProbeOutcome.FOUND:
            self._samples[blob.registry] = trio.current_time(), min(result.rate, SAMPLE_BYTES / NOISE)

    async def _request(
        self, name: Reference, kind: ProbeKind, reader: BodyReader | None = None
    ) -> ProbeResult:
        try:
            view = await self._prober.view(name.registry)
        except (OSError, ValueError) as exc:
            return replace(NO_RESULT, detail=f"cannot read the registry's hosts.toml: {exc}")
        hosts = [one for one in view.endpoints if shows_public_access(one)]
        session, since = self._sessions.get(repository_of(name), (NO_RESULT, -math.inf))
        if session.endpoint in hosts and trio.current_time() < since + PUBLIC_INTERVAL:
            result = await probe_host(
                view, session.endpoint, name, kind, _ignore, repeats=session, reader=reader
            )
            if result.outcome is not ProbeOutcome.DENIED:  # Otherwise the token may have expired.
                return result
        result, began_at = replace(NO_RESULT, detail=NO_PUBLIC_HOST), trio.current_time()
        for host in hosts:
            result = await probe_host(view, host, name, kind, _ignore, reader=reader)
            if not result.is_not_tls:  # k3s and Talos list a plain HTTP registry under both schemes.
                break
        self.reuse(name, result, began_at)
        return result


def _ignore(_progress: ProbeResult) -> None:
    pass


def _extent(status: int, headers: Mapping[str, str]) -> tuple[int, int | None]:
    """Return the offset at which a response begins, and the whole blob's size if the response tells it."""
    if status == 206 and (match := _CONTENT_RANGE.fullmatch(headers.get("content-range", ""))):
        return int(match["start"]), int(match["size"])
    length = headers.get("content-length")
    return 0, None if length is None else int(length)


async def _read_all(body: AsyncIterable[bytes], write: Write, *, limit: int) -> None:
    """Pass on a body until it ends, stalls or exceeds `limit`. The time in `write` is not a stall."""
    with trio.move_on_after(PROBE_PATIENCE) as stall:
        async for chunk in body:
            stall.deadline = math.inf
            metrics.FETCHED_BYTES.labels("registry").inc(len(chunk))
            if (limit := limit - len(chunk)) < 0:
                return
            await write(chunk)
            stall.deadline = trio.current_time() + PROBE_PATIENCE


@dataclass(slots=True)
class _SizeReader:
    size: int | None = None
    byte_range = "bytes=0-0"

    async def read(self, status: int, headers: Mapping[str, str], _body: AsyncIterable[bytes]) -> None:
        _, self.size = _extent(status, headers)


@dataclass(slots=True)
class _ManifestReader:
    content: bytearray = field(default_factory=bytearray)
    byte_range = ""

    async def read(self, _status: int, _headers: Mapping[str, str], body: AsyncIterable[bytes]) -> None:
        async def append(chunk: bytes) -> None:
            self.content += chunk

        await _read_all(body, append, limit=MAX_MANIFEST_BYTES)


@dataclass(slots=True)
class _BlobReader:
    start: int
    size: int
    write: Write

    @property
    def byte_range(self) -> str:
        return f"bytes={self.start}-"

    async def read(self, status: int, headers: Mapping[str, str], body: AsyncIterable[bytes]) -> None:
        offset, size = _extent(status, headers)

        async def write_from_start(chunk: bytes) -> None:  # A registry may ignore the range.
            nonlocal offset
            wanted = chunk[max(0, self.start - offset) :]
            offset += len(chunk)
            if wanted:
                await self.write(wanted)

        if offset <= self.start and size == self.size:
            await _read_all(body, write_from_start, limit=self.size - offset)
