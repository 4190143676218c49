import codecs
from pathlib import Path

import pytest

from spegel_gossip.cli.main import run_cli
from spegel_gossip.cli.settings import load_settings, split_list
from spegel_gossip.config import SETTINGS
from spegel_gossip.config.values import LogFormat, LogLevel, SeedAddress, Store
from spegel_gossip.errors import ConfigError

NOTHING: dict[str, object] = dict.fromkeys(SETTINGS)


@pytest.fixture
def toml(tmp_path: Path) -> Path:
    return tmp_path / "node.toml"


def load(
    flags: dict[str, object] | None = None,
    environment: dict[str, str] | None = None,
    *,
    file: Path | None = None,
) -> dict[str, object]:
    config = {} if file is None else {"config": str(file)}
    return load_settings(NOTHING | (flags or {}) | config, environment or {})


def test_precedence_is_flag_then_environment_then_file_then_default(toml: Path) -> None:
    toml.write_text('zone = "file"\nlog-level = "debug"\ncluster-name = "file"\n')
    environment = {"SPEGEL_GOSSIP_ZONE": "environment", "SPEGEL_GOSSIP_LOG_LEVEL": "error"}

    values = load({"zone": "flag"}, environment, file=toml)

    assert values["zone"] == "flag"
    assert values["log_level"] is LogLevel.ERROR
    assert values["cluster_name"] == "file"
    assert values["containerd_namespace"] == "k8s.io"


def test_sizes_and_durations_may_be_fractions_and_plain_numbers(toml, capsys):
    toml.write_text('spare-delay = 30\nspare-ttl = 1.5\nspare-budget = "1.5GiB"\nupload-limit = 1_000_000\n')

    values = load(file=toml)

    assert (values["spare_delay"], values["spare_ttl"]) == (30, 1.5)
    assert (values["spare_budget"], values["upload_limit"]) == (3 << 29, 1_000_000)
    warned = {line.split()[1] for line in capsys.readouterr().err.splitlines()}
    assert warned == {"--spare-delay", "--spare-ttl", "--upload-limit"}


@pytest.mark.parametrize(
    ("name", "text", "reading", "exact"),
    [
        ("spare_budget", "50", "50 bytes: write 50B", "50B"),
        ("spare_ttl", "7", "7 seconds: write 7s", "7s"),
        ("spare_ttl", "3M", "3 minutes: write 3min", "3min"),
        ("tag_policies", "a=fresh:1", "1 second: write 1s", "a=fresh:1s"),
    ],
)
def test_every_source_warns_until_the_unit_is_exact(name, text, reading, exact, toml, capsys):
    setting = SETTINGS[name]
    expected = load(environment={setting.envvar: exact})[name]
    assert capsys.readouterr().err == ""
    toml.write_text(f'{setting.flag} = "{text}"')

    assert load({name: [text] if setting.is_many else text})[name] == expected
    assert load(environment={setting.envvar: text})[name] == expected
    assert load(file=toml)[name] == expected
    assert capsys.readouterr().err.count(reading) == 3


@pytest.mark.parametrize(("text", "warnings"), [("7", 1), ("3M", 1), ("30min", 0), ("1H30M", 0), ("0", 0)])
def test_commands_warn_about_their_own_durations(text, warnings, tmp_path, capsys):
    run_cli(["gc", str(tmp_path), "--grace", text])
    run_cli(["outage", "start", "registry.test", "--for", text, "--state-dir", str(tmp_path)])

    printed = capsys.readouterr().err
    assert printed.count("warning: --grace") == printed.count("warning: --for") == warnings


def test_an_ambiguous_size_stays_binary_and_the_warning_names_its_setting(capsys):
    values = load({"zone": "50GB"}, {"SPEGEL_GOSSIP_MIN_FREE_SPACE": "50GB"})

    assert values["min_free_space"].size == 50 << 30
    (warning,) = capsys.readouterr().err.splitlines()
    assert "--min-free-space (from SPEGEL_GOSSIP_MIN_FREE_SPACE)" in warning
    assert "53,687,091,200 bytes" in warning


def test_a_negative_flag_overrides_true_in_the_file(toml: Path) -> None:
    toml.write_text("write-hosts = true\n")

    assert load(file=toml)["write_hosts"] is True
    assert load({"write_hosts": False}, file=toml)["write_hosts"] is False


def test_lists_are_not_mixed_from_two_sources(toml: Path) -> None:
    toml.write_text('seed = ["a", "b:1"]\n')

    assert load(file=toml)["seeds"] == (SeedAddress("a"), SeedAddress("b", 1))
    assert load(None, {"SPEGEL_GOSSIP_SEED": "c"}, file=toml)["seeds"] == (SeedAddress("c"),)
    assert load({"seeds": ("d",)}, {"SPEGEL_GOSSIP_SEED": "c"}, file=toml)["seeds"] == (SeedAddress("d"),)


def test_the_file_may_be_named_by_the_environment(toml: Path) -> None:
    toml.write_text('zone = "file"\n')

    assert load(None, {"SPEGEL_GOSSIP_CONFIG": str(toml)})["zone"] == "file"


def test_an_empty_variable_counts_as_unset() -> None:
    assert load(None, {"SPEGEL_GOSSIP_CLUSTER_NAME": ""})["cluster_name"] == "spegel-gossip"


@pytest.mark.parametrize(
    ("text", "items"),
    [
        ("a,b", ["a", "b"]),
        (" a , b ,", ["a", "b"]),
        ("a{1,2}\nb", ["a{1,2}", "b"]),
        ("a{1,2}\n", ["a{1,2}"]),
    ],
)
def test_environment_lists_split_at_newlines_or_else_at_commas(text: str, items: list[str]) -> None:
    assert split_list(text) == items


@pytest.mark.parametrize(
    ("text", "value"), [("true", True), ("1", True), ("Yes", True), ("off", False), ("0", False)]
)
def test_boolean_words_in_the_environment_are_parsed(text: str, value: bool) -> None:
    assert load(None, {"SPEGEL_GOSSIP_PLAINTEXT": text})["plaintext"] is value


@pytest.mark.parametrize(
    ("line", "name", "value"),
    [
        ("max-uploads = 128", "max_uploads", 128),
        ("max-partial-uploads = 0x10", "max_partial_uploads", 16),
        ("upload-limit = 104857600", "upload_limit", 100 << 20),
        ("upload-limit = 100_000_000", "upload_limit", 100_000_000),
        ("drop-cache-above = '1 GiB'", "drop_cache_above", 1 << 30),
        ("zone = 3", "zone", "3"),
        ("cluster-name = 1.10", "cluster_name", "1.10"),
        ("seed = 'a'", "seeds", (SeedAddress("a"),)),
        ("plaintext = 'true'", "plaintext", True),
        ("write-hosts = 'off'", "write_hosts", False),
        ("log-level = 'INFO'", "log_level", LogLevel.INFO),
        ("log-level = 'warn'", "log_level", LogLevel.WARNING),
        ("log-level = 'Error'", "log_level", LogLevel.ERROR),
        ("log-format = 'text'", "log_format", LogFormat.CONSOLE),
        ("store = 'Layout'", "store", Store.LAYOUT),
    ],
)
def test_any_unambiguous_spelling_of_a_value_is_accepted(
    toml: Path, line: str, name: str, value: object
) -> None:
    toml.write_text(f"{line}\n")

    assert load(file=toml)[name] == value


@pytest.mark.parametrize("name", [name for name, setting in SETTINGS.items() if setting.is_switch])
def test_a_boolean_may_be_quoted(toml: Path, name: str) -> None:
    toml.write_text(f'{SETTINGS[name].flag} = "True"\n')

    assert load(file=toml)[name] is True


def test_windows_encodings_are_accepted(toml: Path) -> None:
    toml.write_bytes(codecs.BOM_UTF16_LE + 'zone = "a"\r\nseed = ["b"]\r\n'.encode("utf-16-le"))

    assert load(file=toml)["zone"] == "a"


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("zone = true", r"--zone .*not a boolean"),
        ("zone = 1979-05-27", r"--zone .*not a date"),
        ("[zone]", r"--zone .*not a table"),
        ("plaintext = 2", r"--plaintext .*'2' is neither true nor false"),
        ("seed = [1]", r"--seed .*'1' is not an IP address"),
        ("seed = [['a']]", r"--seed .*must be a string in quotes, not an array"),
        ("max-uploads = 12.8", r"--max-uploads .*'12.8' is not a number from 1 to 999999"),
        (
            ".".join("a" * 16_000) + " = 1",
            r"--config: .*node.toml is nested more than 16 levels deep in line 1",
        ),
        ("max-uploads = " + "[" * 600 + "]" * 600, r"--config: .*nested more than 16 levels deep in line 1"),
        ("max-uploads = " + "1" * 5000, r"--config: .*an unquoted key or value of 5000 characters"),
        ('seed = ["a:b:c"]', r"--seed \(from .*node.toml\): 'a:b:c'"),
        (
            'mirror_registries = "x"',
            r"--config: .*unknown key 'mirror_registries': did you mean 'mirror-registry'",
        ),
        ('log_level = "info"', r"did you mean 'log-level'"),
        ("qqqqqq = 1", r"--config: .*unknown key 'qqqqqq': remove it"),
        ("zone =", r"--config: .*is not TOML"),
    ],
)
def test_an_invalid_line_in_the_file_is_reported(toml: Path, line: str, message: str) -> None:
    toml.write_text(f"{line}\n")

    with pytest.raises(ConfigError, match=message):
        load(file=toml)


def test_every_command_checks_the_whole_file(toml: Path) -> None:
    toml.write_text('zone = true\nstate-dir = "/s"\n')

    with pytest.raises(ConfigError, match="--zone"):
        load_settings({"config": str(toml), "state_dir": None}, {})


@pytest.mark.parametrize("content", [b"\xff", b"zone = " + b"[" * 100_000, b"#" * 2_000_000])
def test_a_malformed_settings_file_is_rejected(toml: Path, content: bytes) -> None:
    toml.write_bytes(content)

    with pytest.raises(ConfigError, match="--config"):
        load(file=toml)


def test_a_missing_file_is_refused(toml: Path) -> None:
    with pytest.raises(ConfigError, match="--config: cannot read"):
        load(file=toml)


@pytest.mark.parametrize(
    ("environment", "message"),
    [
        ({"SPEGEL_GOSSIP_REGISTRY_LISTEN": "x"}, r"--registry-listen \(from SPEGEL_GOSSIP_REGISTRY_LISTEN\)"),
        ({"SPEGEL_GOSSIP_WRITE_HOSTS": "maybe"}, r"--write-hosts \(from .*'maybe' is neither true nor false"),
        (
            {"SPEGEL_GOSSIP_REGISTRY_FILTER": "("},
            r"^--registry-filter \(from [A-Z_]+\): '\(' is not a regular",
        ),
        ({"SPEGEL_GOSSIP_TAG_POLICY": "x"}, r"^--tag-policy \(from [A-Z_]+\): 'x' is not REGEX=POLICY"),
    ],
)
def test_an_invalid_variable_is_reported_with_its_flag(environment: dict[str, str], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load(None, environment)
