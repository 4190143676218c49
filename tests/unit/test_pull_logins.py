import pytest

from spegel_gossip.interfaces.pulling import PullLogin
from spegel_gossip.oci.reference import Reference

APP = Reference.parse("registry.lab/team/app:v1")


@pytest.mark.parametrize(
    ("login", "error", "shown"),
    [
        (
            PullLogin("ada", "p w/d"),
            "p w/d, password=p+w%2Fd, Basic YWRhOnAgdy9k",
            "***, password=***, Basic ***",
        ),
        (PullLogin("", "", "refresh"), "401: refresh has expired", "401: *** has expired"),
        (PullLogin("ada", "team"), f"{APP}: not found", f"{APP}: not found"),
    ],
)
def test_an_error_does_not_quote_the_secret(login, error, shown):
    assert login.redact(error, APP) == shown
    assert (login.password or login.identity_token) not in repr(login)
