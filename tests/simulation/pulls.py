"""The model of a pull through containerd's CRI plugin. `tests/e2e/harness` holds it to the real one."""

import itertools
import json
import math
import re
from collections import Counter, defaultdict
from contextlib import asynccontextmanager, closing, nullcontext, suppress
from dataclasses import dataclass, field
from urllib.parse import urlsplit

import trio

from simulation.content import DigestMismatchError, Record, chain_of
from simulation.messages import Connection, Request, UnexpectedEofError
from simulation.network import LOOPBACK, MBIT, MemoryEnd
from simulation.registry import INDEX, LOGIN, MANIFEST
from simulation.scenario import Node
from spegel_gossip.admission.entry import COOKIE

WRITE_BYTES = 1 << 20
MAX_EMPTY_RESPONSES = 3
DIAL_TIMEOUT = 30
SAMPLE_BYTES = 2 << 20
"""A download of this size shows a mirror how fast the registry is."""

DISK_SECONDS = 0.003
"""The time for opening or committing a blob, which containerd's database does one at a time."""

PROGRESS_INTERVAL = 0.3
"""Each pull lists all of containerd's ingests this often, once its name is resolved."""

INFLATION = 2
"""The size of an unpacked layer, relative to its download."""

FLUSH_SECONDS, DIRTY_SHARE, MAX_DIRTY_BYTES = 0.02, 0.25, 8 << 20
"""A flush occupies the disk for this time, and writes this share of the bytes since the last one again."""


class PullError(Exception):
    def __init__(self, text, rank=1):
        """A failed resolve reports its first error of the highest `rank`."""
        super().__init__(text)
        self.rank = rank


@dataclass
class Read:
    """One request for the last `size` bytes of a blob."""

    size: int
    started_at: float
    received_at: float
    ended_at: float = math.inf

    def end(self):
        self.ended_at = min(self.ended_at, trio.current_time())


@dataclass
class Log:
    """Where a pull has spent its time."""

    paths: set = field(default_factory=set)
    """The name and the blobs that were requested."""
    reads: list = field(default_factory=list)
    """Each `Read` from the mirror."""
    queued: list = field(default_factory=list)
    """The start and end of each wait for a slot or a blob, while the node had another pull."""


class Puller:
    def __init__(self, containerd, network, mirror, trace, node=Node()):  # noqa: B008 - immutable
        """`mirror` is the address that hosts.toml lists before each registry, if any."""
        self.containerd, self.network, self.mirror, self.trace = containerd, network, mirror, trace
        self.locks = defaultdict(trio.Lock)
        self.started = set()
        """The digests whose download has begun."""
        self.fetched = Counter()
        """The bytes of each blob that did not come from the mirror."""
        self.caches = {}
        """For each registry with other hosts in hosts.toml: the path below `/v2`, by the host's name."""
        self.measured = set()
        """The registries that have sent `SAMPLE_BYTES` in one response."""
        self.unpacked = Counter()
        """The compressed bytes of each blob that were unpacked, for pulls or for the mirror."""
        self.running = 0
        self.listed = 0.0
        """How many ingests the pulls have listed for their progress reports. That costs no time here."""
        self._reporting, self._counted_at = 0, 0.0
        self._unpacking = Counter()
        self._dirty = 0
        self._synced_at = 0
        self._numbers = itertools.count()
        self._node, self._shared_slots = node, trio.Semaphore(node.slots)
        self._hashing = trio.StrictFIFOLock()

    def count_listings(self, *, reporting=0):
        """Call this before the ingests change, and with each change of the number of resolved pulls."""
        seconds, self._counted_at = trio.current_time() - self._counted_at, trio.current_time()
        self.listed += self._reporting * len(self.containerd.ingests) * seconds / PROGRESS_INTERVAL
        self._reporting += reporting

    async def store(self, size):
        if seconds := size / (self._node.ingest * MBIT):
            async with self._hashing:
                await self.containerd.use_cpu(seconds)
        await self.use_disk(size=size)

    async def unpack(self, digest, size, client="pull"):
        """Each pull has a CPU of its own, which it shares with the layers that the "mirror" unpacks."""
        self._unpacking[client] += 1
        try:
            for offset in range(0, size, WRITE_BYTES):
                count = min(WRITE_BYTES, size - offset)
                sharers = self._unpacking["mirror"] + (self._unpacking["pull"] > 0)
                await self.containerd.use_cpu(sharers * count / (self._node.unpack * MBIT))
                await self.use_disk(size=INFLATION * count)
                self.unpacked[digest] += count
        finally:
            self._unpacking[client] -= 1

    async def write_back(self):
        dirty, self._dirty = self._dirty, 0
        await self.use_disk(seconds=FLUSH_SECONDS + dirty / (self._node.disk * MBIT))

    async def flush(self, number):
        """Write the snapshot with this directory to disk."""
        flushed = self.containerd.unflushed & {self.containerd.prepared[number]}
        await self.write_back()
        self.containerd.unflushed -= flushed

    async def use_disk(self, *, seconds=0, size=0):
        await self.containerd.wait_until_thawed("disk")
        self._dirty = min(MAX_DIRTY_BYTES, self._dirty + DIRTY_SHARE * size)
        if seconds := seconds + size / (self._node.disk * MBIT):
            self._synced_at = max(self._synced_at, trio.current_time()) + seconds
            await trio.sleep_until(self._synced_at)

    async def pull(self, name, *, has_login=False, on_resolved=lambda _host: None, log=None):
        """Return the digest that the name resolves to, or raise `PullError`."""
        containerd, lease = self.containerd, f"pull-{next(self._numbers)}"
        await containerd.wait_until_thawed()
        slots = self._shared_slots if containerd.release >= (2, 1) else trio.Semaphore(self._node.slots)
        containerd.leases[lease] = set()  # A cancelled pull keeps its lease, and so its ingests.
        failure = None
        self.running += 1
        try:
            with closing(_Pull(self, name, lease, slots, has_login, log or Log())) as pull:
                digest = await pull.run(on_resolved)
        except* (PullError, DigestMismatchError) as group:
            failure = group
        finally:
            self.running -= 1
        while isinstance(failure, ExceptionGroup):
            failure = failure.exceptions[0]
        self.network.clock.call_at(trio.current_time() + 0.1, containerd.delete_lease, lease)
        if failure is not None:
            raise PullError(str(failure))
        return digest


class _Pull:
    def __init__(self, puller, name, lease, slots, has_login, log):
        self._puller, self._containerd, self._log = puller, puller.containerd, log
        self._name, self._lease, self._has_login = name, lease, has_login
        self._registry, _, path = name.partition("/")
        self._repository, _, self._tag = path.partition(":")
        self._paths = puller.caches.get(self._registry, {})
        self._hosts = [*filter(None, [puller.mirror]), *((one, 80) for one in (*self._paths, self._registry))]
        release = self._containerd.release
        # From 2.1 a slot covers one request, and before that a whole blob.
        self._request_slots, self._blob_slots = (slots, None) if release >= (2, 1) else (None, slots)
        self._response_timeout = 30 if release >= (2, 3) else math.inf
        self._idle = defaultdict(list)
        self._tokens = {}
        self._extraction = None
        self._is_resolved = False

    def close(self):
        self._puller.count_listings(reporting=-self._is_resolved)
        self._containerd.snapshots.pop(self._extraction, None)
        self._disconnect()

    def _disconnect(self):
        for connection in itertools.chain(*self._idle.values()):
            connection.end.close()
        self._idle.clear()

    async def run(self, on_resolved):
        containerd = self._containerd
        built = containerd.catalog.parse(await self._resolve(on_resolved))
        self._puller.count_listings(reporting=1)
        self._is_resolved = True
        self._tokens.clear()
        if not containerd.has_destination_policy:
            self._disconnect()  # The downloads get a new HTTP client.
        if built.index:
            await self._fetch(built.index, "index")
        await self._fetch(built.manifest, "manifest")
        containerd.label_manifest(built)
        await self._fetch(built.config, "config")
        await self._unpack(built.layers)
        await containerd.wait_until_thawed()
        containerd.name_image(self._name, built)
        return built.root["digest"]

    async def _unpack(self, layers):
        """Skip each layer that has a snapshot by its turn. The first without one starts the downloads."""
        containerd, chain, arrived = self._containerd, chain_of(layers), {}
        async with trio.open_nursery() as nursery:
            for at, (layer, parent, key) in enumerate(zip(layers, ["", *chain], chain, strict=False)):
                if key not in containerd.snapshots:
                    if not arrived:
                        arrived = {one["digest"]: trio.Event() for one in layers[at:]}
                        nursery.start_soon(self._fetch_layers, layers[at:], arrived)
                    self._extraction = f"extract-{self._lease} {key}"
                    containerd.leases[self._lease].add(self._extraction)
                    containerd.snapshots[self._extraction] = Record(containerd.wall_clock(), parent=parent)
                    await arrived[layer["digest"]].wait()
                    await self._puller.unpack(layer["digest"], layer["size"])
                    del containerd.snapshots[self._extraction]
                    record = Record(containerd.wall_clock(), layer["size"], parent=parent)
                    containerd.snapshots.setdefault(key, record)
                containerd.leases[self._lease].add(key)
            nursery.cancel_scope.cancel()

    async def _resolve(self, on_resolved):
        errors = []
        for host in self._hosts:
            try:
                async with self._request(host, "HEAD", f"manifests/{self._tag}") as (response, _, source):
                    on_resolved(source)
                    return {
                        "mediaType": response.headers["content-type"],
                        "digest": response.headers["docker-content-digest"],
                        "size": int(response.headers["content-length"]),
                    }
            except PullError as error:
                errors.append(error)
        raise max(errors, key=lambda error: error.rank)

    async def _fetch_layers(self, layers, arrived):
        async def fetch(layer):
            try:
                await self._fetch(layer, "layer")
            finally:
                if self._blob_slots:
                    self._blob_slots.release()
            arrived[layer["digest"]].set()

        async with trio.open_nursery() as nursery:
            for layer in layers:
                if self._blob_slots:
                    await self._blob_slots.acquire()
                nursery.start_soon(fetch, layer)

    async def _fetch(self, blob, kind):
        containerd, digest = self._containerd, blob["digest"]
        containerd.leases[self._lease].add(digest)
        async with self._queue_for(self._puller.locks[digest]):
            await containerd.wait_until_thawed()
            if digest not in containerd.blobs:
                await self._puller.use_disk(seconds=DISK_SECONDS)
                self._puller.count_listings()
                ingest = containerd.open_ingest(f"{kind}-{digest}", digest, blob["size"], self._lease)
                self._puller.started.add(digest)
                with closing(ingest):
                    route = "manifests" if kind in {"index", "manifest"} else "blobs"
                    await self._download(ingest, f"{route}/{digest}")
                    await self._puller.use_disk(seconds=DISK_SECONDS)
                    self._puller.count_listings()
                    ingest.commit(self._lease)
                self._puller.trace(f"has {containerd.catalog.labels[digest]}")
        containerd.label_source(digest, self._name)

    async def _download(self, ingest, path):
        buffer, empty_responses = _WriteBuffer(ingest, self._puller.store), 0
        while (offset := buffer.offset) < ingest.total:
            try:
                await self._read_from_first_host(path, buffer)
            except PullError as error:
                if empty_responses:  # containerd drops the error of a request that resumes a response
                    raise PullError(f"short read: expected {ingest.total} bytes but got {offset}") from error
                raise
            # The end of a response that delivered bytes counts as the first empty read.
            empty_responses = empty_responses + 1 if buffer.offset == offset else 1
            if empty_responses > MAX_EMPTY_RESPONSES and buffer.offset < ingest.total:
                raise PullError(f"short read: expected {ingest.total} bytes but got {offset}")

    async def _read_from_first_host(self, path, buffer):
        errors = []
        for host in self._hosts:
            try:
                async with (
                    self._queue_for(self._request_slots or nullcontext()),
                    self._logged(host, buffer) as read,
                    self._request(host, "GET", path, buffer.offset, read) as (response, connection, source),
                ):
                    offset = buffer.offset
                    skipped = offset * (response.status == 200)
                    while data := await connection.read():
                        read.received_at = min(read.ended_at, trio.current_time())
                        await self._containerd.wait_until_thawed()
                        if source != self._puller.mirror:
                            self._puller.fetched[buffer.ingest.digest] += len(data)
                        await buffer.add(data[skipped:])
                        skipped = max(0, skipped - len(data))
            except UnexpectedEofError:
                return
            except ConnectionResetError as error:
                raise PullError("connection reset by peer") from error
            except PullError as error:
                errors.append(error)
            else:
                if buffer.offset < buffer.ingest.total:
                    raise PullError("short read: the response is complete, but the blob is not")
                if source != self._puller.mirror and buffer.offset - offset >= SAMPLE_BYTES:
                    self._puller.measured.add(self._registry)
                return
        raise errors[0]

    @asynccontextmanager
    async def _queue_for(self, resource):
        started_at, is_shared = trio.current_time(), self._puller.running > 1
        async with resource:
            if is_shared or self._puller.running > 1:
                self._log.queued.append((started_at, trio.current_time()))
            yield

    @asynccontextmanager
    async def _logged(self, host, buffer):
        read = Read(buffer.ingest.total - buffer.offset, trio.current_time(), trio.current_time())
        if host == self._puller.mirror:
            self._log.reads.append(read)
        try:
            yield read
        finally:
            read.end()

    @asynccontextmanager
    async def _request(self, host, method, path, offset=0, read=None):
        """Yield a successful response, its connection and its host, after containerd's retries."""
        is_last, statuses = host == self._hosts[-1], []
        retries_5xx = is_last and self._containerd.release >= (2, 1)
        retries_transient = is_last and self._containerd.release >= (2, 3)
        attempts = 5 if self._containerd.release >= (2, 3) else 6
        target = f"/v2{self._paths.get(host[0], '')}/{self._repository}/{path}"
        target += "" if is_last else f"?ns={self._registry}"
        self._log.paths.add(path)
        what = f"{method} {self._containerd.catalog.labels.get(path.partition('/')[2], self._tag)}"
        what += f" from byte {offset}" * bool(offset)
        accepted = f"{MANIFEST}, {INDEX}" if method == "HEAD" else MANIFEST
        headers = {"accept": f"{accepted}, */*"} | ({"range": f"bytes={offset}-"} if offset else {})
        while True:
            try:
                response, connection, source = await self._follow(host, method, target, headers, what, read)
            except (OSError, trio.TooSlowError) as error:
                self._puller.trace(f"{what}: {str(error) or 'timeout'}")
                statuses.append(0)
                is_transient = isinstance(error, trio.TooSlowError | UnexpectedEofError)
                if not (retries_transient and is_transient and len(statuses) < attempts):
                    raise PullError(f"failed to do request: {str(error) or 'timeout'}") from error
                await trio.sleep(0.05)
                continue
            try:
                if response.status < 300:
                    yield response, connection, source
                    return
                await _read_all(connection)
            finally:
                self._release(source, connection)
            status, is_repeated = response.status, statuses[-1:] == [response.status]
            statuses.append(status)
            challenge = response.headers.get("www-authenticate", "")
            is_final = len(statuses) >= attempts or (is_repeated and "error=" in challenge)
            if status == 401 and source in self._hosts and not is_final:
                self._tokens[source] = await self._log_in(source, challenge)
            elif status == 401:
                raise PullError("pull access denied")
            elif len(statuses) >= attempts or not (
                status in {408, 429} or (status in {500, 503, 504} and retries_5xx and not is_repeated)
            ):
                raise PullError("not found", 2) if status == 404 else PullError(f"status {status}", 3)

    async def _follow(self, host, method, target, headers, what, read):
        """Send one request, and follow its redirects."""
        stays_on_loopback = self._containerd.has_destination_policy and host[0] == LOOPBACK
        while True:
            role = {self._hosts[-1]: "registry", self._puller.mirror: "mirror"}.get(host)
            role = role or ("cache" if host in self._hosts else "CDN")
            token = {"authorization": f"Bearer {self._tokens[host]}"} if host in self._tokens else {}
            cookie = {"cookie": COOKIE} if host == self._puller.mirror else {}
            request = Request(method, target, headers | token | cookie)
            response, connection = await self._round_trip(host, request)
            self._puller.trace(f"{what} at the {role}: {response.status}")
            if response.status != 307:
                return response, connection, host
            await _read_all(connection)
            self._release(host, connection)
            if read is not None:
                read.end()
            url = urlsplit(response.headers["location"])
            if url.scheme != "http":
                raise PullError(f"failed to do request: {response.headers['location']}")
            if stays_on_loopback and url.hostname != LOOPBACK:
                raise PullError("failed to do request: destination policy: callscreen: blocked")
            headers = headers | {"referer": f"http://{host[0]}{target}"}
            host, target = (url.hostname, url.port or 80), url._replace(scheme="", netloc="").geturl()

    async def _log_in(self, source, challenge):
        realm = urlsplit(re.search(r'realm="([^"]+)', challenge)[1])
        host, target = (realm.hostname, realm.port or 80), realm._replace(scheme="", netloc="").geturl()
        if self._has_login and source == self._puller.mirror:
            form = b"username=user&password=password"
            request = Request("POST", target, {"content-length": len(form)}, form)
        else:
            request = Request("GET", target, {"authorization": LOGIN} if self._has_login else {})
        try:
            response, connection = await self._round_trip(host, request)
        except (OSError, trio.TooSlowError) as error:
            raise PullError("failed to fetch a token") from error
        try:
            body = await _read_all(connection)
        finally:
            self._release(host, connection)
        if response.status != 200:
            raise PullError(f"failed to fetch a token: status {response.status}")
        document = json.loads(body)
        return document.get("token") or document["access_token"]

    async def _round_trip(self, host, request):
        request.headers |= {
            "host": f"{host[0]}:{host[1]}",
            "user-agent": f"containerd/v{self._containerd.version}",
        }
        await self._containerd.wait_until_thawed()
        while True:
            if is_reused := bool(self._idle[host]):
                connection = self._idle[host].pop()
            else:
                with trio.fail_after(DIAL_TIMEOUT):
                    connection = Connection(await self._puller.network.connect(*host, MemoryEnd))
            try:
                with trio.fail_after(self._response_timeout):
                    return await connection.request(request), connection
            except BaseException as error:
                connection.end.close()
                if not (is_reused and isinstance(error, ConnectionError)):
                    raise

    def _release(self, host, connection):
        if connection.is_reusable:
            self._idle[host].append(connection)
        else:
            connection.end.close()


class _WriteBuffer:
    """containerd writes a blob in steps of 1 MiB."""

    def __init__(self, ingest, store):
        self.ingest, self.offset, self._store = ingest, ingest.offset, store
        self._chunks = []

    async def add(self, data):
        while data:
            room = self.ingest.offset + WRITE_BYTES - self.offset
            self._chunks.append(data[:room])
            self.offset += len(self._chunks[-1])
            if len(data) >= room or self.offset >= self.ingest.total:
                await self._store(self.offset - self.ingest.offset)
                self.ingest.write(self._chunks)
                self._chunks = []
            data = data[room:]


async def _read_all(connection):
    body = b""
    with suppress(ConnectionError):
        while data := await connection.read():
            body += data
    return body
