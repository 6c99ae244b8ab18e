"""Tests scale their deadlines with ``TEST_TIME_SCALE`` and take their seeds from ``TEST_SEED``."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

TESTS = Path(__file__).parents[1]
EXEMPT = ("bench", "sim", "mutations", "tidy", "run.py")
PROGRAMS = ("web_task.py", "traffic_task.py", "task_client.py", "unit_keeper.py")
"""These run as tasks, where the tests package is not importable."""
DEADLINE_MIN_S = 5
"""Shorter timeouts are the subject of a test, or pauses."""
POSITION_OF_TIMEOUT = {"timeout": 0, "settimeout": 0, "wait": 0, "join": 0, "wait_for": 1}
CLIENT_WAITS = ("wait",)
"""Methods of the product whose ``timeout_s`` argument is a test's deadline."""


def files(pattern: str) -> list[Path]:
    return [
        path
        for path in sorted(TESTS.rglob(pattern))
        if path.name not in PROGRAMS and path.relative_to(TESTS).parts[0] not in EXEMPT
    ]


def deadlines(call: ast.Call) -> Iterator[ast.expr]:
    callee = ast.unparse(call.func)
    name = callee.rpartition(".")[2]
    if callee == "pytest.mark.timeout":  # scaled by time_limits.py
        return
    if "." in callee and name in POSITION_OF_TIMEOUT:
        yield from call.args[POSITION_OF_TIMEOUT[name] :][:1]
    for keyword in call.keywords:
        if keyword.arg == "timeout" or (keyword.arg == "timeout_s" and "." in callee and name in CLIENT_WAITS):
            yield keyword.value


def unscaled_deadlines(source: str) -> Iterator[ast.expr]:
    constants = {name: float(value) for name, value in re.findall(r"(?m)^(\w+_S) = ([\d.]+)$", source)}
    for call in (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call)):
        for deadline in deadlines(call):
            value = deadline.value if isinstance(deadline, ast.Constant) else constants.get(getattr(deadline, "id", ""))
            if isinstance(value, int | float) and value >= DEADLINE_MIN_S:
                yield deadline


def test_deadlines_in_tests_scale_with_time_scale_setting() -> None:
    assert len(list(unscaled_deadlines("END_S = 9\nrun(timeout=END_S); p.wait(30); p.wait(scaled(30))"))) == 2
    found = [f"{path}:{each.lineno}" for path in files("*.py") for each in unscaled_deadlines(path.read_text())]
    assert found == [], "wrap these deadlines in tests.support.waiting.scaled"


def test_randomized_tests_use_shared_seed_setting() -> None:
    unseeded = re.compile(r"SystemRandom|random\.Random\(\)|random\.randrange")
    found = [str(path) for path in files("test_*.py") if unseeded.search(path.read_text())]
    assert found == [], "use tests.support.seeds.SEED"
