"""The demo from its first process to the last trace of it, and the table that sums it up."""

from __future__ import annotations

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

from spegel_gossip.cli.demo.cluster import REGISTRY, Cluster, DemoError
from spegel_gossip.cli.demo.picture import MAX_MANIFEST_SHOWN, PEERS, Picture, by_number, megabytes, run_watch
from spegel_gossip.cli.demo.story import REPOSITORY, TAG, ClaimError, Story, Teller
from spegel_gossip.cli.demo.view import VIEW_WIDTH, draw_story, run_photographer, run_screen
from spegel_gossip.errors import one_failure

PREFIX: Final = "spegel-gossip-demo-"
MB: Final = 1_000_000
_WIDE: Final = 10_000
_SPARE_BYTES: Final = 100 * MB


async def run_demo(
    console: Console, *, nodes: int, size: int, seed: int, keep: bool, picture: Path | None
) -> None:
    """Tell the story, and leave nothing behind; the arguments are the flags of `demo`.

    Raises:
        ClaimError: a claim did not hold; the logs are left.
        DemoError: this machine cannot give it.
    """
    if not console.is_terminal:
        # Lines for a program or a log are never folded.
        console = Console(width=_WIDE, color_system=None, highlight=False, soft_wrap=True)
    with _folder(needed=(nodes + 2) * size * MB + _SPARE_BYTES) as folder, one_failure():
        cluster = Cluster(folder, nodes + 1)
        try:
            await _tell(console, cluster, random.Random(seed), size * MB, picture)
            if keep:
                await _keep_up(console, cluster)
        finally:
            # Short, and nothing may be left running, whatever it is that ends us.
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(cluster.end)


async def _tell(console: Console, cluster: Cluster, rng: random.Random, size: int, file: Path | None) -> None:
    picture = Picture()
    write = (lambda _: None) if console.is_terminal else (lambda line: console.print(Text(line)))
    story = Story(cluster, picture, Teller(picture, write, cluster.folder), rng, size)
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_watch, cluster, picture)
            if file is not None:
                nursery.start_soon(run_photographer, picture, file)
            if console.is_terminal:
                nursery.start_soon(run_screen, picture, console)
            await story.tell()
            nursery.cancel_scope.cancel()
    finally:
        # The view is gone from the screen by now: what was told stays.
        now = trio.current_time()
        if console.is_terminal:
            console.print(draw_story(picture.steps, now, with_all_claims=True), width=VIEW_WIDTH)
    claims = sum(len(step.claims) for step in picture.steps)
    all_held = f"All {claims} claims held; {picture.seconds(now):.1f} s in all."
    console.print("", _sums(picture), "", Text(" ".join([*story.findings, all_held]), "green"), sep="\n")


async def _keep_up(console: Console, cluster: Cluster) -> None:
    node, *_, last = cluster.living()
    image = f"{cluster.registry.addresses.registry}/{REPOSITORY}:{TAG}"
    console.print(
        f"""
The cluster is up until Ctrl-C, without its registry. Its page: http://{node.addresses.status}/

Things to try, in another terminal:

  cd {cluster.folder}
  PATH={sysconfig.get_path("scripts")}:$PATH
  spegel-gossip members --state-dir {node.name}
  spegel-gossip holders --state-dir {node.name} {image}
  spegel-gossip pull {image} --mirror http://{node.addresses.registry} --layout mine
  kill -9 {last.process.pid if last.process else ""}    # {last.name}; look at the members again, and again

Every node has its log and its layout there; Ctrl-C here removes it all.""",
        soft_wrap=True,
        markup=False,
    )
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        await anext(signals)


def _sums(picture: Picture) -> Table:
    """Return a row for each pull, and their sums."""
    table = Table(box=None, pad_edge=False, header_style="bold", show_footer=True, footer_style="bold")
    pulls = [node for node in picture.nodes.values() if node.pull_seconds]
    registry, peers = picture.moved()
    table.add_column("pull", f"{len(pulls)} pulls")
    table.add_column("from the registry", megabytes(registry), justify="right")
    table.add_column("from other nodes", megabytes(peers), justify="right")
    table.add_column("wall time", justify="right")
    table.add_column("who sent it", f"{peers / (registry + peers):.0%} never left the cluster")
    for node in pulls:
        sources = node.by_source
        brought = sources[REGISTRY] if sources[REGISTRY] > MAX_MANIFEST_SHOWN else 0
        senders = [REGISTRY] * bool(brought) + by_number(set(sources) - {REGISTRY, PEERS})
        others = megabytes(sources.total() - sources[REGISTRY])
        table.add_row(node.name, megabytes(brought), others, f"{node.pull_seconds:.2f} s", ", ".join(senders))
    return table


@contextmanager
def _folder(*, needed: int) -> Iterator[Path]:
    """Give a new folder with so many bytes free; only the logs stay of a demo whose claim did not hold."""
    folder = Path(tempfile.mkdtemp(prefix=PREFIX))
    # For as long as this process lives: so the next demo knows what a killed one left.
    lock = _locked(folder)
    keeps_logs = False
    try:
        _clear_after_killed(folder.parent)
        free = shutil.disk_usage(folder).free
        if free < needed:
            raise DemoError(
                f"{folder.parent} has {free // MB} MB free, and {needed // MB} are needed: "
                "give a smaller --size or fewer --nodes, or set TMPDIR to a larger disk"
            )
        yield folder
    except ClaimError:
        keeps_logs = True
        raise
    finally:
        for path in folder.iterdir():
            if path.is_dir():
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


def _clear_after_killed(parent: Path) -> None:
    """Remove the folders of demos that no longer run; of logs alone, somebody was told."""
    for folder in parent.glob(f"{PREFIX}*"):
        # Another user's, or of a demo that runs.
        with suppress(OSError):
            lock = _locked(folder)
            if any(path.suffix != ".log" for path in folder.iterdir()):
                shutil.rmtree(folder, ignore_errors=True)
            os.close(lock)
