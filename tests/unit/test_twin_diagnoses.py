"""The twin test's rule for `why` notices a wrong cause."""

import pytest

from twin.attempt import Attempt, Result, Situation
from twin.diagnoses import wrong_diagnoses
from twin.scenario import Fault, Pull, Setup, Story


@pytest.mark.parametrize(
    ("error", "is_wrong"),
    [
        ("unexpected status from HEAD request to https://registry.lab/v2/: 429 Too Many Requests", False),
        ("something that containerd has never said", False),
        ("x509: certificate signed by unknown authority", True),
    ],
)
def test_only_the_injected_cause_or_none_may_be_named(error, is_wrong):
    results = Result("image", "", 1.0), Result(None, error, 1.0)
    attempt = Attempt("2.4.3", Setup(), Story(), Pull(faults=(Fault(429),)), Situation("image"), *results)

    assert bool(list(wrong_diagnoses(attempt))) == is_wrong
