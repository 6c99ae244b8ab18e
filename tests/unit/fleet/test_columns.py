"""Tests that building row sets from a column block by block yields the correct rows for each value."""

from __future__ import annotations

import random

import pytest

from swarmbus.dispatcher.core.planning.time_slicing import run_to_completion
from swarmbus.dispatcher.core.scheduler.node_index.bitsets import (
    BLOCK,
    group_indexes_by_value,
    indexes_to_bitset,
    join_block_bitsets,
)


@pytest.mark.parametrize("rows", [0, 1, BLOCK, 3 * BLOCK + 5])
@pytest.mark.parametrize("values", [1, 3, 5000])
def test_node_bitsets_group_nodes_by_attribute_value(rows: int, values: int) -> None:
    rng = random.Random(rows + values)
    column = [rng.randrange(values) for _ in range(rows)]
    found = {
        value: join_block_bitsets(blocks) for value, blocks in run_to_completion(group_indexes_by_value(column)).items()
    }
    assert found == {
        value: indexes_to_bitset(row for row, at in enumerate(column) if at == value) for value in set(column)
    }
