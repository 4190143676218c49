import grpc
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
        ("server message: insufficient_scope: authorization failed", PullProblem.UNAUTHORISED),
        ("dial tcp 10.0.0.1:401: connect: connection refused", PullProblem.FAILED),
        ("short read: expected 403 bytes but got 401: unexpected EOF", PullProblem.FAILED),
        ("failed size validation: 401 != 404", PullProblem.FAILED),
    ],
)
def test_only_the_cause_classifies_a_failed_pull(image, cause, problem):
    error = Exception(f'failed to pull and unpack image "{image}": {cause.format(image)}')

    assert _translate_error(error).problem is problem


@grpc.Call.register
class CallError(grpc.RpcError):
    def code(self):
        return grpc.StatusCode[self.args[0]]

    def details(self):
        return self.args[1]


@pytest.mark.parametrize(
    ("code", "cause"),
    [
        ("UNIMPLEMENTED", 'not implemented: media type "manifest.v1+prettyjws" is no longer supported'),
        ("UNIMPLEMENTED", "failed to find supported auth scheme: not implemented"),
        ("DEADLINE_EXCEEDED", "dial tcp 10.0.0.1:443: i/o timeout"),
        ("CANCELLED", "failed to copy: context canceled"),
        ("UNAVAILABLE", "ref layer-sha256:ab locked: unavailable"),
    ],
)
def test_the_code_of_a_failed_pull_does_not_blame_containerd(code, cause):
    error = _translate_error(CallError(code, details := f'failed to pull and unpack image "app": {cause}'))

    assert (error.problem, error.detail) == (PullProblem.FAILED, details)


@pytest.mark.parametrize(
    ("code", "details", "problem"),
    [
        ("UNIMPLEMENTED", "unknown service runtime.v1.ImageService", PullProblem.UNSUPPORTED),
        ("DEADLINE_EXCEEDED", "Deadline Exceeded", PullProblem.TIMED_OUT),
        ("CANCELLED", "Channel closed!", PullProblem.UNAVAILABLE),
        ("UNAVAILABLE", "Socket closed", PullProblem.UNAVAILABLE),
    ],
)
def test_the_code_of_a_failed_call_does(code, details, problem):
    assert _translate_error(CallError(code, details)).problem is problem
