import os

import pytest

from spegel_gossip.diagnostics.doctor import machine
from spegel_gossip.util import selinux


@pytest.mark.parametrize(
    ("label", "remedy"),
    [
        (b"system_u:system_r:container_t:s0:c1,c2\0", "seLinuxOptions.type=spc_t"),
        (b"system_u:system_r:spc_t:s0\0", "run as root"),
        (b"cri-containerd.apparmor.d (enforce)\n", "run as root"),
        (None, "run as root"),
    ],
)
def test_a_denied_access_is_blamed_on_selinux_only_under_confinement(tmp_path, monkeypatch, label, remedy):
    if label is not None:
        (tmp_path / "current").write_bytes(label)
    monkeypatch.setattr(selinux, "_OWN_LABEL", tmp_path / "current")
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(os, "access", lambda *_: False)

    assert remedy in machine.state_dir(tmp_path).remedy
