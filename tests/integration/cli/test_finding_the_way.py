"""What a new user sees first: the help, the answer of `doctor IMAGE`, and the name that they meant."""

import re
from functools import partial

import pytest
import trio

from lab.ports import free_port
from spegel_gossip.cli.explain import similar_names
from spegel_gossip.cli.main import COMMAND_GROUPS, COMMANDS, run_cli
from spegel_gossip.config import SETTINGS
from spegel_gossip.diagnostics.admin.server import AdminServer
from spegel_gossip.diagnostics.doctor.upstream import RegistryCheck
from spegel_gossip.oci.reference import Reference
from spegel_gossip.pullpath.model import PullPath
from spegel_gossip.swim.address import Address

HELD = ["registry.lab/shop/api:v1", "registry.lab/shop/api:v2", "ghcr.io/other/api:v1", "ghcr.io/a/rapid:v1"]


def test_the_help_has_every_command_in_one_group():
    assert sorted(name for names in COMMAND_GROUPS.values() for name in names) == sorted(COMMANDS)


def test_the_help_of_run_begins_with_the_key_and_has_every_flag_once(capsys):
    assert run_cli(["run", "--help"]) == 0

    flags = re.findall(r"^  --(?!help)([a-z-]+)", capsys.readouterr().out, re.MULTILINE)
    assert flags[:3] == ["config", "cluster-key-file", "seed"]
    assert sorted(flags[1:]) == sorted(setting.flag for setting in SETTINGS.values())


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("shop/api:v1", HELD[:1]),
        ("registry.lab/shop/api", HELD[:2]),
        ("api:v1", [HELD[2], HELD[0]]),
        ("shop/web:v1", []),
        ("registry.lab/shop/api:v1", []),
    ],
)
def test_the_nearest_held_names_are_suggested(typed, meant):
    assert similar_names(Reference.parse(typed).tag_name, HELD) == meant


@pytest.mark.parametrize("status", [404, 401, 503])
async def test_doctor_first_suggests_a_name_if_the_registry_lacks_this_one(tmp_path, nursery, capsys, status):
    async def registry(stream):
        await stream.receive_some()
        headers = "Docker-Distribution-API-Version: registry/2.0\r\nContent-Length: 0\r\nConnection: close"
        await stream.send_all(f"HTTP/1.1 {status} Refused\r\n{headers}\r\n\r\n".encode())

    port = free_port()
    await nursery.start(partial(trio.serve_tcp, registry, port, host="127.0.0.1"))
    (tmp_path / "docker.io").mkdir()
    (tmp_path / "docker.io" / "hosts.toml").write_text(f'server = "http://127.0.0.1:{port}"\n[host]\n')
    containerd = tmp_path / "containerd.sock"
    settings = {"containerd_address": str(containerd), "containerd_root": str(tmp_path)}
    pull_path = PullPath(
        hosts_dirs=[tmp_path], mirror=Address("127.0.0.1", 21500), containerd_address=containerd
    )
    commands = {"/registry-check": RegistryCheck(pull_path, None, renews_manifests=False).serve}
    name = "docker.io/shop/api:v1"
    passed = {
        "check": "clock",
        "level": "ok",
        "summary": "the clocks agree",
        "remedy": "",
        "diff": "",
        "age_s": None,
    }
    paused = {**passed, "check": "pause", "level": "warn", "summary": "paused", "remedy": "resume"}
    decision = {"source": "upstream", "members": [], "why": "paused", "remedy": "resume"}
    responses = {
        "/findings": {"node": "a", "findings": [paused, passed, passed]},
        "/settings": settings,
        "/explain": {"image": name, "parts": [], "tag": {"name": name, "decision": decision}},
        "/cluster/images": {"images": [{"name": held, "copies": 1} for held in HELD]},
    }

    def route(path):
        async def respond(_query):
            return responses[path]

        return respond

    routes = {path: route(path) for path in responses}
    await nursery.start(AdminServer(tmp_path / "admin.sock", routes, commands).run)

    await trio.to_thread.run_sync(run_cli, ["doctor", "shop/api:v1", "--state-dir", str(tmp_path)])

    suggestion = [
        f"warn  no node has {name}",
        "      did you mean registry.lab/shop/api:v1? The cluster holds that image",
    ]
    assert capsys.readouterr().out.splitlines() == [
        *(suggestion if status == 404 else []),
        "warn  paused",
        "      resume",
        "ok    2 other checks passed; `spegel-gossip doctor` lists them",
    ]
