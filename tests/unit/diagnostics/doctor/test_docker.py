import json
from pathlib import Path

import pytest

from spegel_gossip.diagnostics.doctor import docker
from spegel_gossip.swim.address import Address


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


OURS = '[host."http://127.0.0.1:21500"]\n'
INSECURE, MIRRORS = "insecure-registries", "registry-mirrors"


@pytest.mark.parametrize(
    ("settings", "files", "is_lost"),
    [
        ({INSECURE: ["r.test:5000"]}, {"_default": OURS}, True),
        ({INSECURE: ["http://R.test"]}, {"r.test": OURS}, True),
        ({INSECURE: ["10.0.0.0/8"]}, {"_default": OURS}, True),
        ({MIRRORS: ["https://me:secret@site.test"]}, {"_default": OURS}, True),
        ({INSECURE: ["r.test"], MIRRORS: ["https://site.test"]}, {"other.test": OURS}, False),
        ({INSECURE: ["127.0.0.0/8", "localhost:5000"]}, {"_default": OURS}, False),
        ({INSECURE: ["r.test"]}, {"_default": OURS, "r.test": f"skip_verify = true\n{OURS}"}, False),
        ({MIRRORS: ["https://site.test"]}, {"docker.io": f'{OURS}[host."site.test"]'}, False),
        ({INSECURE: ["r.test"], "features": {"containerd-snapshotter": False}}, {"_default": OURS}, True),
        ({INSECURE: "r.test", MIRRORS: [1]}, {"_default": OURS}, False),
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_setting_that_the_mirrors_entry_turns_off_is_named(tmp_path, settings, files, is_lost, encoding):
    file = tmp_path / "daemon.json"
    file.write_text(json.dumps(settings | {"data-root": str(tmp_path)}), encoding=encoding)
    for name, text in files.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "hosts.toml").write_text(text)

    found = [*docker.check_daemon_settings(Address("127.0.0.1", 21500), daemon_file=file, hosts_dir=tmp_path)]

    assert [next(iter(settings)) in one.summary for one in found] == [True] * is_lost
    assert all("`docker build`" in one.summary for one in found)
    assert "secret" not in str(found)
