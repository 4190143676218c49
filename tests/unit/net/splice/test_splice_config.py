import pytest

from spegel_gossip.errors import ConfigError
from spegel_gossip.net.splice.pump import PumpConfig


@pytest.mark.parametrize("wrong", [{"progress_timeout": 0}, {"drop_cache_above": -1}])
def test_invalid_pump_settings_are_rejected(wrong: dict[str, int]) -> None:
    with pytest.raises(ConfigError, match=next(iter(wrong))):
        PumpConfig(**wrong)
