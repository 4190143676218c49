"""`doctor` with a running node, and on hosts with real faults."""

from __future__ import annotations

import errno
import io
import json
import os
import re
import socket
import tarfile
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

import pytest
import trio

from lab.ports import free_port
from spegel_gossip.cli.main import run_cli
from spegel_gossip.diagnostics.admin.server import AdminServer
from spegel_gossip.diagnostics.admin.shapes import FindingsShape, LogShape
from spegel_gossip.diagnostics.doctor import machine
from spegel_gossip.oci.media_type import OCI_MANIFEST
from spegel_gossip.stores.containerd.config import CONTENT_PLUGIN
from spegel_gossip.util.findings import Level

FINDINGS: FindingsShape = {
    "node": "node-a",
    "findings": [
        {
            "check": "peer-tcp",
            "level": "fail",
            "summary": "node-b\x1b[2J answers UDP but not TCP",
            "remedy": "open TCP 29501 from this node to node-b",
            "diff": "",
            "age_s": None,
        },
        {
            "check": "containerd",
            "level": "ok",
            "summary": "containerd answers",
            "remedy": "",
            "diff": "",
            "age_s": None,
        },
    ],
}

CONFIG = {"digest": f"sha256:{0:064x}", "size": 2, "mediaType": "application/vnd.oci.image.config.v1+json"}

Doctor = Callable[..., tuple[int, str]]


@pytest.fixture
def doctor(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Doctor:
    """Run `doctor` for a node without containerd, on unused ports."""

    def run(*arguments: str) -> tuple[int, str]:
        flags = ["--state-dir", str(tmp_path), "--store", "layout", "--node-name", "a"]
        for name in ("registry", "peer", "status"):
            flags += [f"--{name}-listen", f"127.0.0.1:{free_port()}"]
        code = run_cli(["doctor", *flags, *arguments])
        return code, capsys.readouterr().out

    return run


async def test_doctor_queries_the_running_node_and_prints_causes_before_effects(
    tmp_path: Path, nursery: trio.Nursery, capsys: pytest.CaptureFixture[str]
) -> None:
    async def findings(_query: Mapping[str, str]) -> FindingsShape:
        return FINDINGS

    async def log(_query: Mapping[str, str]) -> LogShape:
        return {"lines": ["it began so", "Authorization: Basic hunter2x"]}

    async def settings(_query: Mapping[str, str]) -> dict[str, str]:
        return {"node_name": "node-a", "hosts_dir": f"/missing:{tmp_path}"}

    hosts = tmp_path / "r.lab" / "hosts.toml"
    hosts.parent.mkdir()
    hosts.write_text('server = "https://r.lab"\n[host."https://r.lab".header]\nauthorization = "hunter2x"\n')
    routes = {"/findings": findings, "/log": log, "/settings": settings}
    await nursery.start(AdminServer(tmp_path / "admin.sock", routes).run)
    bundle = tmp_path / "report.tar.gz"
    arguments = ["doctor", "--state-dir", str(tmp_path), "--bundle", str(bundle)]

    assert await trio.to_thread.run_sync(run_cli, arguments) == 1

    assert capsys.readouterr().out.splitlines() == [
        "ok    containerd answers",
        r"FAIL  node-b\x1b[2J answers UDP but not TCP",
        "      open TCP 29501 from this node to node-b",
    ]
    with tarfile.open(bundle) as archive:
        files = {entry.name: archive.extractfile(entry) for entry in archive}
        texts = {name: b"" if file is None else file.read() for name, file in files.items()}
    assert texts["spegel-gossip/log.txt"].splitlines()[0] == b"it began so"
    assert b"node_name = node-a" in texts["spegel-gossip/settings.txt"]
    assert b'server = "https://r.lab"' in texts[f"spegel-gossip/files{hosts}"]
    assert [name for name, text in texts.items() if b"hunter2x" in text] == []


@pytest.mark.parametrize("flags", [[], ["--json"]])
def test_a_bundle_on_standard_output_is_only_the_archive(tmp_path, capsysbinary, flags):
    run_cli(["doctor", f"--state-dir={tmp_path}", "--store=layout", "--bundle", "-", *flags])

    output = capsysbinary.readouterr()
    with tarfile.open(fileobj=io.BytesIO(output.out), mode="r:gz") as archive:
        assert "spegel-gossip/findings.json" in archive.getnames()
    assert b"the mirror is not running" in output.err


def test_the_host_is_checked_if_no_node_is_running(doctor: Doctor) -> None:
    code, output = doctor("--json")
    found = {entry["check"]: entry["level"] for entry in json.loads(output)["findings"]}

    assert code == 1
    assert found == {"node": "fail", "settings": "ok", "state-dir": "ok"}


@pytest.mark.parametrize(
    ("arguments", "summary", "remedy"),
    [
        (["--status-listen", "192.0.2.1:1"], "--status-listen 192.0.2.1:1", "address of this machine"),
        (["--cluster-key-file", "/missing"], "--cluster-key-file", ""),
        (["--tag-policy", "x=y"], "--tag-policy", ""),
        (
            ["--store", "containerd", "--containerd-address", "/missing/containerd.sock"],
            "/missing does not exist",
            "in a pod mount that directory",
        ),
    ],
)
def test_each_host_fault_is_reported_with_its_remedy(
    doctor: Doctor, arguments: list[str], summary: str, remedy: str
) -> None:
    code, output = doctor(*arguments)
    lines = re.sub(r"\n {8}", " ", output).splitlines()  # A long line continues with this indent.
    (at,) = [number for number, line in enumerate(lines) if line.startswith("FAIL") and summary in line]

    assert code == 1
    assert remedy in lines[at + 1]


def test_a_full_containerd_disk_is_reported(tmp_path: Path) -> None:
    (tmp_path / CONTENT_PLUGIN).mkdir()

    assert machine.full_disk(tmp_path, 0) is None
    found = machine.full_disk(tmp_path, 1 << 62)
    assert found is not None
    assert found.level is Level.FAIL


@pytest.mark.parametrize(
    ("answer", "summary", "remedy"),
    [
        ("404 Not Found", "does not have manifest v1 of team/app", "check the image name"),
        ("no route", "no registry responds at", "has a route to it"),
        ("static files", "does not have manifest v1 of team/app", "check the image name"),
        ("401 Unauthorized", "denied access to manifest v1 of team/app", "imagePullSecrets"),
        ("429 Too Many Requests", "rate limited by", "try again later"),
        ("", "cannot connect to", "check that it is running"),
        ("200 OK", "serves the image now", "retry it"),
        ("no blobs", "rate limited by", "try again later"),
    ],
)
async def test_the_registry_response_is_reported_if_nothing_was_downloaded(
    tmp_path: Path,
    nursery: trio.Nursery,
    capsys: pytest.CaptureFixture[str],
    answer: str,
    summary: str,
    remedy: str,
) -> None:
    port = free_port()

    async def registry(stream: trio.SocketStream) -> None:
        asked, status, body = await stream.receive_some(), answer, '{"schemaVersion": 2}'
        if answer in {"no route", "static files"}:
            status = "404 Not Found"
        elif asked.startswith((b"GET /v2/ ", b"GET /v2/?")):
            status = "200 OK"
        elif answer == "no blobs":
            status, body = "200 OK", json.dumps({"mediaType": OCI_MANIFEST, "config": CONFIG, "layers": []})
            if b"/blobs/" in asked:
                status = "429 Too Many Requests"
        head = f"HTTP/1.1 {status}\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n"
        await stream.send_all(f"{head}{body}".encode())

    async def findings(_query: Mapping[str, str]) -> FindingsShape:
        return {"node": "a", "findings": []}

    async def settings(_query: Mapping[str, str]) -> dict[str, str]:
        return {
            "containerd_address": str(tmp_path / "containerd.sock"),
            "containerd_root": str(tmp_path),
            "hosts_dir": str(tmp_path),
            "store": "containerd",
            "containerd_namespace": "k8s.io",
            "mirror_address": "None",
            "registry_listen": "127.0.0.1:29500",
        }

    async def explain(_query: Mapping[str, str]) -> dict[str, object]:
        decision = {"source": "upstream", "members": [], "why": "", "remedy": "ask", "unanswered": 3.0}
        return {
            "image": "r.lab/team/app:v1",
            "parts": [],
            "unfinished": 3.0,
            "had_api_root": answer != "static files",
            "tag": {"name": "r.lab/team/app:v1", "decision": decision},
        }

    (tmp_path / "r.lab").mkdir()
    (tmp_path / "r.lab" / "hosts.toml").write_text(
        f'server = "http://127.0.0.1:{port}"\n[host."http://127.0.0.1:29500"]\n'
    )
    if answer:
        await nursery.start(partial(trio.serve_tcp, registry, port, host="127.0.0.1"))
    routes = {"/findings": findings, "/settings": settings, "/explain": explain}
    await nursery.start(AdminServer(tmp_path / "admin.sock", routes).run)

    await trio.to_thread.run_sync(run_cli, ["doctor", "r.lab/team/app:v1", "--state-dir", str(tmp_path)])

    cause, what_to_do = capsys.readouterr().out.replace("\n" + " " * 8, " ").splitlines()
    assert f"127.0.0.1:{port}" in cause
    assert summary in cause
    assert remedy in what_to_do


def test_a_port_in_use_is_reported_with_its_process(doctor: Doctor) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        _, output = doctor("--registry-listen", address)

    assert f"--registry-listen {address} is taken by" in output
    assert f"(process {os.getpid()})" in output


@pytest.fixture
def without_ipv6(monkeypatch):
    """Imitate a kernel that was booted with ipv6.disable=1."""

    class Ipv4Socket(socket.socket):
        def __init__(self, family=-1, *arguments, **options):
            if family == socket.AF_INET6:
                raise OSError(errno.EAFNOSUPPORT, os.strerror(errno.EAFNOSUPPORT))
            super().__init__(family, *arguments, **options)

    monkeypatch.setattr(socket, "socket", Ipv4Socket)


def test_without_ipv6_the_peer_port_is_checked_on_ipv4(doctor, without_ipv6):
    port = free_port()
    assert "the ports are free" in doctor("--peer-listen", f"[::]:{port}")[1]

    with socket.create_server(("127.0.0.1", port)):
        assert f"(process {os.getpid()})" in doctor("--peer-listen", f"[::]:{port}")[1]


@pytest.mark.parametrize("flag", ["--registry-listen", "--peer-listen", "--status-listen"])
def test_without_ipv6_an_ipv6_address_is_not_called_taken(doctor, without_ipv6, flag):
    _, output = doctor(flag, f"[::1]:{free_port()}")

    assert f"set {flag} to an IPv4 address" in output
    assert "taken" not in output
