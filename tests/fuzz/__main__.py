"""Runs each fuzz target in turn for the given time, and prints the number of examples per target.

A failing example is minimized and printed with its target. Hypothesis prints how to reproduce it.
"""

from __future__ import annotations

import argparse
import random
import sys
import time
from collections import Counter

from hypothesis import HealthCheck, given, seed, settings

from tests.fuzz.targets import PHASES, TARGETS, Target

ROUND = 500
"""The number of examples for one target before the next target runs."""


def main() -> int:
    """Run the fuzzer and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description="Feed hostile input to every reader.")
    parser.add_argument("--seconds", type=float, default=600.0, help="how long (default 600)")
    parser.add_argument("--only", default="", help="only targets whose names have this text")
    parser.add_argument("--seed", type=int, default=0, help="first seed (default: from the clock)")
    options = parser.parse_args()
    targets = [target for target in TARGETS if options.only in target.name]
    number = options.seed or time.time_ns() // 1000 % 1_000_000_000
    started_at, counts, broken = time.perf_counter(), Counter[str](), list[str]()
    random.Random(number).shuffle(targets)
    while targets and time.perf_counter() - started_at < options.seconds:
        for target in list(targets):
            if time.perf_counter() - started_at > options.seconds:
                break
            number += 1
            try:
                counts[target.name] += _feed(target, number)
            except Exception as error:  # noqa: BLE001 - any exception from a parser is a finding
                broken.append(target.name)
                targets.remove(target)
                notes = "\n".join(getattr(error, "__notes__", ()))
                _print_line(f"BROKEN {target.name}, seed {number}: {type(error).__name__}: {error}\n{notes}")
    seconds = time.perf_counter() - started_at
    for name, count in sorted(counts.items()):
        _print_line(f"{count:8} {name}")
    _print_line(
        f"{counts.total()} examples for {len(counts)} readers in {seconds:.0f} s, {len(broken)} broken {broken or ''}"
    )
    return 1 if broken else 0


def _feed(target: Target, number: int) -> int:
    """Run one round of examples on a target, and return their number."""
    count = 0

    @seed(number)
    @settings(max_examples=ROUND, deadline=None, suppress_health_check=list(HealthCheck), database=None, phases=PHASES)
    @given(target.examples)
    def feed(example: object) -> None:
        nonlocal count
        count += 1
        target.try_one(example)

    feed()
    return count


def _print_line(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
