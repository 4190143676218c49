"""The anonymous memory of a mirror without images, once the tables that grow with time are full.

The only part is `ours`. `aged_mirror.py` fills the tables of one process in stages, so each figure includes
the earlier ones. The target adds what `memory` and `footprint` have saved, so run those benchmarks first.
"""

import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from benchmarks.harness import Bench, run
from benchmarks.programs import LoopbackMirror, anonymous_mebibytes, chart_mebibytes, write_key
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
    bench.run_part("ours", measure_mirror)


def measure_mirror(bench: Bench) -> None:
    with tempfile.TemporaryDirectory(prefix="aged-") as directory, ExitStack() as stack:
        node = AgedMirror("node", Path(directory), stack, containerd=NEWEST)
        stack.callback(node.containerd.kill)
        node.containerd.start()
        node.start(write_key(Path(directory)), [], *FLAGS)
        for stage in STAGES[:2] if bench.is_short else STAGES:
            node.run_stage(stage)
            bench.figure(f"{stage}, MiB", total := anonymous_mebibytes(node))
        bench.figure("tables that are not full", (node.directory / "state/unfilled").read_text())
    worst = total + load_mebibytes(Results()) + images_mebibytes(Results())
    bench.at_most("with the worst load and 1,000 images, MiB", worst, chart_mebibytes("limits"))


def load_mebibytes(saved: Results) -> float:
    """Return what the worst load adds to an idle mirror."""
    worst, idle = (saved.median("memory", "crowded-ours", one) for one in ("worst sample, MiB", "idle MiB"))
    return worst - idle


def images_mebibytes(saved: Results) -> float:
    """Return what 1,000 images add to a mirror without images."""
    return saved.median("footprint", "full-ours", "MiB") - saved.median("footprint", "empty-ours", "MiB")


if __name__ == "__main__":
    run("aged", __doc__ or "", measure)
