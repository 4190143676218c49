import json
import subprocess
import sys

import pytest

SCRIPT = """
import logging, structlog
from spegel_gossip.cli.run import configure_logs
from spegel_gossip.config.values import LogFormat, LogLevel
configure_logs(LogLevel("{level}"), LogFormat("{format}"))
log = structlog.get_logger("x")
log.debug("fine", a=1)
log.warning("bad", b=2)
logging.getLogger("library").info("chatter")
logging.getLogger("library").error("broken %s", "thing")
try:
    1 / 0
except ZeroDivisionError:
    log.exception("bug")
"""


def log_lines(level: str, log_format: str) -> list[str]:
    # Use a new process, because the logging configuration is global.
    result = subprocess.run(
        [sys.executable, "-c", SCRIPT.format(level=level, format=log_format)],
        capture_output=True,
        text=True,
        check=True,
    )
    assert result.stdout == ""
    return result.stderr.splitlines()


def test_json_is_one_object_a_line_even_for_libraries_and_tracebacks() -> None:
    lines = [json.loads(line) for line in log_lines("info", "json")]

    assert [(line["level"], line["event"]) for line in lines] == [
        ("warning", "bad"),
        ("error", "broken thing"),
        ("error", "bug"),
    ]
    assert lines[0]["b"] == 2
    assert "ZeroDivisionError" in lines[2]["exception"]


@pytest.mark.parametrize(("level", "count"), [("debug", 1), ("info", 0)])
def test_the_level_decides_what_is_written(level: str, count: int) -> None:
    assert sum("fine" in line for line in log_lines(level, "console")) == count


NAMES = """
import structlog
from spegel_gossip.cli.run import configure_logs
from spegel_gossip.config.values import LogFormat, LogLevel
configure_logs(LogLevel("info"), LogFormat("console"))
log = structlog.get_logger("x")
log.info("from \\x9b31m", node="a\\u202eb", image="a b\\x1b]0;title\\x07")
try:
    raise ValueError("a\\x1b[2Jb")
except ValueError:
    log.exception("bug")
"""


def test_control_characters_in_the_console_log_are_escaped() -> None:
    result = subprocess.run([sys.executable, "-c", NAMES], capture_output=True, text=True, check=True)

    first, *traceback = result.stderr.splitlines()
    assert all(line.isprintable() for line in (first, *traceback))
    assert r"from \x9b31m" in first
    assert r"node=a\u202eb" in first
    assert traceback[-1] == r"ValueError: a\x1b[2Jb"


def test_the_console_log_has_no_colour_without_a_terminal() -> None:
    assert not any("\x1b" in line for line in log_lines("info", "console"))
