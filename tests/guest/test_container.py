"""The image under the chart's limits. cgroup v2 charges socket buffers to the container."""

import pytest

from guest import containerd, pod
from lab import images, kubelet
from lab.images import MIB

CONFIG = """version = 2
[plugins."io.containerd.grpc.v1.cri".registry]
config_path = "/etc/containerd/certs.d"
"""
PULLS, LAYERS = 4, [64 * MIB] * 3


@pytest.fixture
def _mirror(guest, peer):
    # The receive buffers of recent kernels, and the total in pages that a node with 32 GiB allows.
    guest.run(f"sysctl net.ipv4.tcp_rmem='4096 131072 {32 * MIB}' net.ipv4.tcp_mem='393216 524288 786432'")
    containerd.start_anew(guest, "/usr/bin/containerd", CONFIG, has_mirror_image=True)
    # Under emulation every pull is late, and all bytes must pass through the mirror.
    pod.start(guest, "--no-bypass-slow-peers", seed=peer.address)
    yield
    print(guest.run(f"tail -n 40 {pod.LOG}; {containerd.CTR} tasks rm --force mirror"))


@pytest.mark.usefixtures("_mirror")
def test_simultaneous_pulls_from_a_fast_peer_stay_within_the_memory_limit(lab, guest, peer):
    names = [lab.registry.push(images.image(10 + n, LAYERS), f"team/large{n}") for n in range(PULLS)]
    ids = [kubelet.pull(peer, one).image_id for one in names]
    for name in names:
        peer.wait_holders(name, peer.name)
    lab.registry.forget()

    pulled = containerd.pull(guest, *names)

    print("peak bytes, with the page cache:", guest.run(f"cat {pod.CGROUP}/memory.peak"))
    assert "oom_kill 0" in guest.run(f"cat {pod.CGROUP}/memory.events").splitlines()
    assert pulled == ids
    assert lab.registry.blob_bytes() == 0
    process = f"/proc/$(head -n 1 {pod.CGROUP}/mirror/cgroup.procs)"
    assert guest.run(f"cat {process}/attr/current") == "mirror (enforce)"
    assert {"CapEff:\t0000000000000000", "Seccomp:\t2"} <= {*guest.run(f"cat {process}/status").splitlines()}
