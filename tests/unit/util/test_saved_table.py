import pytest
import trio

from spegel_gossip.util import saved_table


async def test_a_restarted_saver_writes_the_batch_that_failed(tmp_path, monkeypatch):
    monkeypatch.setattr(saved_table, "SAVE_INTERVAL", 0)
    path, content = tmp_path / "table.json", {"key": object()}
    table = saved_table.SavedTable(path, snapshot=content.copy, to_json=dict, loss="")
    table.changed()
    with pytest.raises(TypeError):
        await table.run()
    content["key"] = 1

    async with trio.open_nursery() as nursery:
        nursery.start_soon(table.run)
        nursery.cancel_scope.cancel()

    assert path.read_text() == '{"key": 1}'
