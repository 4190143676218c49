"""`spegel-gossip run` starts the node and its log; `run_to_end` runs the jobs of other commands."""

from __future__ import annotations

import logging
import signal
import sys
from collections.abc import Awaitable, Callable
from types import ModuleType
from typing import TypeVar, cast

import click

# structlog imports rich wherever that is installed: 66 modules and 3 MB for as long as a node lives, which
# draws nothing. None in the table makes that import fail. Other modules import structlog too: this is first.
try:
    _rich = sys.modules.get("rich")
    sys.modules["rich"] = cast("ModuleType", None)
    import structlog
finally:
    del sys.modules["rich"]
    if _rich is not None:
        sys.modules["rich"] = _rich

from spegel_gossip.cli.output import printable, say
from spegel_gossip.cli.settings import load_settings, setting_options
from spegel_gossip.config import SETTINGS, NodeConfig
from spegel_gossip.config.surroundings import check_surroundings
from spegel_gossip.config.values import LogFormat, LogLevel
from spegel_gossip.diagnostics.admin.server import keep_line
from spegel_gossip.errors import one_failure

_Result = TypeVar("_Result")

_OF_MANY_LINES = frozenset({"exception", "stack"})

_SIGNALLED = 128
"""A shell's exit code for a program that a signal ended is this and the signal's number."""


@click.command("run")
@setting_options(*SETTINGS)
def run(**flags: object) -> None:
    """Run the node: the mirror, its membership and its share of the directory.

    Each flag is also an environment variable, shown in brackets, and a key of the
    TOML file; a flag wins over the environment, the environment over the file. In
    the environment lists are separated by commas, or by line breaks if there are any.
    """
    config = NodeConfig(**load_settings(flags))
    check_surroundings(config)
    configure_logs(config.log_level, config.log_format)
    # Only here: everything above must answer fast, and a wrong setting first of all.
    import trio

    from spegel_gossip.node import run_node

    with one_failure():
        trio.run(run_node, config)


def ending_signals() -> list[signal.Signals]:
    """Return what ends a command; SIGHUP too, unless `nohup` keeps that away."""
    asked = [signal.SIGINT, signal.SIGTERM]
    return asked if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else [*asked, signal.SIGHUP]


def run_to_end(work: Callable[[], Awaitable[_Result]], *, last_words: Callable[[], str]) -> _Result:
    """Return what `work` returns; a signal cancels it first, so that it leaves all in order.

    Args:
        work: the job
        last_words: what to tell a person who interrupted it, asked for when it has ended

    Raises:
        SpegelGossipError: the job failed.
        BrokenPipeError: nobody reads what it prints any more.
        click.exceptions.Exit: it was interrupted; the words are said.
    """
    # Only here: commands that run no job of this kind need not wait for it.
    import trio

    received: list[int] = []
    results: list[_Result] = []

    async def main() -> None:
        with trio.open_signal_receiver(*ending_signals()) as signals:
            async with trio.open_nursery() as nursery:

                async def wait_for_signal() -> None:
                    async for number in signals:
                        received.append(number)
                        nursery.cancel_scope.cancel()

                nursery.start_soon(wait_for_signal)
                results.append(await work())
                nursery.cancel_scope.cancel()

    try:
        with one_failure():
            trio.run(main)
    except BaseExceptionGroup as group:
        # rich makes a SystemExit of it.
        if group.split((BrokenPipeError, SystemExit))[1] is not None:
            raise
        raise BrokenPipeError from group
    if results:
        return results[0]
    say(last_words(), err=True)
    raise click.exceptions.Exit(_SIGNALLED + received[0])


def configure_logs(level: LogLevel, log_format: LogFormat) -> None:
    """Send structlog's and the libraries' lines to stderr in the format wanted.

    Libraries (Hypercorn, grpc) log by `logging`; only their warnings are of use to an
    operator, and they must not break a stream of JSON.
    """
    number = logging.getLevelNamesMapping()[level.upper()]
    shared: list[structlog.typing.Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    renderer = _renderer(log_format)
    structlog.configure(
        processors=[*shared, *renderer, keep_line],
        wrapper_class=structlog.make_filtering_bound_logger(number),
        logger_factory=structlog.WriteLoggerFactory(sys.stderr),
        cache_logger_on_first_use=True,
    )
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=shared,
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, *renderer, keep_line],
        )
    )
    logging.basicConfig(level=max(number, logging.WARNING), handlers=[handler], force=True)


def _renderer(log_format: LogFormat) -> list[structlog.typing.Processor]:
    match log_format:
        case LogFormat.JSON:
            return [structlog.processors.format_exc_info, structlog.processors.JSONRenderer()]
        case LogFormat.CONSOLE:
            return [
                structlog.processors.format_exc_info,
                _escape,
                structlog.dev.ConsoleRenderer(
                    colors=sys.stderr.isatty(), exception_formatter=structlog.dev.plain_traceback
                ),
            ]


def _escape(
    _logger: structlog.typing.WrappedLogger, _method: str, event: structlog.typing.EventDict
) -> structlog.typing.EventDict:
    """Escape what peers and registries say in a line, as commands do; a traceback keeps its lines."""
    for key, value in event.items():
        if isinstance(value, str):
            lines = value.split("\n") if key in _OF_MANY_LINES else [value]
            event[key] = "\n".join(map(printable, lines))
    return event
