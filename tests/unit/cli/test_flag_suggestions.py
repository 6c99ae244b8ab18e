"""Tests the suggestions for an unknown flag."""

from __future__ import annotations

import pytest

from swarmbus.cli.framework.parser import CommandParser, UsageError


@pytest.mark.parametrize(
    ("flag", "hint"),
    [
        ("--plan", "see `swarmctl deploy --help`"),
        ("--label", "did you mean --label-add or --label-rm?"),
        ("--repalce", "did you mean --replace?"),
    ],
)
def test_unknown_flag_suggests_only_similar_flags(flag: str, hint: str) -> None:
    parser = CommandParser("swarmctl deploy", "")
    for name in "--replace", "--label-add", "--label-rm":
        parser.add_argument(name)
    with pytest.raises(UsageError) as raised:
        parser.read([flag])
    assert raised.value.hint == hint
