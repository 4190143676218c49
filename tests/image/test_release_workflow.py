"""The release workflow's commands, from the version check to the push, against a registry on loopback."""

import hashlib
import json
import os
import re
import shutil
import socket
import subprocess
import zipfile
from pathlib import Path

import pytest
import yaml

from kubelab.programs import program
from lab.ports import free_port
from lab.process import Process, run, wait_until
from lab.registry import HTPASSWD, PASSWORD, USER
from spegel_gossip.version import __version__

pytestmark = [pytest.mark.matrix, pytest.mark.timeout(1200)]

ROOT = Path(__file__).resolve().parents[2]
JOB = yaml.safe_load((ROOT / ".github" / "workflows" / "release.yml").read_text())["jobs"]["release"]


@pytest.fixture
def registry(tmp_path):
    """The address of a registry that needs TLS and a password. Its certificate is `registry.crt`."""
    port, key, certificate = free_port(), tmp_path / "registry.key", tmp_path / "registry.crt"
    run(
        *("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=registry"),
        *("-addext", "subjectAltName=IP:127.0.0.1", "-keyout", str(key), "-out", str(certificate)),
    )
    (tmp_path / "htpasswd").write_text(HTPASSWD)
    config = {
        "version": "0.1",
        "storage": {"filesystem": {"rootdirectory": str(tmp_path / "registry")}},
        "auth": {"htpasswd": {"realm": "release", "path": str(tmp_path / "htpasswd")}},
        "http": {"addr": f"127.0.0.1:{port}", "tls": {"certificate": str(certificate), "key": str(key)}},
    }
    (tmp_path / "registry.yml").write_text(yaml.safe_dump(config))
    process = Process(
        ["docker-registry", "serve", str(tmp_path / "registry.yml")], log=tmp_path / "registry.log"
    )

    def is_listening():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    try:
        wait_until(is_listening, what="the registry to listen")
        yield f"127.0.0.1:{port}"
    finally:
        process.stop()


def test_both_images_and_the_chart_are_pushed(registry, tmp_path):
    checkout, exported = tmp_path / "checkout", tmp_path / "github-env"
    shutil.copytree(ROOT, checkout, ignore=shutil.ignore_patterns(".*", "dist", "__pycache__"))
    exported.touch()
    runner = {
        **os.environ,
        **JOB["env"],
        "PATH": f"{program('helm').parent}:{os.environ['PATH']}",
        "REGISTRY": registry,
        "RUNNER_TEMP": str(tmp_path),
        "GITHUB_ENV": str(exported),
        "GITHUB_ACTOR": USER,
        "GITHUB_REF_NAME": f"v{__version__}",
        "GITHUB_REPOSITORY_OWNER": "Example",
        "GITHUB_REPOSITORY": "Example/mirror",
        "GITHUB_SERVER_URL": "https://git.example.com",
    }
    logged_in = {"TOKEN": PASSWORD, "HOME": str(tmp_path), "SSL_CERT_FILE": str(tmp_path / "registry.crt")}

    def shell(script, extra):
        variables = dict(line.split("=", 1) for line in exported.read_text().splitlines())
        environment = runner | variables | extra
        return subprocess.check_output(["sh", "-ec", script], cwd=checkout, env=environment, text=True)

    # Unnamed steps prepare the runner. Keyless signing works only on GitHub.
    for step in JOB["steps"]:
        if "name" in step and "run" in step and "cosign" not in step["run"]:
            shell(step["run"], logged_in if "TOKEN" in step.get("env", {}) else {})

    inspect = f"skopeo inspect --creds {USER}:{PASSWORD}"
    image = f"docker://{registry}/example/spegel-gossip"
    index = json.loads(shell(f"{inspect} --raw {image}:{__version__}", logged_in))
    assert {one["platform"]["architecture"]: one["digest"] for one in index["manifests"]} == {
        name: (checkout / "dist" / f"digest-{name}").read_text() for name in ("amd64", "arm64")
    }
    chart = shell(
        f"helm show chart oci://{registry}/example/charts/spegel-gossip --version $VERSION", logged_in
    )
    assert yaml.safe_load(chart)["appVersion"] == __version__
    manifest = shell(f"{inspect} --raw docker://{registry}/example/charts/spegel-gossip:$VERSION", logged_in)
    to_sign = (checkout / "dist" / "digest-chart").read_text().strip()
    assert to_sign == f"sha256:{hashlib.sha256(manifest.encode()).hexdigest()}"

    published = f"oci://{registry}/example/charts/spegel-gossip --version $VERSION"
    values = "--set cluster.key.existingSecret=key,prometheusRule.enabled=true"
    rendered = shell(f"helm template {published} {values}", logged_in)
    assert set(re.findall(r'image: (?:!!str )?"?([^\s",]+)', rendered)) == {
        f"{registry}/example/spegel-gossip:{__version__}"
    }
    texts = [rendered]
    for name in ("spegel_gossip", "kubectl_spegel_gossip"):
        with zipfile.ZipFile(checkout / "dist" / f"{name}-{__version__}-py3-none-any.whl") as wheel:
            texts.append("".join(wheel.read(one).decode() for one in wheel.namelist() if one.endswith(".py")))
    for text in texts:
        links = set(re.findall(r"https://\S+/blob/[^/]+/docs", text))
        assert links == {f"https://git.example.com/Example/mirror/blob/v{__version__}/docs"}
