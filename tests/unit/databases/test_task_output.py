"""Tests that malformed output from a database's task gives a clear error."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from swarmbus.features.databases.core.task_output import (
    parse_connections,
    parse_position,
    parse_restored_time,
    parse_summary,
)
from swarmbus.kit.errors import FailedPrecondition


@pytest.mark.parametrize(
    ("parse", "output"),
    [
        (parse_position, b"\xff"),
        (parse_position, b"--help"),
        (parse_summary, b""),
        (parse_summary, b'{"major_version": 18, "extensions": ["\xff"]}'),
        (parse_summary, b'{"major_version": 18, "periods": [{"start": 1, "end": 1e300}]}'),
        pytest.param(parse_summary, b'{"other": ' + b"[" * 100_000, id="nested"),
        (parse_restored_time, b"[]"),
        (parse_restored_time, b'{"facts": {"restored_to": "soon"}}'),
        (parse_restored_time, b'{"facts": {"restored_to": "nan"}}'),
        (parse_restored_time, b'{"facts": {"restored_to": "1e300"}}'),
    ],
)
def test_malformed_output_is_rejected(parse: Callable[[bytes, str], object], output: bytes) -> None:
    with pytest.raises(FailedPrecondition, match="the task of shop returned malformed output"):
        parse(output, "shop")


def test_valid_output_is_parsed() -> None:
    assert parse_position(b"0/3000060\n", "shop") == "0/3000060"
    assert parse_restored_time(b'{"facts": {"restored_to": "12.5"}}', "shop") == 12.5
    assert parse_restored_time(b"{}", "shop") is None


@pytest.mark.parametrize("fact", ["", "3", "-1/100", "3/many", "9" * 5000 + "/100"], ids=len)
def test_malformed_connections_are_unknown(fact: str) -> None:
    assert parse_connections(fact) == (None, None)
