"""`spegel-gossip run`, and the logging setup and signal handling that other commands share."""

import gc
import logging
import signal
import sys
from collections.abc import Awaitable, Callable, Sequence
from fnmatch import fnmatch

import click

from spegel_gossip.util.imports import deferred_modules, hidden_modules
from spegel_gossip.util.log_queue import queue_stderr

# This must run before any other module imports structlog, which would load rich to format tracebacks.
with hidden_modules("rich"):
    import structlog

from spegel_gossip.cli.output import print_line, printable
from spegel_gossip.cli.settings import load_settings, setting_options
from spegel_gossip.cli.state_files import restrict_state_files
from spegel_gossip.config import SETTINGS, NodeConfig
from spegel_gossip.config.paths import check_paths
from spegel_gossip.config.values import LogFormat, LogLevel, Store
from spegel_gossip.diagnostics.admin.server import record_log_line
from spegel_gossip.errors import one_failure

_MULTILINE_FIELDS = frozenset({"exception", "stack"})

_SIGNALLED = 128
"""By shell convention, a process ended by a signal exits with 128 plus the signal number."""


OPTION_GROUPS = {
    "Start here": ("config", "cluster-key-file", "seed", "write-hosts", "node-name", "state-dir", "help"),
    "Cluster": ("cluster-name", "seed-*", "discovery", "kubernetes-*", "zone*", "plaintext", "peer-tls-*"),
    "Addresses": ("*-listen", "advertise-address", "status-loopback", "admin-socket"),
    "containerd": ("store", "containerd-*", "layout-root", "*hosts*", "mirror-address"),
    "Images and names": ("*registry*", "*-policy"),
    "Content held for other nodes": ("keep-layers*", "min-*", "spare-*", "warm*"),
    "Transfers": ("swarm", "bypass-slow-peers", "*upload*", "drop-cache-above"),
    "Logs": ("log-*",),
    "Other options": ("*",),
}
"""The sections of `run --help`. A flag belongs to the first section with a pattern that matches it."""


class _GroupedOptions(click.Command):
    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        records = {
            max(option.opts, key=len).lstrip("-"): record
            for option in self.get_params(ctx)
            if (record := option.get_help_record(ctx))
        }
        for title, patterns in OPTION_GROUPS.items():
            rows = [records.pop(flag) for one in patterns for flag in list(records) if fnmatch(flag, one)]
            if rows:
                with formatter.section(title):
                    formatter.write_dl(rows)


@click.command("run", cls=_GroupedOptions)
@setting_options(*SETTINGS)
def run(**flags: object) -> None:
    """Run the mirror on this node and join the cluster.

    Each flag can also be set by the environment variable in brackets, or in the TOML file. Flags override the
    environment, which overrides the file. In the environment, list items are separated by commas, or by
    newlines if there are any.
    """
    warnings: list[str] = []
    config = NodeConfig(**load_settings(flags, warn=warnings.append))
    check_paths(config)
    configure_logs(config.log_level, config.log_format)
    for warning in warnings:
        structlog.get_logger(__name__).warning("ambiguous setting", reason=warning)
    _restrict_state(config)
    # Imported late, so that invalid settings are reported quickly.
    run_node = import_node()
    import trio

    with one_failure():
        trio.run(run_node, config, warnings)


def _restrict_state(config: NodeConfig) -> None:
    layout_root = config.layout_root_path if config.store is Store.LAYOUT else None
    for failure in restrict_state_files(config.state_dir, layout_root=layout_root):
        structlog.get_logger(__name__).warning(
            "other users may be able to read the mirror's state; give the file to the mirror's user",
            path=failure.filename,
            reason=failure.strerror,
        )


def import_node() -> Callable[[NodeConfig, Sequence[str]], Awaitable[None]]:
    """Import everything that a node needs with the default settings, and return `run_node`."""
    # Imports create many objects and little garbage, so collections would only delay the start.
    gc.disable()
    # httpcore would load this for asyncio, but registry probes run on trio.
    with hidden_modules("anyio"):
        # These take 4 MiB, and only the status page, a SOCKS proxy or no request at all needs them.
        with deferred_modules("aiofiles", "h2", "hypercorn.asyncio", "hypercorn.trio", "pdb", "socksio"):
            import httpcore  # noqa: F401
            import quart_trio  # noqa: F401
        from spegel_gossip.node import run_node

    gc.freeze()
    gc.enable()
    return run_node


def termination_signals() -> list[signal.Signals]:
    """Return the signals that stop a command. SIGHUP is left out if it is ignored, as under `nohup`."""
    signals = [signal.SIGINT, signal.SIGTERM]
    return signals if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else [*signals, signal.SIGHUP]


def run_interruptible[Result](
    work: Callable[[], Awaitable[Result]], *, interrupt_message: Callable[[], str]
) -> Result:
    """Run the async function `work` and return its result.

    If a termination signal arrives, cancel the work and print the text that `interrupt_message` returns.

    Raises:
        SpegelGossipError: the work failed.
        BrokenPipeError: the output was closed.
        click.exceptions.Exit: the work was interrupted.
    """
    # Imported late, so that other commands start faster.
    import trio

    received: list[int] = []
    results: list[Result] = []

    async def main() -> None:
        with trio.open_signal_receiver(*termination_signals()) as signals:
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
        # rich turns a broken pipe into SystemExit.
        if group.split((BrokenPipeError, SystemExit))[1] is not None:
            raise
        raise BrokenPipeError from group
    if results:
        return results[0]
    print_line(interrupt_message(), err=True)
    raise click.exceptions.Exit(_SIGNALLED + received[0])


def configure_logs(level: LogLevel, log_format: LogFormat) -> None:
    """Send all logs to stderr in the chosen format.

    Libraries such as Hypercorn and grpc use `logging`. Only their warnings and errors are shown, in the same
    format, so that a JSON stream stays valid.
    """
    queue_stderr()
    number = logging.getLevelNamesMapping()[level.upper()]
    shared: list[structlog.typing.Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    renderer = _renderer(log_format)
    structlog.configure(
        processors=[*shared, *renderer, record_log_line],
        wrapper_class=structlog.make_filtering_bound_logger(number),
        logger_factory=structlog.WriteLoggerFactory(sys.stderr),
        cache_logger_on_first_use=True,
    )
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=shared,
            processors=[
                structlog.stdlib.ProcessorFormatter.remove_processors_meta,
                *renderer,
                record_log_line,
            ],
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
    """Escape control characters in log values, which may come from peers. Tracebacks keep newlines."""
    for key, value in event.items():
        if isinstance(value, str):
            lines = value.split("\n") if key in _MULTILINE_FIELDS else [value]
            event[key] = "\n".join(map(printable, lines))
    return event
