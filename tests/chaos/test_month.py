"""Runs a generated month of use on real nodes. See ``tests/month``, and docs/internals/testing.md for the variables."""

from __future__ import annotations

import itertools
import os
import random
import shutil
import sys
from pathlib import Path

import pytest

from tests.month.hosts import rent_hosts
from tests.month.model import Rule
from tests.month.owner import Owner
from tests.month.steps import generate_steps, reduce_steps
from tests.month.terminal import note
from tests.support.hosts import netns, ssh_machine
from tests.support.seeds import HAS_FEW_EXAMPLES, SEED, limit_examples
from tests.support.third_party import language_runtimes

PROGRAMS = Path(os.environ.get("MONTH_PROGRAMS") or Path(sys.executable).parent)
CONTINUES = bool(os.environ.get("MONTH_CONTINUE"))
MISSING = ssh_machine.MISSING or netns.unavailable_reason() or language_runtimes.MISSING


class Violation(Exception):
    """Ends a month at its first broken rule."""


def run_month(home: Path, steps: list[str]) -> list[tuple[int, Rule, str]]:
    """Return each broken rule, with the number of steps that had started."""
    found: list[tuple[int, Rule, str]] = []
    started = 0

    def report(rule: Rule, text: str) -> None:
        note(f"BROKEN: {rule}: {text}")
        found.append((started, rule, text))
        if not CONTINUES:
            raise Violation

    with rent_hosts(home, PROGRAMS) as hosts:
        owner = Owner(hosts, report)
        try:
            with owner.start():
                for step in steps:
                    started += 1
                    try:
                        owner.perform(step)
                    except (LookupError, TypeError) as error:
                        report(Rule.FAILURE, f"an output lacks what the manual shows: {error!r}")
        except Violation:
            owner.terminal.run("swarmctl why; swarmctl app ls; swarmctl service ls")
        note(f"ran {started} steps with {owner.terminal.count} commands")
    shutil.rmtree(home)
    return found


@pytest.mark.ci
@pytest.mark.netns
@pytest.mark.timeout(1200 if HAS_FEW_EXAMPLES else 4 * 3600)
@pytest.mark.skipif(bool(MISSING), reason=MISSING)
def test_generated_month_keeps_every_promise(tmp_path: Path) -> None:
    given = [step.strip() for step in os.environ.get("MONTH_STEPS", "").split(";") if step.strip()]
    steps = given or generate_steps(
        random.Random(SEED), int(os.environ.get("MONTH_LENGTH") or limit_examples(30, ci=6))
    )
    homes = (tmp_path / str(number) for number in itertools.count())
    if not (found := run_month(next(homes), steps)):
        return
    count, rule, _ = found[0]

    def fails(selection: list[str]) -> bool:
        return any(broken is rule for _, broken, _ in run_month(next(homes), selection))

    attempts = int(os.environ.get("MONTH_REDUCTIONS", "0" if HAS_FEW_EXAMPLES or CONTINUES else "8"))
    shortest = reduce_steps(steps[:count], fails, attempts) if count else []
    lines = [f"step {number}: {broken}: {text}" for number, broken, text in found]
    pytest.fail("\n".join((*lines, f"seed {SEED}; to replay: MONTH_STEPS='{'; '.join(shortest)}'")), pytrace=False)


def test_reduction_keeps_only_steps_that_failure_needs() -> None:
    steps = list("abcdefghij")
    assert reduce_steps(steps, lambda selection: {"c", "g"} <= {*selection}, 100) == ["c", "g", "j"]
    assert reduce_steps(steps, lambda _: True, 0) == steps
