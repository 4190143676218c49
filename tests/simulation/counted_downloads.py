"""The rule that a registry never counts more downloads of manifests than it does without mirrors."""

from collections import defaultdict

from simulation.verdict import COUNTED, Finding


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
        if counted > without:
            text = f"{repository} counts {counted} downloads, against {without} without mirrors"
            yield Finding(COUNTED, "pull limit", text)


def _results(run, positions):
    return [[attempt.digest for attempt in run.pulls[position]] for position in positions]
