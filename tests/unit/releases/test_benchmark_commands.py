"""Tests which printed command the benchmark of applications follows."""

from __future__ import annotations

import pytest

from tests.bench.applications import choose_command

SCALE = "swarmctl app scale -a shop clock=0 && swarmctl deploy"
FIX = "swarmctl env set shop A=1 && swarmctl deploy"


@pytest.mark.parametrize(
    ("output", "expected"),
    [
        (f"hint: run `{SCALE}`", SCALE),
        (f"hint: run `{FIX}`\nhint: run `{SCALE}`", FIX),
        ("hint: run `swarmctl env set shop A=VALUE && swarmctl deploy`", ""),
        ('hint: replace it with os.environ["KEY"], and run `swarmctl deploy --setup`', ""),
        ("fix the cause and deploy again", ""),
    ],
)
def test_benchmark_follows_only_command_that_needs_no_input(output: str, expected: str) -> None:
    assert choose_command(output, ["swarmctl deploy", "swarmctl db create shop_db --attach shop"]) == expected
