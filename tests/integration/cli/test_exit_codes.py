import json
import os
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import click
import pytest

from lab.rights import needs_root
from spegel_gossip.cli.main import COMMANDS, cli, run_cli
from spegel_gossip.oci.media_type import OCI_MANIFEST
from spegel_gossip.version import __version__

PROGRAM = [sys.executable, "-c", "from spegel_gossip.cli.main import main; main()"]

ENDLESS_DEMO = """
import trio
from spegel_gossip.cli.main import main
from spegel_gossip.cli.demo import run

async def tell(console):
    while True:
        console.print("a line")
        await trio.sleep(0)

async def run_demo(console, **_):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(tell, console)

run.run_demo = run_demo
main()
"""

Refused = Callable[..., str]


@pytest.fixture(autouse=True)
def clean_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("SPEGEL_GOSSIP_")]:
        monkeypatch.delenv(name)


@pytest.fixture
def refused(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> Refused:
    def run(*arguments: str) -> str:
        code = run_cli(["run", "--state-dir", str(tmp_path), *arguments])
        captured = capsys.readouterr()
        assert code == 2
        assert captured.out == ""
        assert captured.err.count("\n") == 1
        return captured.err

    return run


@pytest.mark.parametrize(
    ("arguments", "flag"),
    [
        ([], "--cluster-key-file"),
        (["--cluster-key-file", "/missing/key"], "--cluster-key-file"),
        (["--plaintext", "--no-such-flag"], "--no-such-flag"),
        (["--plaintext", "--zone"], "--zone"),
        (["--plaintext", "argument"], "argument"),
        (["--plaintext", "--registry-listen", "localhost:1"], "--registry-listen"),
        (["--plaintext", "--peer-listen", "[::]:70000"], "--peer-listen"),
        (["--plaintext", "--advertise-address", "node"], "--advertise-address"),
        (["--plaintext", "--seed", "a:b"], "--seed"),
        (["--plaintext", "--discovery", "kubernetes"], "--discovery"),
        (["--plaintext", "--store", "floppy"], "--store"),
        (["--plaintext", "--registry-filter", "("], "--registry-filter"),
        (["--plaintext", "--tag-policy", "x=y"], "--tag-policy"),
        (["--plaintext", "--mirror-registry", "https://x/y"], "--mirror-registry"),
        (["--plaintext", "--log-level", "loud"], "--log-level"),
        (["--plaintext", "--state-dir", "/missing/state"], "--state-dir"),
        (["--plaintext", "--write-hosts", "--hosts-dir", "/missing"], "--hosts-dir"),
        (["--plaintext", "--config", "/missing.toml"], "--config"),
    ],
)
def test_an_invalid_setting_prints_one_line_and_starts_nothing(
    refused: Refused, arguments: list[str], flag: str
) -> None:
    assert flag in refused(*arguments)


def test_an_invalid_command_prints_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    assert run_cli(["rnu"]) == 2
    assert "'rnu'" in capsys.readouterr().err


def test_no_command_shows_the_help_and_is_an_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert run_cli([]) == 2
    assert "members" in capsys.readouterr().err


@pytest.mark.parametrize(
    "command",
    [
        "run",
        "status",
        "members",
        "ring",
        "holders",
        "leases",
        "prefetch",
        "pull",
        "push",
        "serve",
        "gc",
        "hosts",
        "keyring",
        "version",
    ],
)
def test_every_command_has_help(capsys: pytest.CaptureFixture[str], command: str) -> None:
    assert run_cli([command, "--help"]) == 0
    assert f"spegel-gossip {command}" in capsys.readouterr().out


def test_a_stopped_node_is_a_failure_and_not_a_config_error(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    assert run_cli(["members", "--state-dir", str(tmp_path)]) == 1
    assert "is the node running" in capsys.readouterr().err


@pytest.mark.parametrize("command", ["doctor", "explain", "holders", "prefetch", "purge"])
@pytest.mark.parametrize("transport", ["docker", "http"])
def test_an_image_may_be_pasted_with_its_transport(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, command: str, transport: str
) -> None:
    # The image name is accepted. The command fails only because no node is running.
    assert run_cli([command, f"{transport}://ghcr.io/team/app:v1", "--state-dir", str(tmp_path)]) == 1
    assert "not an image" not in capsys.readouterr().err


@needs_root
def test_an_inaccessible_layout_prints_one_line(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    # Import the command first, because the unprivileged user may not be able to read the source.
    assert run_cli(["gc", "--help"]) == 0
    tmp_path.chmod(0o700)
    layout = str(tmp_path / "images")
    os.seteuid(65_534)
    try:
        assert run_cli(["gc", layout]) == 1
    finally:
        os.seteuid(0)
    error = capsys.readouterr().err
    assert "Permission denied" in error
    assert layout in error


def test_a_corrupt_layout_index_is_reported_before_any_download(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')
    (tmp_path / "index.json").write_text('{"schemaVersion": 2, "manif')

    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))
        image = f"127.0.0.1:{nobody.getsockname()[1]}/app"
        assert run_cli(["pull", image, "--layout", str(tmp_path)]) == 1

    assert "index.json cannot be read" in capsys.readouterr().err


def test_a_layout_on_an_unmounted_disk_prints_one_line(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')
    target = {"mediaType": OCI_MANIFEST, "digest": f"sha256:{'0' * 64}", "size": 7}
    (tmp_path / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": [target]}))
    (tmp_path / "blobs").symlink_to("/nowhere")

    assert run_cli(["push", str(tmp_path), "127.0.0.1:1/app"]) == 1

    message = capsys.readouterr().err
    assert f"{tmp_path / 'blobs'} does not exist" in message
    assert message.count("\n") == 1


def test_the_demo_exits_without_a_traceback_when_its_output_is_closed() -> None:
    command = [sys.executable, "-c", ENDLESS_DEMO, "demo"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdout.readline()
        process.stdout.close()
        assert process.stderr.read() == ""

    assert process.returncode == 141


def test_a_real_process_has_the_same_exit_codes() -> None:
    version = subprocess.run([*PROGRAM, "version"], capture_output=True, text=True, check=False)
    refusal = subprocess.run([*PROGRAM, "run"], capture_output=True, text=True, check=False)

    assert (version.returncode, version.stdout) == (0, f"{__version__}\n")
    assert (refusal.returncode, refusal.stdout) == (2, "")
    assert refusal.stderr.count("\n") == 1


def test_a_broken_pipe_prints_no_traceback() -> None:
    read_end, write_end = os.pipe()
    os.close(read_end)
    try:
        result = subprocess.run([*PROGRAM, "version"], stdout=write_end, stderr=subprocess.PIPE, check=False)
    finally:
        os.close(write_end)

    assert result.stderr == b""


@pytest.mark.parametrize("arguments", [["keyring", "new"], ["hosts", "show", "--hosts-dir", "/etc"]])
def test_output_to_a_full_disk_prints_one_line(arguments: list[str]) -> None:
    with Path("/dev/full").open("w") as full:
        result = subprocess.run(
            [*PROGRAM, *arguments], stdout=full, stderr=subprocess.PIPE, text=True, check=False
        )

    assert result.returncode == 1
    assert result.stderr.count("\n") == 1
    assert "No space left on device" in result.stderr


@pytest.mark.parametrize(
    ("done", "modules"),
    [
        (
            "from spegel_gossip.cli.main import run_cli; run_cli(['version'])",
            {"trio", "rich", "grpc", "cryptography", "quart", "httpx"},
        ),
        (
            "import spegel_gossip.cli.inspect",
            {
                "trio",
                "structlog",
                "rich",
                "msgpack",
                "spegel_gossip.routing.directory.engine",
                "spegel_gossip.swarm",
            },
        ),
    ],
    ids=["version", "asks the node"],
)
def test_a_command_imports_nothing_heavy_that_it_does_not_use(done: str, modules: set[str]) -> None:
    # Imports dominate startup time, so check the imported modules instead of measuring time.
    script = f"import sys; {done}; print(sorted({modules} & set(sys.modules)))"
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)

    assert result.stdout.splitlines()[-1] == "[]"


@pytest.mark.parametrize(
    "arguments", [["push", "no-such-layout", "localhost:5000/app"], ["gc", "no-such-layout"]]
)
def test_a_missing_layout_is_reported_before_a_store_is_imported(tmp_path, arguments) -> None:
    script = (
        f"import sys; from spegel_gossip.cli.main import run_cli; print(run_cli({arguments!r})); "
        "print(sorted({'structlog', 'asyncio', 'rich', 'cryptography'} & set(sys.modules)))"
    )
    result = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True, cwd=tmp_path
    )

    assert result.stdout.splitlines()[0] in {"1", "2"}
    assert result.stdout.splitlines()[-1] == "[]"


@pytest.mark.parametrize("example", [example for entry in COMMANDS.values() for example in entry.examples])
def test_every_help_example_is_a_valid_command_line(example: str) -> None:
    name, *arguments = example.split()
    command = cli.get_command(click.Context(cli), name)
    assert command is not None
    while isinstance(command, click.Group):
        name, *arguments = arguments
        command = command.get_command(click.Context(command), name)
        assert command is not None
    command.make_context(name, arguments)


def test_the_version_is_a_flag_too(capsys: pytest.CaptureFixture[str]) -> None:
    assert run_cli(["--version"]) == 0
    assert capsys.readouterr().out == f"{__version__}\n"


def test_a_character_that_the_locale_lacks_does_not_end_a_command(tmp_path: Path) -> None:
    (tmp_path / "✔").mkdir()
    options = ["--hosts-dir", tmp_path / "✔", "--containerd-address", tmp_path / "none.sock"]
    environment = os.environ | {"PYTHONIOENCODING": "latin-1"}

    output = subprocess.check_output([*PROGRAM, "hosts", "write", *options], env=environment)

    assert b"/?/" in output
