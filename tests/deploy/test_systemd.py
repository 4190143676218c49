"""The systemd unit agrees with the program."""

import configparser
import socket
from pathlib import Path

import pytest

from spegel_gossip.cli.hosts import write
from spegel_gossip.cli.run import run
from spegel_gossip.cli.settings import load_settings
from spegel_gossip.config import NodeConfig
from spegel_gossip.node.lifecycle import DRAIN_TIMEOUT
from spegel_gossip.util.chart_values import CONFIG_ENVVAR
from spegel_gossip.util.systemd import notify_ready

SYSTEMD = Path(__file__).resolve().parents[2] / "deploy" / "systemd"


@pytest.mark.parametrize("name", ["config.toml", "config-k3s.toml"])
def test_the_program_accepts_the_units_commands_and_configuration(tmp_path, name):
    unit = configparser.ConfigParser()
    unit.read(SYSTEMD / "spegel-gossip.service")
    service = unit["Service"]
    file = tmp_path / "config.toml"
    file.write_text((SYSTEMD / name).read_text().replace("# seed =", "seed ="))

    flags = run.make_context("run", service["ExecStart"].split()[2:]).params
    config = NodeConfig(**load_settings(flags, {CONFIG_ENVVAR: str(file)}))

    assert service["Environment"].startswith(f"{CONFIG_ENVVAR}=")
    assert write.make_context("write", service["ExecStartPre"].split()[3:]).params["lenient"]
    assert (config.write_hosts, len(config.seeds)) == (True, 2)
    assert config.state_dir == Path("/var/lib", service["StateDirectory"])
    assert service.getint("TimeoutStopSec") > DRAIN_TIMEOUT


def test_readiness_reaches_systemd_and_a_missing_socket_is_harmless(monkeypatch):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind("")
        monkeypatch.setenv("NOTIFY_SOCKET", f"@{manager.getsockname()[1:].decode()}")
        notify_ready()
        assert manager.recv(64, socket.MSG_DONTWAIT) == b"READY=1"
    notify_ready()
