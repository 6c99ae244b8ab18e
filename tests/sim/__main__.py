"""Runs new seeds for a fixed time, or replays one seed.

A failing run is repeated with fewer and fewer faults. The output shows the shortest failing run, with the violated
invariant, the remaining faults, and the end of the trace.
"""

from __future__ import annotations

import argparse
import sys
import time

from tests.sim.run import SECONDS, Result, format_next_steps, play, shorten
from tests.sim.seed_kinds import RELEASE_SEEDS_START, SCALING_SEEDS_START, VOLUME_SEEDS_START, mix_scenarios

LINES = 60


def main() -> int:
    """Run and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.sim", description="Inject faults into a simulated cluster.")
    parser.add_argument("--seed", type=int, help="run only this seed")
    parser.add_argument(
        "--seconds", type=float, default=180.0, help="wall-clock seconds to spend on new seeds (default 180)"
    )
    parser.add_argument("--virtual", type=float, default=SECONDS, help="virtual seconds of faults in a run")
    parser.add_argument(
        "--first",
        type=int,
        help=f"first new seed; from {SCALING_SEEDS_START}, all runs test scaling, from {VOLUME_SEEDS_START} local"
        f" volumes, and from {RELEASE_SEEDS_START} releases (default: from the clock)",
    )
    parser.add_argument("--runs", type=int, help="number of new seeds to run, regardless of --seconds")
    parser.add_argument("--releases", action="store_true", help="run only new seeds that test releases")
    parser.add_argument("--lines", type=int, default=LINES, help="number of trailing trace lines to show")
    parser.add_argument("--trace", action="store_true", help="also show the trace of a successful run")
    parser.add_argument("--keep-going", action="store_true", help="do not stop at the first failing seed")
    options = parser.parse_args()
    if options.seed is not None:
        return _replay(options.seed, options)
    return _run_new_seeds(options)


def _replay(seed: int, options: argparse.Namespace) -> int:
    result = play(seed, seconds=options.virtual)
    _print(_row(result))
    if result.failure is None:
        if options.trace:
            _print("\n".join(_tail(result, options.lines)))
        return 0
    _print_failure(shorten(result, seconds=options.virtual), options)
    return 1


def _run_new_seeds(options: argparse.Namespace) -> int:
    seed = options.first if options.first is not None else time.time_ns() // 1000 % SCALING_SEEDS_START
    seed += RELEASE_SEEDS_START if options.releases and seed < SCALING_SEEDS_START else 0
    started_at, busy = time.perf_counter(), time.process_time()
    runs, virtual_s, failed = 0, 0.0, 0
    while runs < options.runs if options.runs else time.perf_counter() - started_at < options.seconds:
        result = play(mix_scenarios(seed), seconds=options.virtual)
        runs, virtual_s = runs + 1, virtual_s + result.virtual_s
        _print(_row(result))
        if result.failure is not None:
            failed += 1
            if not options.keep_going:
                _print_failure(shorten(result, seconds=options.virtual), options)
                break
        seed += 1
    real_s, busy_s = time.perf_counter() - started_at, time.process_time() - busy
    _print(
        f"{runs} runs, {virtual_s:.0f} virtual seconds in {real_s:.0f} s ({virtual_s / real_s:.1f} per second,"
        f" {virtual_s / busy_s:.1f} per CPU second), {failed} failed"
    )
    return 1 if failed else 0


def _row(result: Result) -> str:
    faults = sum(result.seen.values())
    done = sum(result.done.values())
    verdict = f"FAILED {result.why}" if result.failure is not None else f"converged in {result.converged_s:5.1f} s"
    return (
        f"seed {result.seed:<10} {result.virtual_s:6.1f} s virtual, {result.real_s:5.1f} s real, {faults:3} faults,"
        f" {done:4} calls, {result.commits:5} commits, {verdict}"
    )


def _print_failure(result: Result, options: argparse.Namespace) -> None:
    _print(f"\n{len(result.faults)} faults reproduce the failure:")
    for fault in result.faults:
        _print(f"  {fault}")
    _print("\nlast lines of the trace:")
    _print("\n".join(_tail(result, options.lines)))
    _print(f"\n{result.why}\n{format_next_steps(result)}")


def _tail(result: Result, lines: int) -> list[str]:
    assert result.trace is not None
    return list(result.trace.lines)[-lines:]


def _print(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
