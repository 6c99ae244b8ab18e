"""``python -m tests.mutations`` plants each bug in a copy of the tree, and prints a table of the tests that detect
them.

It fails if a bug survives. The tests for the bug's component run first, until one fails. If none does, the simulator
runs with a few seeds. A full run takes at least half an hour, so it isn't part of any default test run.

- ``--only EXPRESSION`` selects the bugs whose file or description matches.
- ``--by-chance`` skips the example-based tests, so that only property tests and the simulator run.
- ``--guards`` selects the security bugs, which take a few minutes and don't use the simulator.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.mutations.guards import GUARDS
from tests.mutations.planted import PLANTED, Planted
from tests.sim.seed_kinds import VOLUME_SEEDS_START

ROOT = Path(__file__).parents[2]
COPIED = (
    "services",
    "tests",
    "docs",
    "examples",
    "tools",
    "pyproject.toml",
    "CHANGELOG.md",
    "README.md",
    "Makefile",
)
TIMEOUT_S = 1500.0
"""A run that takes longer than this has hung, however busy the host is."""
SEEDS = 6
SCALING_SEEDS = (8, 10, 19)
"""The scaling runs that follow, as offsets from the first scaling seed."""
VOLUME_SEED = VOLUME_SEEDS_START + 32
"""A short volume run, which comes first."""
SEEDS_CPU_S = 150.0
"""The simulator stops starting seeds after this much CPU time."""
EXCLUDED = shutil.ignore_patterns("__pycache__", "*.pyc")
VERDICT = re.compile(r"^(?:FAILED|ERROR) (\S+)", re.MULTILINE)
SIMULATE = [
    sys.executable,
    "-c",
    "import sys, time; from tests.sim.run import play; from tests.sim.seed_kinds import SCALING_SEEDS_START\n"
    f"for seed in ({VOLUME_SEED}, *range(1, {SEEDS} + 1), *(SCALING_SEEDS_START + n for n in {SCALING_SEEDS})):\n"
    f"    if time.process_time() > {SEEDS_CPU_S}: break\n"
    "    result = play(seed)\n"
    "    if result.failure is not None:\n"
    "        print(f'FAILED simulator:{result.promise.replace(chr(32), chr(45))}'); sys.exit(1)\n",
]


def main() -> int:
    """Run the mutation tests and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.mutations", description="Find planted bugs that no test detects."
    )
    parser.add_argument(
        "--only", default="", help="run only the bugs whose file or description matches this regular expression"
    )
    parser.add_argument("--by-chance", action="store_true", help="run only property tests and the simulator")
    parser.add_argument("--no-simulator", action="store_true", help="skip the simulator")
    parser.add_argument("--trust", action="store_true", help="skip the baseline run without planted bugs")
    parser.add_argument("--guards", action="store_true", help="run only the security bugs, without the simulator")
    options = parser.parse_args()
    options.no_simulator |= options.guards
    wanted = GUARDS if options.guards else PLANTED
    chosen = [bug for bug in wanted if re.search(options.only, f"{bug.file} {bug.description}")]
    tests = {bug: _tests(bug, options) for bug in chosen}
    survivors = stale = 0
    with tempfile.TemporaryDirectory(prefix="swb-planted") as scratch:
        tree = Path(scratch)
        _copy(tree)
        original = [_pytest(each) for each in sorted(set(tests.values()))]
        original += [] if options.no_simulator else [SIMULATE]
        for command in () if options.trust else original:
            if broken := _run(tree, command):
                _print_line(f"{broken} fails without a planted bug")
                return 2
        for number, bug in enumerate(chosen):
            started_at = time.perf_counter()
            found = "STALE"
            if applies(bug):
                found = _try(tree, bug, number, tests[bug], simulator=not options.no_simulator) or "SURVIVED"
            stale += found == "STALE"
            survivors += found == "SURVIVED"
            where = bug.file.removeprefix("services/")
            _print_line(f"| {where} | {bug.description} | {found} | {time.perf_counter() - started_at:.0f} s |")
    _print_line(f"{len(chosen)} planted, {survivors} survived, {stale} stale")
    return 1 if survivors or stale else 0


def _tests(bug: Planted, options: argparse.Namespace) -> tuple[str, ...]:
    """Return the tests to run for a bug. Each security bug lists its own tests."""
    if options.guards:
        return bug.units
    return bug.properties if options.by_chance else (*bug.units, *bug.properties)


def applies(bug: Planted, root: Path = ROOT) -> bool:
    """Return whether a bug's original code appears exactly once in its file."""
    path = root / bug.file
    return path.exists() and path.read_text(encoding="utf-8").count(bug.before) == 1


def _copy(tree: Path) -> None:
    for name in COPIED:
        source = ROOT / name
        if source.is_dir():
            shutil.copytree(source, tree / name, ignore=EXCLUDED)
        else:
            shutil.copy(source, tree / name)
    (tree / "swarmbus").symlink_to("services")


def _try(tree: Path, bug: Planted, number: int, tests: tuple[str, ...], *, simulator: bool) -> str:
    """Plant a bug, run the tests, and revert it.

    Return the test that detected it, or an empty string if it survived.
    """
    path = tree / bug.file
    original, mtime = path.read_text(encoding="utf-8"), path.stat().st_mtime
    path.write_text(original.replace(bug.before, bug.after), encoding="utf-8")
    # Python validates bytecode by source size and modification time in seconds, so each bug gets a unique second.
    os.utime(path, (number + 1, number + 1))
    try:
        found = _run(tree, _pytest(tests))
        if not found and simulator:
            found = _run(tree, SIMULATE)
        return found
    finally:
        path.write_text(original, encoding="utf-8")
        os.utime(path, (mtime, mtime))


def _pytest(tests: tuple[str, ...]) -> list[str]:
    # Disable per-test timeouts, because a slow test on a busy host isn't a detection. Only the whole run has a timeout.
    return [sys.executable, "-m", "pytest", "-x", "-q", "-p", "no:cacheprovider", "-o", "timeout=0", *tests]


def _run(tree: Path, command: list[str]) -> str:
    """Run a command in the copy.

    Return the first failure, or an empty string on success. A hang counts as a failure.
    """
    environment = {**os.environ, "PYTHONPATH": str(tree)}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    try:
        done = subprocess.run(
            command, cwd=tree, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
        )
    except subprocess.TimeoutExpired:
        return "timeout"
    if done.returncode == 0:
        return ""
    first = VERDICT.search(done.stdout)
    return first[1].removeprefix("tests/") if first else f"exit code {done.returncode}"


def _print_line(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
