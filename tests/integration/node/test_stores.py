from pathlib import Path

import pytest

from spegel_gossip.config import NodeConfig
from spegel_gossip.config.values import Store
from spegel_gossip.errors import ConfigError
from spegel_gossip.node.machine import Machine
from spegel_gossip.node.storage import open_layout


async def test_a_missing_layout_is_created(tmp_path: Path) -> None:
    config = NodeConfig(plaintext=True, state_dir=tmp_path, store=Store.LAYOUT)

    store = await open_layout(config, Machine())

    assert (tmp_path / "layout" / "oci-layout").exists()
    assert store.blobs() == {}
    await open_layout(config, Machine())


async def test_a_directory_that_is_not_a_layout_is_a_config_error(tmp_path: Path) -> None:
    (tmp_path / "photographs").mkdir()
    config = NodeConfig(plaintext=True, store=Store.LAYOUT, layout_root=tmp_path)

    with pytest.raises(ConfigError, match=r"--layout-root.*'photographs'"):
        await open_layout(config, Machine())
