"""The systemd unit under PID 1, beside the newest containerd with its default settings."""

import pytest

from guest import containerd
from lab import images, kubelet
from lab.images import MIB


@pytest.fixture
def _unit(guest, peer):
    containerd.start_anew(guest, "/opt/newest/containerd", guest.run("/opt/newest/containerd config default"))
    guest.run(f"""
        install -d /etc/containerd/certs.d
        echo 'seed = ["{peer.address}"]' >>/etc/spegel-gossip/config.toml
        systemctl enable --no-reload kubelet
        systemctl enable --now spegel-gossip
    """)
    yield
    guest.run("systemctl disable --now spegel-gossip")


@pytest.mark.usefixtures("_unit")
def test_the_unit_gets_images_from_a_peer_and_serves_before_the_kubelet_after_a_reboot(lab, guest, peer):
    first, second = (lab.registry.push(images.image(seed, [4 * MIB]), f"team/app{seed}") for seed in (1, 2))
    ids = {one: kubelet.pull(peer, one).image_id for one in (first, second)}
    guest.wait_for("curl -sf http://127.0.0.1:21502/readyz")
    lab.registry.forget()

    assert containerd.pull(guest, first) == [ids[first]]
    assert lab.registry.blob_bytes() == 0
    guest.run("spegel-gossip doctor --pull")

    lab.registry.stop()
    guest.reboot()

    assert guest.run("systemctl is-active spegel-gossip kubelet").split() == ["active", "active"]
    assert guest.run("systemctl show --value --property=NRestarts spegel-gossip") == "0"
    assert containerd.pull(guest, second) == [ids[second]]
    peer.wait_holders(first, "guest")
