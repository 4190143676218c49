"""The anonymous memory of a mirror without images, once the tables that grow with time are full.

The parts are `ours`, and `before` for the checkout at $BEFORE. `aged_mirror.py` fills the tables of one
process in stages, so each figure includes the earlier ones. The targets add the buffers that `memory` saved.
"""

import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from benchmarks import contestants
from benchmarks.harness import Bench, run
from benchmarks.memory import WORST_CASE_TARGET
from benchmarks.programs import LoopbackMirror, checkouts, running, total_mebibytes, write_key
from benchmarks.saved import Results
from lab.containerd import NEWEST
from lab.process import wait_until

STAGES = "new", "builds", "members", "repositories", "filters", "copies", "facts"
FLAGS = "--mirror-registry=registry.invalid", "--warm-updates", "--min-copies=2"
TIMEOUT = 600.0


class AgedMirror(LoopbackMirror):
    program = sys.executable, "-P", str(Path(__file__).with_name("aged_mirror.py"))

    def run_stage(self, stage: str) -> None:
        (request := self.directory / "state/stage").write_text(stage)
        wait_until(
            lambda: not request.exists(),
            what=f"the stage {stage}",
            timeout=TIMEOUT,
            logs=[self.log],
            still_possible=self.process.is_running,
        )


def measure(bench: Bench) -> None:
    for name in checkouts():
        bench.run_part(name, measure_mirror, name)


def measure_mirror(bench: Bench, name: str) -> None:
    with tempfile.TemporaryDirectory(prefix="aged-") as directory, ExitStack() as stack:
        node = AgedMirror("node", Path(directory), stack, containerd=NEWEST)
        stack.callback(node.containerd.kill)
        node.containerd.start()
        with running(checkouts()[name]):
            node.start(write_key(Path(directory)), [], *FLAGS)
        contestants.record_version(bench, name)
        for stage in STAGES[:2] if bench.is_short else STAGES:
            node.run_stage(stage)
            bench.figure(f"{stage}, MiB", total := total_mebibytes(node))
        bench.figure("tables that are not full", (node.directory / "state/unfilled").read_text())
    if name == "ours":
        bench.at_most("with the worst load, MiB", total + _load_mebibytes(), WORST_CASE_TARGET)


def _load_mebibytes() -> float:
    saved, part = Results(), "crowded-ours"
    return saved.median("memory", part, "worst sample, MiB") - saved.median("memory", part, "idle MiB")


if __name__ == "__main__":
    run("aged", __doc__ or "", measure)
