"""How long pulls by real containerds pause when a source, a mirror or the network fails.

The tests run the same scenarios and assert their outcomes; this benchmark adds the times. Parts are named
MATRIX-CONTAINERD-RELEASE, such as `single-2.4.3-ours`. In `single`, one node pulls from peers; `local` is the
same without containerd's transfer service; in `herd`, eight nodes pull a new image. The releases are `ours`,
and `before` for the checkout at $BEFORE.
"""

from __future__ import annotations

from functools import partial
from itertools import product

from benchmarks.contestants import record_version
from benchmarks.harness import Bench, run
from benchmarks.programs import checkouts, running
from e2e import fault_matrix, herd_faults, herds
from e2e.fault_recoveries import RECOVERIES
from e2e.herds import Links
from lab.cluster import Lab
from lab.containerd import NEWEST

VERSIONS = (NEWEST, "1.6.20")
MAX_PAUSE = 4.0
"""Seconds, when another peer has the blob."""

HERD_BYTES = 100_000_000
HERD_LINKS = Links(registry=200.0, node=400.0)
SLOW_REGISTRY = Links(registry=2.0, node=400.0)


def measure(bench: Bench) -> None:
    for version, (release, checkout) in product(VERSIONS, checkouts().items()):
        with running(checkout):
            bench.run_part(f"single-{version}-{release}", measure_single, version, release)
            if version == NEWEST:
                bench.run_part(
                    f"local-{version}-{release}", partial(measure_single, local=True), version, release
                )
            bench.run_part(f"herd-{version}-{release}", measure_herd, version, release)


def measure_single(bench: Bench, version: str, release: str, *, local: bool = False) -> None:
    """Inject each fault into one node's pull from its peers."""
    record_version(bench, release)
    with Lab(nodes=3, containerd=version) as lab:
        for seed, fault in enumerate(fault_matrix.FAULTS[: 1 if bench.is_short else None], bench.seed * 1000):
            lab.reset()
            outcome = fault_matrix.play(lab, fault, seed=seed, local=local)
            _report(bench, fault.name, outcome, needs_registry=fault.needs_upstream)
            if not fault.needs_upstream and not fault.is_from_the_start:
                bench.at_most(f"{fault.name}: longest pause, s", outcome.longest_pause, MAX_PAUSE)
        for number, (name, recovery) in enumerate(RECOVERIES.items()):
            lab.reset()
            pulls = recovery(lab, seed=bench.seed * 1000 + 500 + 2 * number, local=local)
            bench.figure(f"{name}: that pull", "FAILED" if pulls.first_error else "pulled")
            _report(bench, f"{name}: the next pull", pulls.next, needs_registry=False)


def _report(bench: Bench, name: str, outcome: fault_matrix.Outcome, *, needs_registry: bool) -> None:
    bench.figure(
        name,
        f"{'pulled' if outcome.succeeded else 'FAILED'}, {outcome.peer_bytes >> 20} MiB from peers, "
        f"{outcome.upstream_bytes >> 20} upstream, "
        f"pause {outcome.longest_pause:.1f} s of {outcome.seconds:.1f} s",
    )
    bench.at_least(f"{name}: succeeds", int(outcome.succeeded), 1)
    if not needs_registry:
        bench.at_most(f"{name}: bytes from upstream", outcome.upstream_bytes, 0)


def measure_herd(bench: Bench, version: str, release: str) -> None:
    """Inject each fault while one node fetches from the registry for seven others."""
    record_version(bench, release)
    size = HERD_BYTES // (4 if bench.is_short else 1)
    scenarios = {
        fault.name: partial(herd_faults.play, fault=fault, layer_size=size, links=HERD_LINKS)
        for fault in herd_faults.FAULTS[: 1 if bench.is_short else None]
    }
    scenarios["wrong credentials"] = partial(
        herd_faults.play_wrong_credentials, layer_sizes=[size // 4] * 4, links=HERD_LINKS
    )
    scenarios["slow registry"] = partial(
        herd_faults.play_slow_registry, layer_sizes=[size // 48] * 4, links=SLOW_REGISTRY
    )
    with Lab(nodes=8, containerd=version) as lab:
        for seed, (name, scenario) in enumerate(scenarios.items(), bench.seed * 1000):
            lab.reset()
            herds.start(lab)
            result = scenario(lab, seed=seed)
            retried = [*result.others_failed, *(["the faulty node"] if result.victim_began_again else [])]
            bench.figure(
                name,
                f"healthy nodes: pause {result.others_pause:.1f} s of {result.others_seconds:.1f} s; "
                f"retried: {', '.join(retried) or 'none'}",
            )
            bench.at_most(f"{name}: failed pulls", len(result.herd.failed), 0)
            if not result.had_hit_all:
                bench.at_most(f"{name}: healthy nodes that retried", len(result.others_failed), 0)
            bench.at_most(f"{name}: registry copies", result.herd.sent, 1.1 if name == "slow registry" else 2)


if __name__ == "__main__":
    run("faults", __doc__ or "", measure)
