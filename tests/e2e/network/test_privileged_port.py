"""The security page's remedy for a process that takes the port of a mirror that is down."""

import pytest

from lab import images
from lab import node as lab_node
from lab.registry import HOST

pytestmark = pytest.mark.matrix

PORT = 950
AS_NOBODY = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "--")
LISTEN = 'print IO::Socket::INET->new(LocalAddr => "127.0.0.1:$ARGV[0]", Listen => 1) ? "listening" : $!'


def test_the_mirror_serves_on_a_port_that_an_ordinary_user_cannot_take(lab, monkeypatch):
    holder, reader, _ = lab.nodes
    assert [
        reader.namespace.run(*AS_NOBODY, "perl", "-MIO::Socket::INET", "-e", LISTEN, str(port))
        for port in (lab_node.MIRROR_PORT, PORT)
    ] == ["listening", "Permission denied"]

    only_binding = ("setpriv", "--no-new-privs", "--bounding-set=-all,+net_bind_service", "--")
    monkeypatch.setattr(lab_node, "_AS_IN_A_CONTAINER", only_binding)
    for node in (holder, reader):
        hosts = node.hosts / HOST / "hosts.toml"
        hosts.write_text(hosts.read_text().replace(f":{lab_node.MIRROR_PORT}", f":{PORT}"))
    lab.start_nodes(f"--registry-listen=127.0.0.1:{PORT}", nodes=[holder, reader])
    image = images.image(950, [100_000])
    name = lab.registry.push(image, "team/app", "v1")
    holder.containerd.pull(name)
    for digest in image.digests:
        reader.wait_holders(digest, holder.name)
    lab.registry.forget()

    reader.containerd.pull(name)

    assert reader.containerd.wrong_digests(image.digests) == []
    assert lab.registry.blob_bytes(image) == 0
