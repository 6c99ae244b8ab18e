"""Tests that ShardedTable behaves like a dict and grows incrementally."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from swarmbus.dispatcher.core.scheduler.node_index.sharded_table import ShardedTable

keys = st.text("abc", max_size=2)
operations = st.lists(st.tuples(st.sampled_from(("put", "put_all", "pop")), keys, st.integers()))


@given(operations)
def test_sharded_table_matches_dict(story: list[tuple[str, str, int]]) -> None:
    table: ShardedTable[str, int] = ShardedTable()
    expected: dict[str, int] = {}
    for operation, key, number in story:
        match operation:
            case "put":
                table.put(key, number)
                expected[key] = number
            case "put_all":
                table.put_all([(key, number), (key + "b", number)])
                expected.update({key: number, key + "b": number})
            case _:
                assert table.pop(key) == expected.pop(key, None)
        assert (key in table, table.get(key)) == (key in expected, expected.get(key))
    assert sorted(table) == sorted(expected)
    assert list(table.iter_missing_keys(["a", "b", "none"])) == [
        key for key in ("a", "b", "none") if key not in expected
    ]
    assert sorted(table.values()) == sorted(expected.values())


def test_shard_size_stays_bounded_as_table_grows() -> None:
    table: ShardedTable[str, None] = ShardedTable()
    table.put_all((f"task-{number}", None) for number in range(100_000))
    assert max(map(len, table._shards)) < 1_000


def test_missing_keys_iterator_stays_correct_when_shards_split() -> None:
    table: ShardedTable[str, None] = ShardedTable()
    missing = table.iter_missing_keys(f"task-{number}" for number in range(20_000))
    assert next(missing) == "task-0"
    table.put_all((f"task-{number}", None) for number in range(19_999))
    assert list(missing) == ["task-19999"]
