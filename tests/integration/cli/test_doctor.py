"""`doctor` with a running node, and on hosts with real faults."""

import errno
import io
import json
import os
import re
import socket
import subprocess
import sys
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
from spegel_gossip.diagnostics.doctor import disk, upstream
from spegel_gossip.oci.media_type import OCI_MANIFEST
from spegel_gossip.pullpath import model
from spegel_gossip.stores.containerd.config import CONTENT_PLUGIN
from spegel_gossip.swim.address import Address
from spegel_gossip.util.findings import Level

FINDINGS: FindingsShape = {
    "node": "node-a",
    "findings": [
        {
            "check": "peer-tcp",
            "level": "fail",
            "summary": "node-b\x1b[2J answers UDP but not TCP",
            "remedy": "open TCP 21501 from this node to node-b",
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

IMAGE = "r.lab/team/app:v1"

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
        "      open TCP 21501 from this node to node-b",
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

    assert disk.full_disk(tmp_path, 0) is None
    found = disk.full_disk(tmp_path, 1 << 62)
    assert found is not None
    assert found.level is Level.FAIL


async def start_node(nursery, directory, server, *, had_api_root=True, checks_registries=True):
    """Serve the admin socket of a node whose pull of `IMAGE` from `server` is unfinished."""

    async def findings(_query):
        return {"node": "a", "findings": []}

    async def settings(_query):
        return {"containerd_address": str(path.containerd_address), "containerd_root": str(directory)}

    async def explain(_query):
        decision = {"source": "upstream", "members": [], "why": "", "remedy": "ask", "unanswered": 3.0}
        tag = {"name": IMAGE, "decision": decision}
        return {"image": IMAGE, "parts": [], "unfinished": 3.0, "had_api_root": had_api_root, "tag": tag}

    (directory / "r.lab").mkdir()
    (directory / "r.lab" / "hosts.toml").write_text(f'server = "{server}"\n[host."http://127.0.0.1:21500"]\n')
    path = model.PullPath(
        hosts_dirs=[directory],
        mirror=Address("127.0.0.1", 21500),
        containerd_address=directory / "containerd.sock",
    )
    check = upstream.RegistryCheck(path, None, renews_manifests=False)
    routes = {"/findings": findings, "/settings": settings, "/explain": explain}
    commands = {"/registry-check": check.serve} if checks_registries else {}
    await nursery.start(AdminServer(directory / "admin.sock", routes, commands).run)


@pytest.mark.parametrize(
    ("answer", "summary", "remedy"),
    [
        ("404 Not Found", "does not have manifest v1 of team/app", "check the image name"),
        ("no route", "no registry responds at", "has a route to it"),
        ("static files", "does not have manifest v1 of team/app", "check the image name"),
        ("401 Unauthorized", "denied access to manifest v1 of team/app", "imagePullSecrets"),
        ("429 Too Many Requests", "rate limited by", "try again later"),
        ("", "cannot connect to", "check that the server is running"),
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

    if answer:
        await nursery.start(partial(trio.serve_tcp, registry, port, host="127.0.0.1"))
    await start_node(nursery, tmp_path, f"http://127.0.0.1:{port}", had_api_root=answer != "static files")

    await trio.to_thread.run_sync(run_cli, ["doctor", IMAGE, "--state-dir", str(tmp_path)])

    cause, what_to_do = capsys.readouterr().out.replace("\n" + " " * 8, " ").splitlines()
    assert f"127.0.0.1:{port}" in cause
    assert summary in cause
    assert remedy in what_to_do


async def test_the_probe_uses_the_proxy_of_a_containerd_that_only_the_command_can_see(
    tmp_path, nursery, capsys, monkeypatch
):
    """The systemd unit has no capabilities, so the mirror may not read the environment of containerd."""
    requests = []

    async def proxy(stream):
        requests.append(await stream.receive_some())
        await stream.send_all(b"HTTP/1.1 429 Slow Down\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")

    port = free_port()
    await nursery.start(partial(trio.serve_tcp, proxy, port, host="127.0.0.1"))
    for module in (model, upstream):
        monkeypatch.setattr(module, "environment_of", lambda _address: None)
    listen = (
        "import socket, sys; s = socket.socket(socket.AF_UNIX); s.bind(sys.argv[1]); s.listen(); "
        "print(flush=True); input()"
    )
    argv = [sys.executable, "-c", listen, str(tmp_path / "containerd.sock")]
    environment = {"http_proxy": f"http://127.0.0.1:{port}"}
    containerd = await nursery.start(
        partial(trio.run_process, argv, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    )
    await containerd.stdout.receive_some()
    await start_node(nursery, tmp_path, "http://registry.invalid")

    await trio.to_thread.run_sync(run_cli, ["doctor", IMAGE, "--state-dir", str(tmp_path)])

    assert "rate limited by" in capsys.readouterr().out
    assert b" http://registry.invalid/v2/" in requests[0]


async def test_the_pull_is_reported_even_if_the_request_for_a_probe_fails(tmp_path, nursery, capsys):
    await start_node(nursery, tmp_path, "http://127.0.0.1:1", checks_registries=False)

    await trio.to_thread.run_sync(run_cli, ["doctor", IMAGE, "--state-dir", str(tmp_path)])

    output = capsys.readouterr().out
    assert "is unfinished after 3 s" in output
    assert f"the registry of {IMAGE} was not tested" in output


async def test_a_probe_loads_none_of_the_nodes_libraries_into_the_command(tmp_path, nursery):
    await start_node(nursery, tmp_path, f"http://127.0.0.1:{free_port()}")
    program = "import sys, spegel_gossip.cli.main as cli; cli.run_cli(sys.argv[1:]); print(*sys.modules)"
    argv = [sys.executable, "-c", program, "doctor", IMAGE, f"--state-dir={tmp_path}"]

    output = (await trio.run_process(argv, capture_stdout=True)).stdout.decode()

    assert "cannot connect to" in output
    assert {"trio", "grpc", "httpcore"}.isdisjoint(output.split())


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
