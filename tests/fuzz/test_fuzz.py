"""Runs a few examples on every fuzz target. Set ``FUZZ_EXAMPLES`` for more."""

from __future__ import annotations

import os

import pytest
from hypothesis import HealthCheck, given, settings

from tests.fuzz.targets import MESSAGES, PHASES, TARGETS, Target
from tests.support.seeds import limit_examples

EXAMPLES = int(os.environ.get("FUZZ_EXAMPLES", "0"))


@pytest.mark.parametrize("target", TARGETS, ids=lambda target: target.name)
def test_parser_returns_or_raises_declared_error(target: Target) -> None:
    few = 3 if target.name.startswith("message") else limit_examples(60, ci=25)

    @settings(max_examples=EXAMPLES or few, suppress_health_check=list(HealthCheck), database=None, phases=PHASES)
    @given(target.examples)
    def fuzz(example: object) -> None:
        target.try_one(example)

    fuzz()


def test_fuzz_targets_cover_message_types_and_have_unique_names() -> None:
    assert len(MESSAGES) > 100
    assert len({target.name for target in TARGETS}) == len(TARGETS)
