"""How often containerd is made to send a login to a URL that hosts.toml lists twice."""

from unittest.mock import AsyncMock, Mock

import pytest

from spegel_gossip.diagnostics.doctor.hidden_error import RegistryAsker
from spegel_gossip.interfaces.pulling import PullFailedError, PullProblem
from spegel_gossip.oci.endpoint import RegistryEndpoint

URL = "https://r.io/v2"
UNEXPECTED = "failed to authorize: failed to fetch oauth token: unexpected status from GET request to"


@pytest.mark.parametrize(
    ("error", "requests"),
    [
        (f"{UNEXPECTED} https://r.io/token: 401 Unauthorized", 1),
        (f"{UNEXPECTED} https://r.io/token: 503 Service Unavailable", 1),
        ("r.io/app:v1: not found", 1),
        (f'failed to do request: Head "{URL}": x509: certificate signed by unknown authority', 2),
    ],
)
async def test_a_url_that_has_responded_is_not_asked_again(error, requests):
    hosts = [RegistryEndpoint(url=URL, ca_files=("ca.pem",)), RegistryEndpoint(url=URL)]
    path = Mock(endpoints_of=AsyncMock(return_value=hosts))
    direct = Mock(ask=AsyncMock(side_effect=PullFailedError(PullProblem.FAILED, error)))

    report = await RegistryAsker(path, direct).serve(
        {"image": "r.io/app:v1", "logins": '[{"username": "ada", "password": "x"}]'}
    )

    assert (direct.ask.await_count, [one["error"] for one in report["failures"]]) == (requests, [error] * 2)
