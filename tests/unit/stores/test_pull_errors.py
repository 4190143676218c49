import pytest

from spegel_gossip.interfaces.pulling import PullProblem
from spegel_gossip.stores.containerd.puller import _translate_error


@pytest.mark.parametrize(
    "image",
    ["r.lan/app:v1", "r.lan/app:401", "r.lan/app:1.403", "404.lan:401/a-403:v1", "r.lan/unauthorized:404"],
)
@pytest.mark.parametrize(
    ("cause", "problem"),
    [
        ("{}: not found", PullProblem.UNKNOWN_IMAGE),
        ("unexpected status code https://{}: 404", PullProblem.UNKNOWN_IMAGE),
        ("unexpected status from HEAD request to https://{}: 403 Forbidden", PullProblem.UNAUTHORISED),
        ("failed to fetch anonymous token: unexpected status: 401", PullProblem.UNAUTHORISED),
        ("server message: insufficient_scope: no access", PullProblem.UNAUTHORISED),
        ("dial tcp 10.0.0.1:401: connect: connection refused", PullProblem.FAILED),
        ("short read: expected 403 bytes but got 401: unexpected EOF", PullProblem.FAILED),
        ("failed size validation: 401 != 404", PullProblem.FAILED),
    ],
)
def test_only_the_cause_classifies_a_failed_pull(image, cause, problem):
    error = Exception(f'failed to pull and unpack image "{image}": {cause.format(image)}')

    assert _translate_error(error).problem is problem
