"""The rule that a registry never counts more downloads of manifests than it does without mirrors."""

from collections import defaultdict

from simulation.scenario import RemoveCache
from simulation.verdict import COUNTED, Finding

MANIFESTS_PER_PULL = 2
"""An index and the manifest of the node's platform."""


def judge_counted_downloads(verdict):
    """Judge each repository whose pulls end alike in both runs. A pull that gets further downloads more."""
    positions = defaultdict(list)
    for position in verdict.mirrored.pulls:
        positions[verdict.scenario.events[position].name.rpartition(":")[0]].append(position)
    for repository, pulls in positions.items():
        results = _results(verdict.mirrored, pulls)
        if results != _results(verdict.control, pulls):
            continue
        has_failure = not all(map(all, results))
        nodes = {verdict.scenario.events[position].node for position in pulls}
        if has_failure and len(nodes) < len(pulls):
            # containerd deletes a failed pull's manifests, so timing decides which pulls share them.
            continue
        without = verdict.control.counted_downloads[repository, False]
        counted = verdict.mirrored.counted_downloads[repository, False]
        # After a failed attempt, "A test can count as a pull" in docs/internals/exceptions.md applies.
        if not has_failure:
            counted += verdict.mirrored.counted_downloads[repository, True]
        if counted > without + MANIFESTS_PER_PULL * sum(_loses_its_cache(verdict, one) for one in pulls):
            text = f"{repository} counts {counted} downloads, against {without} without mirrors"
            yield Finding(COUNTED, "pull limit", text)


def _loses_its_cache(verdict, position):
    """See "A running pull loses a cache that leaves hosts.toml" in docs/internals/exceptions.md."""
    pull, ended_at = verdict.scenario.events[position], verdict.mirrored.pulls[position][-1].ended_at
    removals = verdict.scenario.all(RemoveCache)
    return any(one.registry == pull.registry and pull.at <= one.at <= ended_at for one in removals)


def _results(run, positions):
    return [[attempt.digest for attempt in run.pulls[position]] for position in positions]
