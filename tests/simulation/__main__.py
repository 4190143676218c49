"""The command behind `scripts/simulate`."""

# ruff: noqa: T201

import argparse
import itertools
import math
import multiprocessing
import statistics
import sys
import time
from collections import Counter, defaultdict
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from simulation import scenario as values
from simulation.aged_oracle import judge_aged
from simulation.aged_story import draw_aged
from simulation.budget import objections
from simulation.cover import draw_cover, predictions
from simulation.draw import FAR_CHANCE, SITES_CHANCE, draw
from simulation.faults import slow_nodes
from simulation.mutations import MUTATIONS
from simulation.oracle import judge
from simulation.shrink import shrink
from simulation.verdict import EXCEPTIONS, RULES
from simulation.warm_oracle import judge_warming
from simulation.warm_rollouts import draw_warming


def main():
    parser = argparse.ArgumentParser(prog="scripts/simulate")
    parser.add_argument("cases", nargs="+", metavar="SEED | FIRST-LAST | FILE.py")
    parser.add_argument("--jobs", type=int, default=1, help="processes to run at once")
    parser.add_argument("--minutes", type=float, default=math.inf, help="stop after this time")
    parser.add_argument("--allow-usual", action="store_true", help="accept the usual share of minor findings")
    parser.add_argument("--shrink", action="store_true", help="reduce a failing scenario first")
    parser.add_argument("-v", "--verbose", action="store_true", help="show each request and log line")
    parser.add_argument("--mutate", choices=MUTATIONS, help="put a deliberate bug into the product")
    kinds = parser.add_mutually_exclusive_group()
    kinds.add_argument("--aged", action="store_true", help="draw the story of a cluster that grows old")
    kinds.add_argument("--warming", action="store_true", help="draw a rollout among nodes that warm images")
    kinds.add_argument("--cover", action="store_true", help="compare `images` with the pulls in an outage")
    parser.add_argument(
        "--sites",
        type=float,
        default=SITES_CHANCE,
        metavar="SHARE",
        help="the share of seeds that span sites",
    )
    parser.add_argument(
        "--far",
        type=float,
        default=FAR_CHANCE,
        metavar="SHARE",
        help="the share of seeds whose registries become far, hosted ones",
    )
    options = parser.parse_args()
    usual = partial(draw, sites_chance=options.sites, far_chance=options.far)
    options.draw, options.judge = (draw_aged, judge_aged) if options.aged else (usual, judge)
    if options.warming:
        options.draw, options.judge = draw_warming, judge_warming
    if options.mutate:
        MUTATIONS[options.mutate]().start()
    if options.cover:
        return _check_cover(itertools.chain.from_iterable(map(_seeds, options.cases)))
    if len(options.cases) == 1 and options.cases[0].isdigit():
        return _show(options.draw(int(options.cases[0])), options)
    if options.cases[0].endswith(".py"):
        return max(_show(one, options, name) for name, one in _load(*options.cases))
    return _survey(itertools.chain.from_iterable(map(_seeds, options.cases)), options)


def _seeds(text):
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def _check_cover(seeds):
    counts, has_failed = Counter(), False
    for seed in seeds:
        for one in predictions(draw_cover(seed)):
            counts[one.cover, one.cause] += 1
            has_failed |= one.is_false_promise
            if one.is_false_promise or one.is_false_alarm:
                print(
                    f"seed {seed}: false {'promise' if one.is_false_promise else 'alarm'}: {one}", flush=True
                )
    for (cover, cause), count in sorted(counts.items()):
        print(f"{count:5}  {cover} {cause}")
    return has_failed


def _load(path, *names):
    """Return the scenarios that a file assigns to variables, or those among them in `names`."""
    variables = dict(vars(values))
    exec(compile(Path(path).read_text(), path, "exec"), variables)  # noqa: S102 - the developer's own file
    found = {name: one for name, one in variables.items() if isinstance(one, values.Scenario)}
    return [(name, found[name]) for name in names or found]


def _show(scenario, options, name="scenario"):
    verdict = options.judge(scenario)
    if options.shrink and verdict.findings:
        verdict = shrink(verdict, verdict.findings[0].rule, judge=options.judge)
    print(f"{name} = {verdict.scenario!r}\n")
    for at, node, text, is_detail in verdict.mirrored.timeline:
        if options.verbose or not is_detail:
            print(f"{at:8.3f}  {'' if node is None else f'n{node}':3} {text}")
    print("\n      at  node  no mirror   mirrors")
    for position in sorted(verdict.mirrored.pulls):
        pull = verdict.scenario.events[position]
        times = ("fails" if one == math.inf else f"{one:.2f} s" for one in verdict.seconds(position))
        print(f"{pull.at:8.2f}  n{pull.node:<3}", *(f"{one:>10}" for one in times), "", pull.name)
    print(f"registry copies: {verdict.copies:.2f}")
    for image in verdict.scenario.images:
        print(f"{verdict.copies_of(image):21.2f}  {image.name}")
    for finding in (*verdict.findings, *verdict.exceptions):
        print(f"{finding.kind}: {finding.text}")
    print()
    return bool(verdict.findings)


@dataclass
class _Outcome:
    seed: int
    findings: list
    pulls: int
    cluster: str
    copies: float | None
    """None if so little was pulled that headers and probes would dominate."""
    registry_bytes: tuple
    cpu_seconds: float


def _try(options, seed):
    began_at = time.process_time()
    try:
        verdict = options.judge(options.draw(seed))
    except BaseException as error:
        error.add_note(f"in seed {seed}")
        raise
    sent = verdict.control.registry_bytes, verdict.mirrored.registry_bytes
    pulls, cpu_seconds = len(verdict.mirrored.pulls), time.process_time() - began_at
    copies = verdict.copies if verdict.mirrored.needed_bytes >= values.MB else None
    findings = verdict.findings + verdict.exceptions
    return _Outcome(seed, findings, pulls, _cluster(verdict.scenario), copies, sent, cpu_seconds)


def _cluster(scenario):
    if len({one.site for one in scenario.nodes}) > 1:
        return "several sites"
    if not all(isinstance(one, values.Pull | values.Push | values.Import) for one in scenario.events):
        return "faults"
    if any(one.loss for one in scenario.nodes):
        return "packet loss"
    return "uneven nodes" if slow_nodes(scenario) else "alike nodes"


def _survey(seeds, options):
    outcomes, ends_at = [], time.monotonic() + 60 * options.minutes
    with multiprocessing.get_context("fork").Pool(options.jobs, maxtasksperchild=200) as pool:
        for outcome in pool.imap_unordered(partial(_try, options), seeds):
            outcomes.append(outcome)
            for finding in outcome.findings:
                print(f"seed {outcome.seed}: {finding.kind}: {finding.text.splitlines()[0]}", flush=True)
            if time.monotonic() > ends_at:
                break
    _summarize(outcomes)
    broken = {outcome.seed: {one.rule for one in outcome.findings} & {*RULES} for outcome in outcomes}
    print(f"{sum(map(bool, broken.values()))} of {len(broken)} seeds break a rule")
    if not options.allow_usual:
        return any(broken.values())
    problems = list(objections(broken))
    print(*problems or ["that is within the usual share"], sep="\n")
    return bool(problems)


def _summarize(outcomes):
    print(
        f"\n{len(outcomes)} seeds, {sum(one.pulls for one in outcomes)} pulls,",
        f"{statistics.mean(one.cpu_seconds for one in outcomes):.1f} CPU seconds a seed",
    )
    counts, seeds = Counter(), defaultdict(set)
    for outcome in outcomes:
        for finding in outcome.findings:
            counts[finding.rule, finding.circumstance] += 1
            seeds[finding.rule, finding.circumstance].add(outcome.seed)
    for rule in (*RULES, *EXCEPTIONS):
        kinds = [(kind, count) for kind, count in counts.most_common() if kind[0] == rule]
        print(f"{sum(count for _, count in kinds):5}  {rule}")
        for kind, count in kinds:
            print(f"{count:9}  {kind[1]} (seeds {' '.join(map(str, sorted(seeds[kind])[:6]))})")
    without, actual = (sum(one.registry_bytes[at] for one in outcomes) for at in (0, 1))
    print(f"the registries sent {actual / max(without, 1):.0%} of the bytes that they send without mirrors")
    for cluster in sorted({one.cluster for one in outcomes if one.copies is not None}):
        ranked = sorted(
            (one.copies, one.seed) for one in outcomes if one.copies is not None and one.cluster == cluster
        )
        copies = [number for number, _ in ranked]
        print(
            f"copies with {cluster} ({len(copies)} seeds): median {statistics.median(copies):.2f},",
            f"mean {statistics.mean(copies):.2f}, most {copies[-1]:.2f} (seed {ranked[-1][1]})",
        )


if __name__ == "__main__":
    sys.exit(main())
