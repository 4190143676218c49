import re
import subprocess
import sys
from pathlib import Path

import click
import pytest

from spegel_gossip.cli.main import cli
from spegel_gossip.cli.pull_push import PASSWORD_ENVVAR
from spegel_gossip.client.config import MIB, ClientConfig
from spegel_gossip.config import SETTINGS
from spegel_gossip.diagnostics.admin import shapes

DOCS = (Path(__file__).parents[2] / "docs" / "cli.md").read_text()


def commands(group: click.Group = cli, path: str = "") -> dict[str, click.Command]:
    """Return all commands by their full name, such as `hosts write`."""
    context = click.Context(group)
    found = {f"{path}{name}": group.get_command(context, name) for name in group.list_commands(context)}
    for name, command in [*found.items()]:
        if isinstance(command, click.Group):
            found |= commands(found.pop(name), f"{name} ")
    return found


COMMANDS = commands()


def options_of(name: str) -> list[click.Option]:
    return [parameter for parameter in COMMANDS[name].params if isinstance(parameter, click.Option)]


def synopsis(name: str) -> str:
    arguments = [parameter for parameter in COMMANDS[name].params if isinstance(parameter, click.Argument)]
    words = [(parameter.metavar or parameter.name.upper(), parameter.required) for parameter in arguments]
    return " ".join([name, *(word if required else f"[{word}]" for word, required in words)])


@pytest.mark.parametrize("name", sorted(COMMANDS))
def test_every_command_is_documented_by_its_help(name):
    row = f"| `{synopsis(name)}` |".replace("|D", "\\|D")
    assert f"{row} {COMMANDS[name].get_short_help_str(300)} |" in DOCS.splitlines()


@pytest.mark.parametrize("name", ["pull", "push", "serve"])
def test_every_flag_is_documented_with_its_metavar_and_default(name: str) -> None:
    for option in options_of(name):
        flag = f"{option.opts[0]} {option.metavar}" if option.metavar else option.opts[0]
        repeated = ", repeated" if option.multiple else ""
        rows = [
            line
            for line in DOCS.splitlines()
            if line.startswith(f"| `{flag}`".replace("|D", "\\|D") + repeated)
        ]
        assert rows, flag
        if option.show_default:
            assert any(f"`{option.default}`" in row for row in rows)


def test_documented_flags_match_the_code():
    """The settings of `run` are rows of docs/configuration.md, and the demo has a page of its own."""
    known = {
        flag
        for name in COMMANDS
        for parameter in options_of(name)
        for flag in (*parameter.opts, *parameter.secondary_opts)
    }
    own = {parameter.opts[0] for name in set(COMMANDS) - {"run", "demo"} for parameter in options_of(name)}
    named = set(re.findall(r"`(--[a-z-]+)", DOCS))

    assert named <= known
    assert own - {f"--{setting.flag}" for setting in SETTINGS.values()} <= named


@pytest.mark.parametrize(
    "shape",
    [
        shape
        for shape in vars(shapes).values()
        if isinstance(shape, type) and shape.__module__ == shapes.__name__
    ],
)
def test_every_key_of_the_json_is_documented(shape):
    assert [key for key in shape.__annotations__ if f"`{key}`" not in DOCS] == []


def test_documented_numbers_match_the_code() -> None:
    config = ClientConfig()

    assert (config.attempts, config.blobs_at_once, config.max_retry_after) == (5, 3, 60.0)
    assert f"{config.chunk_bytes // MIB} MiB" in DOCS
    assert set(re.findall(r"(?<!_)SPEGEL_GOSSIP_[A-Z_]+", DOCS)) == {
        PASSWORD_ENVVAR,
        "SPEGEL_GOSSIP_HOSTS_LINK",
    }


@pytest.mark.parametrize(
    "module", ["spegel_gossip.node.lifecycle", "spegel_gossip.cli.run", "spegel_gossip.cli.pull_push"]
)
def test_the_nodes_process_has_no_http_client(module: str) -> None:
    script = f"import sys, {module}; print(sorted({{'httpx', 'spegel_gossip.client'}} & set(sys.modules)))"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)

    assert done.stdout == "[]\n"
