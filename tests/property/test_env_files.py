"""``env set --env-file`` reads exactly the values that ``env ls`` prints."""

from __future__ import annotations

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from swarmbus.cli.formatting.json_view import to_json
from swarmbus.cli.formatting.output import CONTROL_CHARS
from swarmbus.kit.runtime.text_files import decode_text
from swarmbus.spec.error_collector import ErrorCollector
from swarmbus.spec.stack.variables import format_env_entry, parse_literal_env_file

NAMES = st.from_regex(r"[A-Za-z_][A-Za-z0-9_.:-]{0,5}", fullmatch=True) | st.just("export")
PIECES = st.sampled_from([*"'\"\\$#{}`=: \t\r\n\x1b\x85\xa0\u2028\u202e\ufeffan", "\\u2028", "\\0101"])
VALUES = st.lists(PIECES | st.characters(codec="utf-8", min_codepoint=1), max_size=8).map("".join)


def parse(text: str) -> dict[str, str]:
    reading = ErrorCollector()
    values, warnings = parse_literal_env_file(decode_text(text.encode()), "f", {}, reading)
    assert (reading.problems, warnings) == ([], [])
    return values


@given(st.dictionaries(NAMES, VALUES, max_size=4))
@example({"Logging:Level": "debug", "A:": "b: c", "B": "\\"})
def test_listed_variables_are_read_back_exactly(values: dict[str, str]) -> None:
    lines = [format_env_entry(name, value) for name, value in values.items()]
    assert not CONTROL_CHARS.search("".join(lines))
    assert parse("".join(f"{each}\n" for each in lines)) == values
    assert parse(to_json(values)) == values


@pytest.mark.parametrize("value", ["", "a b", "postgres://a:b@c/d?e=f#g", '{"a": 1}', "C:\\dir", "5$"])
def test_ordinary_value_has_no_quotes(value: str) -> None:
    assert format_env_entry("A", value) == f"A={value}"


@pytest.mark.parametrize("text", ['{"A": 1}', '{"A": "hunter', '{"A": {"hunter": ""}}'])
def test_invalid_json_is_rejected_without_its_values(text: str) -> None:
    parse_literal_env_file(text, "f", {}, reading := ErrorCollector())
    assert reading.problems
    assert "hunter" not in str(reading.problems)


@pytest.mark.parametrize("text", ["A=`hunter\ntwo`\n", "A=`hunter` # note\n", "A=`hunter\nB=two`"])
def test_value_in_backticks_is_rejected_without_its_text(text: str) -> None:
    parse_literal_env_file(text, "f", {}, reading := ErrorCollector())
    assert "backticks" in str(reading.problems)
    assert "hunter" not in str(reading.problems)


def test_other_backticks_are_text() -> None:
    assert parse("A=`a\nB=b`c`d\n") == {"A": "`a", "B": "b`c`d"}


def test_control_characters_can_have_escapes_of_json() -> None:
    assert parse('A="\\u0001\\u001b\\u007f"') == {"A": "\x01\x1b\x7f"}
