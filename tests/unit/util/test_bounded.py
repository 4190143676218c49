from spegel_gossip.util.bounded import BoundedTable


def test_exceeding_the_limit_evicts_the_oldest_entry() -> None:
    table: BoundedTable[str, int] = BoundedTable(2)
    table["a"] = 1
    table["b"] = 2
    table["c"] = 3
    assert dict(table) == {"b": 2, "c": 3}


def test_setting_a_key_again_makes_it_the_newest() -> None:
    table: BoundedTable[str, int] = BoundedTable(2)
    table["a"] = 1
    table["b"] = 2
    table["a"] = 3
    table["c"] = 4
    assert dict(table) == {"a": 3, "c": 4}


def test_setdefault_and_update_respect_the_limit() -> None:
    table: BoundedTable[int, list[int]] = BoundedTable(3)
    for number in range(9):
        table.setdefault(number, []).append(number)
    table.update({10: [], 11: []})
    assert dict(table) == {8: [8], 10: [], 11: []}
