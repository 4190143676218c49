import pytest

from spegel_gossip.config import NodeConfig
from spegel_gossip.node.advertising import with_zone


@pytest.mark.parametrize(
    "config",
    [
        NodeConfig(plaintext=True),
        NodeConfig(plaintext=True, zone="eu-1a", zone_from_node=True),
        # Outside a pod there is no API server to query.
        NodeConfig(plaintext=True, zone_from_node=True),
    ],
    ids=["not asked for", "given", "no answer"],
)
async def test_the_config_is_unchanged_if_no_zone_is_detected(
    config: NodeConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)

    assert await with_zone(config) == config
