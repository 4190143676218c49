"""The model's gRPC services, as a channel that passes messages without encoding them."""

import json
import math
from collections import deque
from functools import partial
from types import SimpleNamespace

import grpc
import trio
from google.protobuf.any_pb2 import Any
from google.protobuf.empty_pb2 import Empty
from google.protobuf.timestamp_pb2 import Timestamp

from simulation.clock import block_on
from simulation.content import NAMESPACE, DigestMismatchError, Naming, Record
from simulation.pulls import DISK_SECONDS
from simulation.registry import diff_id_of
from spegel_gossip.stores.containerd.api import (
    containers_pb2,
    content_pb2,
    cri_pb2,
    diff_pb2,
    events_pb2,
    images_pb2,
    introspection_pb2,
    leases_pb2,
    namespaces_pb2,
    snapshots_pb2,
    types_pb2,
    version_pb2,
)
from spegel_gossip.stores.containerd.copies.records import SPARE_LABEL

Code = grpc.StatusCode


@grpc.Call.register
class CallError(grpc.RpcError):
    def code(self):
        return self.args[0]

    def details(self):
        return self.args[1] if len(self.args) > 1 else self.args[0].name


class _Call:
    """One call. As an iterator it is a response stream."""

    def __init__(self, channel, timeout, metadata):
        self._channel, self._containerd = channel, channel.containerd
        self._deadline = trio.current_time() + (timeout or math.inf)
        self._is_cancelled = False
        self.lease = dict(metadata).get("containerd-lease")
        self.responses = None

    def __iter__(self):
        return self

    def __next__(self):
        self.wait()
        return next(self.responses)

    def cancel(self):
        self._is_cancelled = True
        self._containerd.changed.unpark_all()
        if not self.responses.gi_running:
            self.responses.close()

    def wait(self, is_ready=lambda: True, until=math.inf):
        """Block while containerd is frozen, and until `is_ready` or the time `until`."""
        while True:
            now = trio.current_time()
            if self._is_cancelled or self._channel.is_closed:
                raise CallError(Code.CANCELLED)
            if not self._containerd.is_running:
                raise CallError(Code.UNAVAILABLE)
            if now >= self._deadline:
                raise CallError(Code.DEADLINE_EXCEEDED)
            if not self._containerd.is_frozen and (is_ready() or now >= until):
                return
            block_on(self._park, min(self._deadline, until if until > now else math.inf))

    def work(self, function):
        """Block while containerd runs an async function. It runs apart from the mirror's CPU limit."""
        scope, done = trio.CancelScope(), trio.Event()

        async def run():
            with scope:
                await function()
            done.set()
            self._containerd.changed.unpark_all()

        if self._containerd.is_full:
            raise CallError(Code.UNKNOWN)
        trio.lowlevel.spawn_system_task(run)
        try:
            self.wait(done.is_set)
        finally:
            scope.cancel()

    async def _park(self, deadline):
        with trio.move_on_at(deadline):
            await self._containerd.changed.park()


class Channel:
    """Each gRPC method `/package.Service/Method` is the method `service_method` here."""

    def __init__(self, puller, hosts_dir):
        """The mirror's calls use the CPUs and the disk of the `puller`."""
        self.containerd, self._puller, self._hosts_dir = puller.containerd, puller, hosts_dir
        self.is_closed = False

    def close(self):
        self.is_closed = True
        self.containerd.changed.unpark_all()

    def unary_unary(self, path, **_codecs):
        method = partial(self._call, path)
        method.future = lambda *_, **__: SimpleNamespace(result=_refuse_test_pull, cancel=lambda: None)
        return method

    def unary_stream(self, path, **_codecs):
        return partial(self._stream, path)

    def stream_stream(self, path, **_codecs):
        return _refuse_test_pull if ".streaming." in path else self.unary_stream(path)

    def _call(self, path, request, timeout=None, metadata=()):
        call = _Call(self, timeout, metadata)
        call.wait()
        return self._handler(path)(request, call)

    def _stream(self, path, request, timeout=None, metadata=()):
        call = _Call(self, timeout, metadata)
        call.responses = self._handler(path)(request, call)
        return call

    def _handler(self, path):
        return getattr(self, path.rpartition(".")[2].replace("/", "_").lower())

    def version_version(self, _request, _call):
        return version_pb2.VersionResponse(version=f"v{self.containerd.version}")

    def namespaces_list(self, _request, _call):
        return namespaces_pb2.ListNamespacesResponse(namespaces=[{"name": NAMESPACE}])

    def introspection_plugins(self, request, _call):
        plugins = {
            "content": {"root": self.containerd.directory},
            "snapshotter": {"root": self.containerd.snapshot_directory},
            "transfer": {"destination_policy": "enforce"} if self.containerd.has_destination_policy else {},
        }
        found = [exports for kind, exports in plugins.items() if f".{kind}.v1" in request.filters[0]]
        return introspection_pb2.PluginsResponse(
            plugins=[{"id": "overlayfs", "exports": one} for one in found]
        )

    def runtimeservice_status(self, _request, _call):
        config = {
            "registry": {"configPath": self._hosts_dir},
            "containerd": {"discardUnpackedLayers": self.containerd.discards_layers},
        }
        return cri_pb2.StatusResponse(info={"config": json.dumps(config)})

    def containers_list(self, _request, _call):
        return containers_pb2.ListContainersResponse()

    def runtimeservice_listcontainers(self, _request, _call):
        return cri_pb2.ListContainersResponse()

    def imageservice_listimages(self, _request, _call):
        return cri_pb2.ListImagesResponse()  # The mirror only looks for pinned images.

    def imageservice_imagefsinfo(self, _request, _call):
        disk = {"fs_id": {"mountpoint": self.containerd.snapshot_directory}}
        return cri_pb2.ImageFsInfoResponse(image_filesystems=[disk])

    def events_subscribe(self, _request, call):
        self.containerd.subscribers.append(queue := deque())

        def envelopes():
            while True:
                call.wait(lambda: queue)
                topic, subject = queue.popleft()
                is_blob = topic.startswith("/content/")
                event = events_pb2.ContentEvent(**subject) if is_blob else images_pb2.ImageEvent(name=subject)
                yield types_pb2.Envelope(topic=topic, event=Any(value=event.SerializeToString()))

        return envelopes()

    def content_info(self, request, _call):
        return content_pb2.InfoResponse(
            info=_info(request.digest, _find(self.containerd.blobs, request.digest))
        )

    def content_list(self, request, _call):
        labels = {text.removeprefix("labels.").strip('"') for text in request.filters}
        found = [_info(*entry) for entry in self.containerd.blobs.items() if labels <= entry[1].labels.keys()]
        yield content_pb2.ListContentResponse(info=found)

    def content_update(self, request, _call):
        blob = _find(self.containerd.blobs, request.info.digest)
        blob.labels = {key: text for key, text in (blob.labels | dict(request.info.labels)).items() if text}
        return content_pb2.UpdateResponse()

    def content_liststatuses(self, _request, _call):
        ingests = self.containerd.ingests.values()
        statuses = [{"ref": one.ref, "offset": one.offset, "total": one.total} for one in ingests]
        return content_pb2.ListStatusesResponse(statuses=statuses)

    def content_abort(self, request, _call):
        _find(self.containerd.ingests, request.ref).abort()
        return Empty()

    def content_write(self, requests, call):
        containerd, first = self.containerd, next(requests)
        if first.expected in containerd.blobs:
            _find(containerd.leases, call.lease).add(first.expected)
            raise CallError(Code.ALREADY_EXISTS)
        call.work(partial(self._puller.use_disk, seconds=DISK_SECONDS))
        _find(containerd.leases, call.lease)
        ingest = containerd.open_ingest(first.ref, first.expected, first.total, call.lease)
        try:
            yield content_pb2.WriteContentResponse(offset=ingest.offset)
            for request in requests:
                if data := request.data:
                    call.work(partial(self._puller.store, len(data)))
                    ingest.write([data])
                if request.action == content_pb2.COMMIT:
                    call.work(partial(self._puller.use_disk, seconds=DISK_SECONDS))
                    _find(containerd.ingests, first.ref)
                    _find(containerd.leases, call.lease)
                    exists = first.expected in containerd.blobs
                    ingest.commit(call.lease)
                    if exists:
                        raise CallError(Code.ALREADY_EXISTS)
                yield content_pb2.WriteContentResponse(offset=ingest.offset)
        except DigestMismatchError as error:
            raise CallError(Code.FAILED_PRECONDITION) from error
        finally:
            ingest.close()

    def images_get(self, request, _call):
        return images_pb2.GetImageResponse(
            image=_image(request.name, _find(self.containerd.images, request.name))
        )

    def images_list(self, _request, _call):
        return images_pb2.ListImagesResponse(
            images=[_image(*entry) for entry in self.containerd.images.items()]
        )

    def images_create(self, request, _call):
        image, target = request.image, request.image.target
        if image.name in self.containerd.images:
            raise CallError(Code.ALREADY_EXISTS)
        descriptor = {"mediaType": target.media_type, "digest": target.digest, "size": target.size}
        self.containerd.put_image(image.name, descriptor, dict(image.labels))
        label = image.labels.get(SPARE_LABEL)
        name, digest, *_ = json.loads(label) if label else (image.name, target.digest)
        self.containerd.namings.append(Naming(trio.current_time(), image.name, name, digest, True))
        return images_pb2.CreateImageResponse()

    def images_delete(self, request, _call):
        _find(self.containerd.images, request.name)
        self.containerd.delete_image(request.name)
        return Empty()

    def leases_create(self, request, _call):
        if request.id in self.containerd.leases:
            raise CallError(Code.ALREADY_EXISTS)
        self.containerd.leases[request.id] = set()
        return leases_pb2.CreateResponse()

    def leases_delete(self, request, _call):
        _find(self.containerd.leases, request.id)
        self.containerd.delete_lease(request.id)
        return Empty()

    def snapshots_usage(self, request, _call):
        return snapshots_pb2.UsageResponse(size=_find(self.containerd.snapshots, request.key).size)

    def snapshots_list(self, _request, _call):
        active = [entry for entry in self.containerd.snapshots.items() if entry[0].startswith("extract-")]
        yield snapshots_pb2.ListResponse(
            info=[{"name": key, "created_at": _time(one.at)} for key, one in active]
        )

    def snapshots_prepare(self, request, call):
        snapshots, lease = self.containerd.snapshots, _find(self.containerd.leases, call.lease)
        if (target := request.labels.get("containerd.io/snapshot.ref")) in snapshots:
            lease.add(target)
            raise CallError(Code.ALREADY_EXISTS)
        if request.parent:
            _find(snapshots, request.parent)
        lease.add(request.key)
        snapshots[request.key] = Record(self.containerd.wall_clock(), parent=request.parent)
        directory = f"{self.containerd.snapshot_directory}/snapshots/{len(self.containerd.prepared)}"
        self.containerd.prepared.append(request.key)
        return snapshots_pb2.PrepareResponse(mounts=[directory.encode()])

    def diff_apply(self, request, call):
        containerd, digest = self.containerd, request.diff.digest
        key = containerd.prepared[int(request.mounts[0].rpartition(b"/")[2])]
        size = _find(containerd.blobs, digest).size
        call.work(partial(self._puller.unpack, digest, size, "mirror"))
        _find(containerd.snapshots, key).size = size
        containerd.unflushed.add(key)
        return diff_pb2.ApplyResponse(applied={"digest": diff_id_of(digest)})

    def snapshots_commit(self, request, call):
        snapshots = self.containerd.snapshots
        _find(self.containerd.leases, call.lease).add(request.name)
        if request.name in snapshots:
            raise CallError(Code.ALREADY_EXISTS)
        snapshots[request.name] = _find(snapshots, request.key)
        if request.key in self.containerd.unflushed:
            self.containerd.unsafe_commits.append(request.name)
        return self.snapshots_remove(request, call)

    def snapshots_remove(self, request, _call):
        _find(self.containerd.snapshots, request.key)
        del self.containerd.snapshots[request.key]
        return Empty()


def _refuse_test_pull(*_request, **_options):
    """The model cannot pull by digest, so it responds like a containerd that lacks the service."""
    raise CallError(Code.UNIMPLEMENTED, "unknown service for test pulls")


def _find(table, key):
    if key not in table:
        raise CallError(Code.NOT_FOUND)
    return table[key]


def _time(at):
    return Timestamp(seconds=int(at), nanos=int(at % 1 * 1e9))


def _info(digest, blob):
    return content_pb2.Info(digest=digest, size=blob.size, labels=blob.labels, created_at=_time(blob.at))


def _image(name, image):
    target = {("media_type" if key == "mediaType" else key): value for key, value in image.target.items()}
    return images_pb2.Image(name=name, labels=image.labels, target=target, updated_at=_time(image.at))
