"""The systemd unit agrees with the program."""

import configparser
from pathlib import Path

from spegel_gossip.cli.hosts import write
from spegel_gossip.cli.run import run
from spegel_gossip.cli.settings import CONFIG_ENVVAR, load_settings
from spegel_gossip.config import NodeConfig
from spegel_gossip.node.lifecycle import DRAIN_TIMEOUT

SYSTEMD = Path(__file__).resolve().parents[2] / "deploy" / "systemd"


def test_the_program_accepts_the_units_commands_and_configuration(tmp_path):
    unit = configparser.ConfigParser()
    unit.read(SYSTEMD / "spegel-gossip.service")
    service = unit["Service"]
    file = tmp_path / "config.toml"
    file.write_text((SYSTEMD / "config.toml").read_text().replace("# seed =", "seed ="))

    flags = run.make_context("run", service["ExecStart"].split()[2:]).params
    config = NodeConfig(**load_settings(flags, {CONFIG_ENVVAR: str(file)}))

    assert service["Environment"].startswith(f"{CONFIG_ENVVAR}=")
    assert write.make_context("write", service["ExecStartPre"].split()[3:]).params["lenient"]
    assert (config.write_hosts, len(config.seeds)) == (True, 2)
    assert config.state_dir == Path("/var/lib", service["StateDirectory"])
    assert service.getint("TimeoutStopSec") > DRAIN_TIMEOUT
