"""Plays a scenario, judges its attempts, and reduces a failure to a small scenario."""

from collections import Counter
from dataclasses import dataclass, field, fields, replace

from spegel_gossip.cli.output import print_line
from twin.exceptions import exception_for
from twin.oracle import differences
from twin.run import play
from twin.scenario import Pull


@dataclass
class Verdict:
    pulls: int = 0
    exceptions: Counter = field(default_factory=Counter)

    failures: list = field(default_factory=list)
    """Each attempt that breaks a rule, with the difference."""


def judge(scenario, version, *, judges_time=False, save_logs=None, on_attempt=lambda _attempt: None):
    verdict = Verdict()
    for attempt in play(scenario, version, save_logs=save_logs):
        on_attempt(attempt)
        verdict.pulls += 1
        for difference in dict.fromkeys(differences(attempt, judges_time=judges_time)):
            if title := exception_for(attempt, difference):
                verdict.exceptions[title] += 1
            else:
                verdict.failures.append((attempt, difference))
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
                options = (new for new in _simpler(current) if new or isinstance(value, Pull))
            else:
                options = [one.default] if type(one.default) in {str, int, float, bool} else []
            yield from (replace(value, **{one.name: new}) for new in options if new != current)


def describe(attempt, difference):
    return [
        f"  {difference.kind}: {difference.detail}",
        f"    at {attempt.pull!r}, retry {attempt.retry}; with no mirror: {attempt.plain.error or 'pulls'}",
        f"    Scenario(({attempt.story!r},), {attempt.setup!r})",
    ]


def print_attempt(attempt):
    print_line(f"{attempt.pull!r}, retry {attempt.retry}")
    for name, result in (("no mirror", attempt.plain), ("mirror", attempt.mirrored)):
        print_line(f"  {name}: {result.seconds:.1f} s, {result.error or result.image}")
        for one in result.requests:
            sender = "probe" if one.is_probe else "test" if one.is_test else "pull"
            print_line(f"    {sender:5} {one.status:3} {one.method} {one.scheme}://{one.role}{one.path[:48]}")
