"""Plays a scenario, judges its attempts, and reduces a failure to a small scenario."""

from collections import Counter
from dataclasses import dataclass, field, fields, replace
from itertools import groupby

from spegel_gossip.cli.output import print_line
from twin.attempt import Tally
from twin.diagnoses import wrong_diagnoses
from twin.exceptions import exception_for
from twin.oracle import differences
from twin.run import play
from twin.scenario import Phase, Pull


@dataclass
class Verdict:
    pulls: int = 0
    exceptions: Counter = field(default_factory=Counter)

    failures: list = field(default_factory=list)
    """Each attempt or tally that breaks a rule, with the difference."""


def judge(scenario, version, *, judges_time=False, save_logs=None, on_attempt=lambda _attempt: None):
    verdict = Verdict()
    for attempt in play(scenario, version, save_logs=save_logs):
        on_attempt(attempt)
        verdict.pulls += not isinstance(attempt, Tally)
        for difference in dict.fromkeys(differences(attempt, judges_time=judges_time)):
            if title := exception_for(attempt, difference):
                verdict.exceptions[title] += 1
            else:
                verdict.failures.append((attempt, difference))
        if not isinstance(attempt, Tally):
            verdict.failures += [(attempt, difference) for difference in wrong_diagnoses(attempt)]
    return verdict


def shrink(scenario, still_fails):
    """Return a scenario in which no story, step or setting can go without `still_fails` turning false."""
    tried = set()
    while True:
        for smaller in _simpler(scenario):
            if smaller not in tried and still_fails(smaller):
                scenario = smaller
                break
            tried.add(smaller)
        else:
            return scenario


def _simpler(value):
    """Yield the values that differ from this one by a single simplification, the largest first."""
    if isinstance(value, tuple):
        if len(value) > 2:
            yield from ((one,) for one in value)
        yield from (value[:index] + value[index + 1 :] for index in range(len(value)))
        for index, item in enumerate(value):
            yield from ((*value[:index], simpler, *value[index + 1 :]) for simpler in _simpler(item))
    elif hasattr(value, "__dataclass_fields__"):
        for one in fields(value):
            current = getattr(value, one.name)
            if isinstance(current, tuple) or hasattr(current, "__dataclass_fields__"):
                may_be_empty = isinstance(value, Pull | Phase) and one.name == "faults"
                options = (new for new in _simpler(current) if new or may_be_empty)
            else:
                options = [one.default] if type(one.default) in {str, int, float, bool} else []
            yield from (replace(value, **{one.name: new}) for new in options if new != current)


def _describe(case, difference):
    plain = "" if isinstance(case, Tally) else f"; with no mirror: {case.plain.error or 'pulls'}"
    return [f"  {difference.kind}: {difference.detail}", f"    at {_place(case)}{plain}"]


def describe(failures):
    """Describe the failures, and end those of each story with a scenario that replays it."""
    for (story, setup), of_story in groupby(failures, lambda one: (one[0].story, one[0].setup)):
        yield from (line for failure in of_story for line in _describe(*failure))
        yield f"    Scenario(({story!r},), {setup!r})"


def _place(case):
    if isinstance(case, Tally):
        manner = "at once" if case.phase.at_once else "in turn"
        return f"the phase of {len(case.attempts)} pods {manner} with {case.phase.faults!r}"
    pull = f"{case.pod!r} with {case.pull.faults!r}" if case.pod else repr(case.pull)
    return f"{pull}, retry {case.retry}"


def print_attempt(attempt):
    print_line(_place(attempt))
    if isinstance(attempt, Tally):
        for name, side in (("no mirror", attempt.plain), ("mirror", attempt.mirrored)):
            senders = dict(Counter(one.sender for one in side.requests))
            counts = f"{len(side.requests)} requests {senders}, {side.failed_pulls} failed pulls"
            print_line(f"  {name}: {side.seconds:.1f} s, {counts}")
        return
    for name, result in (("no mirror", attempt.plain), ("mirror", attempt.mirrored)):
        print_line(f"  {name}: {result.seconds:.1f} s, {result.error or result.image}")
        for one in result.requests:
            url = f"{one.scheme}://{one.role}{one.path[:48]}"
            print_line(f"    {one.sender:5} {one.status:3} {one.method} {url}")
