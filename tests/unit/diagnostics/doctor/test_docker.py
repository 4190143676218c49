import json
from pathlib import Path

import pytest

from spegel_gossip.diagnostics.doctor import docker


@pytest.mark.parametrize(
    ("feature", "has_classic_data", "has_images", "hosts_dir", "problem"),
    [
        (True, True, False, docker.HOSTS_DIR, ""),
        (None, False, False, docker.HOSTS_DIR, ""),
        (None, True, True, docker.HOSTS_DIR, ""),
        (None, True, False, docker.HOSTS_DIR, "classic image store"),
        (False, False, False, docker.HOSTS_DIR, "classic image store"),
        (True, False, True, Path("/srv/certs.d"), "Docker reads /etc/docker/certs.d"),
    ],
)
def test_docker_needs_its_containerd_store_and_its_own_directory(
    tmp_path, feature, has_classic_data, has_images, hosts_dir, problem
):
    file = tmp_path / "daemon.json"
    file.write_text(json.dumps({"data-root": str(tmp_path), "features": {"containerd-snapshotter": feature}}))
    if has_classic_data:
        (tmp_path / "image/overlay2").mkdir(parents=True)
        (tmp_path / "image/overlay2/repositories.json").touch()

    finding = docker.check([hosts_dir], has_images=has_images, daemon_file=file)

    assert bool(finding) == bool(problem)
    assert problem in str(finding)
