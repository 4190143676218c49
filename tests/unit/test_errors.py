import pytest

from spegel_gossip.errors import ConfigError, SpegelGossipError, one_failure

PORT_TAKEN = ConfigError("--registry-listen: the port is taken")


def test_a_group_of_expected_errors_raises_the_first() -> None:
    inner = ExceptionGroup("nursery", [PORT_TAKEN, SpegelGossipError("because of it")])

    with pytest.raises(ConfigError) as raised, one_failure():
        raise ExceptionGroup("outer", [inner])

    assert raised.value is PORT_TAKEN


@pytest.mark.parametrize("failures", [[PORT_TAKEN, KeyError("bug")], [KeyError("bug")]])
def test_an_unexpected_error_in_a_group_is_not_hidden(failures: list[Exception]) -> None:
    group = ExceptionGroup("nursery", failures)

    with pytest.raises(ExceptionGroup) as raised, one_failure():
        raise group

    assert raised.value is group
