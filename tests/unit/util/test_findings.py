import pytest

from spegel_gossip.diagnostics.doctor.machine import finding_from
from spegel_gossip.errors import ConfigError
from spegel_gossip.util.findings import Check, Diagnosis, Finding, Level, format_names


def finding(check: Check, level: Level) -> Finding:
    return Finding(check=check, level=level, summary="it is so", remedy="change it")


def test_a_diagnosis_lists_the_most_severe_findings_first() -> None:
    diagnosis = Diagnosis()
    diagnosis.add(lambda: [finding(Check.CONTAINERD, Level.OK), finding(Check.CLOCK, Level.FAIL)])
    diagnosis.add(lambda: [finding(Check.SEEDS, Level.FAIL), finding(Check.SETTINGS, Level.WARN)])

    checks = [one.check for one in diagnosis.findings()]

    assert checks == [Check.SEEDS, Check.CLOCK, Check.SETTINGS, Check.CONTAINERD]


def test_a_problem_without_a_remedy_is_rejected() -> None:
    with pytest.raises(ValueError, match="without a remedy"):
        Finding(check=Check.CLOCK, level=Level.WARN, summary="the clock is off")


@pytest.mark.parametrize(
    ("count", "text"),
    [(1, "n1"), (2, "n1 and n2"), (4, "n1, n2, n3 and n4"), (1000, "n1, n2, n3 and 997 more")],
)
def test_a_long_list_of_names_is_abbreviated(count: int, text: str) -> None:
    assert format_names([f"n{number}" for number in range(1, count + 1)]) == text


def test_an_errors_remedy_stays_whole_whatever_its_punctuation():
    error = ConfigError("--seed: 'a: b' is no host", remedy="write it like this: node-1")

    found = finding_from(Check.SETTINGS, error.explanation)

    assert (found.summary, found.remedy) == ("--seed: 'a: b' is no host", "write it like this: node-1")
    assert str(error) == f"{found.summary}: {found.remedy}"
