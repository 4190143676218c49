import trio

from spegel_gossip.swarm.history import History
from spegel_gossip.transfer.saved_history import FILE_NAME, restore_history


async def test_a_file_without_the_nodes_own_rate_still_opens(tmp_path):
    (tmp_path / FILE_NAME).write_text('{"saved_at": 100, "registries": {"r": [[1, 0, 9, 9, 0, 9, 9, 0]]}}')
    history = History(own=0)

    restore_history(history, tmp_path, lambda: 200.0)

    assert history.expected("r", trio.current_time()).total == 9
    assert history.intake is None
