"""Sets up the demo, runs it, prints the summary and cleans up."""

import fcntl
import os
import random
import shutil
import signal
import sysconfig
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import trio
from rich.console import Console
from rich.table import Table
from rich.text import Text

from spegel_gossip.cli.demo.cluster import REGISTRY_LABEL, Cluster, DemoError
from spegel_gossip.cli.demo.page import forward_page
from spegel_gossip.cli.demo.scenario import REPOSITORY, TAG, CheckError, Scenario, StepRunner
from spegel_gossip.cli.demo.state import DemoState, megabytes, poll_nodes
from spegel_gossip.cli.demo.view import (
    VIEW_WIDTH,
    describe_sources,
    draw_steps,
    run_screen,
    save_busiest_frame,
)
from spegel_gossip.errors import one_failure
from spegel_gossip.util.paths import is_dir, is_file

PREFIX: Final = "spegel-gossip-demo-"

MARKER: Final = ".made-by-the-demo"
"""Tells a demo's directory from a user's with a similar name."""

MB: Final = 1_000_000
MAX_SOURCES: Final = 5
_WIDE: Final = 10_000
_DISK_HEADROOM: Final = 100 * MB


async def run_demo(
    console: Console, *, nodes: int, size: int, seed: int, keep: bool, picture: Path | None
) -> None:
    """Run the scenario and clean up. The arguments are the flags of `demo`.

    Raises:
        CheckError: a check failed. The logs are kept.
        DemoError: the demo cannot run on this machine.
    """
    if not console.is_terminal:
        # Do not wrap lines that go to a pipe or a file.
        console = Console(width=_WIDE, color_system=None, highlight=False, soft_wrap=True)
    with _temporary_directory(needed=(nodes + 2) * size * MB + _DISK_HEADROOM) as folder, one_failure():
        cluster = Cluster(folder, nodes + 1)
        try:
            await _run_scenario(console, cluster, random.Random(seed), size * MB, picture)
            if keep:
                await _run_until_interrupted(console, cluster)
        finally:
            # Shielded, so that no process survives a cancellation.
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(cluster.kill_all)


async def _run_scenario(
    console: Console, cluster: Cluster, rng: random.Random, size: int, file: Path | None
) -> None:
    demo = DemoState()
    write = (lambda _: None) if console.is_terminal else (lambda line: console.print(Text(line)))
    scenario = Scenario(cluster, demo, StepRunner(demo, write, cluster.folder, cluster.crash), rng, size)
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(poll_nodes, cluster, demo)
            if file is not None:
                nursery.start_soon(save_busiest_frame, demo, file)
            if console.is_terminal:
                nursery.start_soon(run_screen, demo, console)
            await scenario.run()
            nursery.cancel_scope.cancel()
    finally:
        # The live view has been cleared, so print the steps permanently.
        now = trio.current_time()
        if console.is_terminal:
            console.print(draw_steps(demo.steps, now, with_all_checks=True), width=VIEW_WIDTH)
    checks = sum(len(step.checks) for step in demo.steps)
    verdict = f"All {checks} checks passed in {demo.seconds(now):.1f} s."
    console.print(
        "", _summary_table(demo), "", Text(" ".join([*scenario.results, verdict]), "green"), sep="\n"
    )


async def _run_until_interrupted(console: Console, cluster: Cluster) -> None:
    node = cluster.running_nodes()[0]
    host = node.addresses.status.host
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        async with trio.open_nursery() as nursery:
            port = await nursery.start(forward_page, host, node.folder / "page.sock")
            _print_things_to_try(console, cluster, f"http://{host}:{port}/")
            await anext(signals)
            nursery.cancel_scope.cancel()


def _print_things_to_try(console: Console, cluster: Cluster, page: str) -> None:
    node, *_, last = cluster.running_nodes()
    image = f"{cluster.registry.addresses.registry}/{REPOSITORY}:{TAG}"
    console.print(
        f"""
The cluster is up until Ctrl-C, without its registry. Its page: {page}

Things to try, in another terminal:

  cd {cluster.folder}
  PATH={sysconfig.get_path("scripts")}:$PATH
  spegel-gossip members --state-dir {node.name}
  spegel-gossip holders --state-dir {node.name} {image}
  spegel-gossip pull {image} --mirror http://{node.addresses.registry} --layout mine
  kill -9 {last.process.pid if last.process else ""}    # {last.name}; then watch `members` change

Every node has its log and its layout there; Ctrl-C here removes it all.""",
        soft_wrap=True,
        markup=False,
    )


def _summary_table(demo: DemoState) -> Table:
    """Return a table of how many bytes each node pulled from the registry and from other nodes."""
    table = Table(box=None, pad_edge=False, header_style="bold", show_footer=True, footer_style="bold")
    pulls = [node for node in demo.nodes.values() if node.pull_seconds]
    registry, peers = demo.traffic_totals()
    table.add_column("pull", f"{len(pulls)} pulls")
    table.add_column("registry", megabytes(registry), justify="right")
    table.add_column("peers", megabytes(peers), justify="right")
    table.add_column("time", justify="right")
    table.add_column("sources", f"{peers / (registry + peers):.0%} of bytes from peers")
    for node in pulls:
        from_registry = node.by_source[REGISTRY_LABEL]
        table.add_row(
            node.name,
            megabytes(from_registry),
            megabytes(node.by_source.total() - from_registry),
            f"{node.pull_seconds:.2f} s",
            describe_sources(node, MAX_SOURCES),
        )
    return table


@contextmanager
def _temporary_directory(*, needed: int) -> Iterator[Path]:
    """Yield a temporary directory with at least `needed` bytes free.

    The directory is removed afterwards, except that the log files are kept if a check failed.
    """
    folder = Path(tempfile.mkdtemp(prefix=PREFIX))
    # The lock lets a later demo tell an abandoned directory from one in use.
    lock = _locked(folder)
    keeps_logs = False
    try:
        (folder / MARKER).touch()
        _remove_stale_folders(folder.parent)
        free = shutil.disk_usage(folder).free
        if free < needed:
            raise DemoError(
                f"{folder.parent} has {free // MB} MB free, but {needed // MB} MB are needed: use a smaller "
                "--size or fewer --nodes, or set TMPDIR to a larger disk"
            )
        yield folder
    except CheckError:
        keeps_logs = True
        raise
    finally:
        for path in folder.iterdir():
            if is_dir(path):
                shutil.rmtree(path, ignore_errors=True)
            elif not keeps_logs or path.suffix != ".log":
                path.unlink()
        if not keeps_logs:
            folder.rmdir()
        os.close(lock)


def _locked(folder: Path) -> int:
    lock = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(lock)
        raise
    return lock


def _remove_stale_folders(parent: Path) -> None:
    """Remove the temporary directories left behind by demos that were killed.

    A failed demo keeps its logs on purpose, so it removes its marker.
    """
    for folder in parent.glob(f"{PREFIX}*"):
        # Skip directories of other users and of running demos.
        with suppress(OSError):
            lock = _locked(folder)
            if is_file(folder / MARKER):
                shutil.rmtree(folder, ignore_errors=True)
            os.close(lock)
