"""``stack config`` never changes the value of a scalar, whatever its style, length, and characters."""

from __future__ import annotations

import json
from textwrap import indent

import pytest
import yaml
from hypothesis import example, given, settings
from hypothesis import strategies as st

from swarmbus.spec.stack.file import render_merged_stack_file
from tests.support.seeds import limit_examples

LONG = "echo " + "word " * 40
CHUNKS = (
    LONG,
    " ",
    "  ",
    "\n",
    "\n\n",
    "\n  ",
    "\t",
    "#",
    ": ",
    "- ",
    "'",
    '"',
    "\\",
    "ü",
    "🐝",
    "yes",
    "~",
    "1e3",
    "a",
)
BREAKS = ("\r", "\x85", "\u2028", "\u2029", "\ufeff", "\xa0", "\x1b")
texts = st.lists(st.sampled_from(CHUNKS), max_size=12).map("".join)
any_texts = st.lists(st.sampled_from((*CHUNKS, *BREAKS, "$")), max_size=12).map("".join)
headers = st.sampled_from([style + "2" + chomping for style in ">|" for chomping in ("", "-", "+")])


def load_texts(document: str) -> object:
    return yaml.load(document, Loader=yaml.BaseLoader)


@settings(max_examples=limit_examples(300, ci=100), deadline=None)
@given(headers, texts, st.booleans(), st.booleans())
@example(">2", f"if true; then\n  {LONG};\nfi", True, True)
def test_config_preserves_block_scalar(header: str, text: str, interpolates: bool, is_unicode: bool) -> None:
    document = f"first: {header}\n{indent(text, '  ', lambda _: True)}\nlast: {json.dumps(text, ensure_ascii=False)}\n"
    printed = render_merged_stack_file([("a.yaml", document)], {}, interpolates=interpolates, is_unicode=is_unicode)
    assert load_texts(printed) == load_texts(document)


@settings(max_examples=limit_examples(300, ci=100), deadline=None)
@given(st.sampled_from(["$V", "'$V'", '"$V"', "|-\n  $V", ">-\n  $V"]), any_texts, st.booleans())
def test_config_preserves_interpolated_value(written: str, value: str, is_unicode: bool) -> None:
    printed = render_merged_stack_file([("a.yaml", f"key: {written}\n")], {"V": value}, is_unicode=is_unicode)
    assert yaml.safe_load(printed) == {"key": value.replace("$", "$$")}


@pytest.mark.parametrize("value", ["1e3", "0o17", "089", "1.10"])
def test_config_quotes_text_that_docker_would_read_as_number(value: str) -> None:
    base, override = (("a.yaml", f"environment: [{each}]\nuser: $V\nmode: {value}") for each in (f"A={value}", "B=b"))
    printed = render_merged_stack_file([base, override], {"V": value})
    assert printed == f"environment:\n  A: '{value}'\n  B: b\nuser: '{value}'\nmode: {value}\n"


def test_config_gives_each_merged_dependency_condition() -> None:
    forms = ("{db: {condition: service_healthy}, queue: {required: false}}", "[db, cache]")
    files = [("a.yaml", f"services: {{web: {{depends_on: {each}}}}}") for each in forms]
    assert yaml.safe_load(render_merged_stack_file(files, {}))["services"]["web"]["depends_on"] == {
        "db": {"condition": "service_healthy"},
        "queue": {"condition": "service_started", "required": False},
        "cache": {"condition": "service_started"},
    }
