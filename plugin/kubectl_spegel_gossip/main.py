"""The command group, error reporting and tab completion.

The exit code is that of the command in the pod. The plugin itself exits with 1 after a failure, and with 2
after invalid usage.
"""

import io
import os
import sys
from collections.abc import Sequence
from typing import Final

import click
from click.shell_completion import ShellComplete

from kubectl_spegel_gossip.commands import COMMANDS
from kubectl_spegel_gossip.options import target_options
from kubectl_spegel_gossip.output import PROGRAM, print_fields, print_line

FAILED: Final = 1
INVALID_USAGE: Final = 2
INTERRUPTED: Final = 130
BROKEN_PIPE: Final = 141

SECTIONS: Final = {
    "Start here": ("doctor", "why", "dashboard", "images", "status"),
    "In an incident": ("pause", "resume", "outage", "purge"),
    "Run the cluster": ("cover", "prefetch", "keyring", "hosts"),
    "Look closer": ("top", "explain", "members", "holders", "leases", "ring", "version"),
}

_COMPLETE_FILES: Final = ":0"
_COMPLETE_NO_FILES: Final = ":4"
"""The last line of a completion tells kubectl whether the shell may offer file names."""


class _Sections(click.Group):
    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, self.commands))
        for title, names in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), _summary(self.commands[name])) for name in names])
        click.Command.format_options(self, ctx, formatter)


def _summary(command: click.Command) -> str:
    return (command.help or "").partition("\n")[0]


@click.command(
    cls=_Sections,
    commands=COMMANDS,
    params=target_options(),
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
)
@click.version_option(package_name="kubectl-spegel-gossip", message="%(version)s")
def cli() -> None:
    """Inspect and operate spegel-gossip, the peer-to-peer image mirror, in the current kubectl context."""


def main() -> None:
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")  # the locale's encoding may lack a character
    sys.exit(run_cli(sys.argv[1:]))


def run_cli(arguments: Sequence[str]) -> int:
    """Run one command and return the exit code. A failure prints one sentence to stderr."""
    try:
        with cli.make_context(PROGRAM, list(arguments)) as ctx:
            cli.invoke(ctx)
    except click.exceptions.Exit as exc:
        return exc.exit_code
    except click.exceptions.NoArgsIsHelpError as exc:
        exc.show()
        return INVALID_USAGE
    except click.UsageError as exc:
        message, command = exc.format_message().rstrip("."), exc.ctx.command_path if exc.ctx else PROGRAM
        pointer = "" if message.endswith(("?", "?)")) else f"; see `{command} --help`"
        return _fail(f"{message[:1].lower()}{message[1:]}{pointer}", INVALID_USAGE)
    except click.ClickException as exc:
        return _fail(exc.format_message(), exc.exit_code)
    except KeyboardInterrupt:
        return INTERRUPTED
    except OSError as exc:
        # Discard buffered output, which would otherwise fail again at exit with a traceback.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        if isinstance(exc, BrokenPipeError):
            return BROKEN_PIPE
        what = exc.filename or "the output"
        return _fail(f"{what} cannot be used ({exc.strerror}): check its permissions and the disk", FAILED)
    return 0


def _fail(message: str, code: int) -> int:
    print_line(f"{PROGRAM}: {' '.join(message.split())}", err=True)
    return code


def complete() -> None:
    """Print the completions of the last argument, in the format that kubectl expects of a plugin."""
    *arguments, incomplete = sys.argv[1:] or [""]
    items = ShellComplete(cli, {}, PROGRAM, "").get_completions(arguments, incomplete)
    words = [item for item in items if item.type == "plain"]
    for item in words:
        print_fields(item.value, *filter(None, [item.help]))
    print_line(_COMPLETE_NO_FILES if words == items else _COMPLETE_FILES)
