"""The `spegel-gossip demo` command: parses its options, runs the demo and reports any failure."""

from pathlib import Path

import click
lazy from rich.console import Console

from spegel_gossip.cli.output import print_line
lazy from spegel_gossip.cli.demo.run import run_demo
lazy from spegel_gossip.cli.demo.scenario import CheckError
lazy from spegel_gossip.cli.run import run_interruptible


@click.command("demo")
@click.option(
    "--nodes",
    metavar="N",
    type=click.IntRange(3, 20),
    default=5,
    show_default=True,
    help="Number of nodes to start with. One more node joins in the demo's last step.",
)
@click.option(
    "--size",
    metavar="MB",
    type=click.IntRange(1, 2000),
    default=200,
    show_default=True,
    help="Size of the test image in megabytes. Every node stores a copy on disk.",
)
@click.option(
    "--seed",
    metavar="N",
    type=int,
    default=0,
    show_default=True,
    help="Random seed for the image's content.",
)
@click.option("--keep", is_flag=True, help="Leave the cluster up until Ctrl-C, and print commands to try.")
@click.option(
    "--picture",
    metavar="FILE",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Save the demo's terminal display as an SVG, at the moment with the most transfers.",
)
def demo(nodes: int, size: int, seed: int, keep: bool, picture: Path | None) -> None:
    """Run a registry and a small cluster on this machine to demonstrate pulls, a node crash and an outage.

    It needs no root, containerd or network. Everything runs on loopback addresses in a temporary directory,
    which is removed at the end. The exit code is 0 if every check passes.
    """
    console = Console(highlight=False)
    try:
        run_interruptible(
            lambda: run_demo(console, nodes=nodes, size=size, seed=seed, keep=keep, picture=picture),
            interrupt_message=lambda: "interrupted: all processes stopped and files removed",
        )
    except CheckError as failure:
        print_line(err=True)
        print_line(f"Check failed: {failure.step}", err=True)
        print_line(f"  expected: {failure.expected}", err=True)
        print_line(f"  seen:     {failure.seen}", err=True)
        for number, line in enumerate(failure.crash.splitlines()):
            print_line(f"  {'' if number else 'process:':10}{line}", err=True)
        print_line(f"  logs:     {failure.logs}", err=True)
        raise click.exceptions.Exit(1) from failure
