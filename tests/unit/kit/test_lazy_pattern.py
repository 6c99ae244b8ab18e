"""Tests for regular expressions that are compiled on first use."""

from __future__ import annotations

import re

import pytest

from swarmbus.kit.model.syntax.lazy_pattern import compile_lazily


def test_lazy_pattern_matches_with_its_flags() -> None:
    pattern = compile_lazily("a+", re.IGNORECASE)
    assert pattern.findall("aA b") == pattern.findall("b aA") == ["aA"]
    assert pattern.fullmatch("ab") is None


def test_lazy_pattern_is_not_compiled_before_first_use() -> None:
    pattern = compile_lazily("(")
    with pytest.raises(re.error):
        pattern.match("")
