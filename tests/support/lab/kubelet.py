"""Image pulls through CRI, with the credentials that a kubelet takes from a pull secret."""

import time
from contextlib import contextmanager
from dataclasses import dataclass, field

import grpc
from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet
from google.protobuf.wrappers_pb2 import BytesValue

from lab.process import WAIT_TIMEOUT, wait_until
from spegel_gossip.stores.containerd.api import cri_pb2


@dataclass(frozen=True)
class PullOutcome:
    image_id: str | None
    """The digest of the image's config; None if the pull failed."""

    error: str = field(default="", compare=False)


def _field(number, data):
    # The product's own messages lack some calls, so their fields are encoded here.
    return bytes([number << 3 | 2]) + BytesValue(value=data).SerializeToString()[1:]


def _connect(containerd):
    options = [("grpc.default_authority", "localhost"), ("grpc.use_local_subchannel_pool", 1)]
    return grpc.insecure_channel(f"unix:{containerd.socket}", options=options)


def _call(containerd, method, request):
    with _connect(containerd) as channel:
        return channel.unary_unary(f"/runtime.v1.ImageService/{method}")(request, timeout=4 * WAIT_TIMEOUT)


def enable_cri(nodes):
    """Restart the nodes' containerds with the CRI plugin, and wait until it serves."""
    for node in nodes:
        node.containerd.kill()
        node.containerd.has_cri = True
        node.containerd.begin_start()
    for node in nodes:
        wait_until(lambda one=node: _is_serving(one.containerd), what="CRI", logs=[node.containerd.log])


def _is_serving(containerd):
    try:
        _call(containerd, "ListImages", b"")
    except grpc.RpcError:
        return False
    return True


@contextmanager
def pulling(node, reference, login=None):
    """Begin a pull, and yield its future. The end of the block cancels it."""
    request = _field(1, _field(1, reference.encode()))
    if login is not None:
        request += _field(2, _field(1, login[0].encode()) + _field(2, login[1].encode()))
    with _connect(node.containerd) as channel:
        method = channel.unary_unary("/runtime.v1.ImageService/PullImage")
        yield method.future(request, timeout=4 * WAIT_TIMEOUT)


def outcome_of(future):
    try:
        return PullOutcome(cri_pb2.PullImageResponse.FromString(future.result()).image_ref)
    except grpc.RpcError as error:
        return PullOutcome(None, error.details())


def pull(node, reference, login=None):
    with pulling(node, reference, login) as future:
        return outcome_of(future)


def back_off():
    """Wait as long as the kubelet does before its first retry."""
    time.sleep(10)  # the mirror tells a retry from a parallel pull by this pause


def remove(node, reference):
    """Remove an image under all of its names, as the kubelet's garbage collection does."""
    _call(node.containerd, "RemoveImage", _field(1, _field(1, reference.encode())))


def _values(message, number):
    return [one.data for one in UnknownFieldSet(Empty.FromString(message)) if one.field_number == number]


def names(node, reference):
    """Return the tags and then the digests that CRI reports for an image, or None if it has no such image."""
    response = _call(node.containerd, "ImageStatus", _field(1, _field(1, reference.encode())))
    for image in _values(response, 1):
        return [name.decode() for name in (*_values(image, 2), *_values(image, 3))]
    return None
