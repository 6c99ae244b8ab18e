"""A short differential test of the gateway's HTTP parser against h11.

``python -m tests.fuzz.http_messages`` runs longer.
"""

from __future__ import annotations

import random

from tests.fuzz.http_messages import try_one
from tests.support.seeds import SEED

MESSAGES = 3000


def test_gateway_http_parser_agrees_with_h11_library_except_for_known_differences() -> None:
    rng = random.Random(SEED)
    read = 0
    for number in range(MESSAGES):
        wrong, ours = try_one(rng)
        assert not wrong, f"seed {SEED}, number {number}: {wrong}"
        read += bool(ours.messages)
    assert read > MESSAGES / 20, "too few of the generated messages are valid"
