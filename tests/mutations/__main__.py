"""``python -m tests.mutations`` plants each bug in a copy of the tree, and prints a table of the tests that detect
them.

It fails if a bug survives. The tests for the bug's component run first, until one fails. If none does, the simulator
runs with a few seeds. A failure counts only if the same test passes without the bug. Each core works on its own copy.
If a bug names a test function, only that test runs. A bug whose test can't run on this host is listed as not run.

- ``--only EXPRESSION`` selects the bugs whose file or description matches.
- ``--by-chance`` skips the example-based tests, so that only property tests and the simulator run.
- ``--regressions`` selects the bugs that the simulator once found.
- ``--data`` selects the bugs that lose data. Some need root and ``make test-deps``.
- ``--guards`` selects the security bugs, which take a few minutes and don't use the simulator.
"""

from __future__ import annotations

import argparse
import compileall
import os
import re
import shlex
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from queue import SimpleQueue

import pytest

from tests.mutations.data_safety import DATA_SAFETY
from tests.mutations.guards import GUARDS
from tests.mutations.planted import PLANTED, Planted
from tests.mutations.regressions import REGRESSIONS
from tests.mutations.tree_copy import PYTHON, copy_tree
from tests.sim.seed_kinds import VOLUME_SEEDS_START
from tests.support.paths import PACKAGE_CACHE, ROOT

NOT_RUN = "NOT-RUN"
TIMEOUT_S = 1500.0
"""A run that takes longer than this has hung, however busy the host is."""
SEEDS = 6
SCALING_SEEDS = (8, 10, 19)
"""The scaling runs that follow, as offsets from the first scaling seed."""
VOLUME_SEED = VOLUME_SEEDS_START + 32
"""A short volume run, which comes first."""
SEEDS_CPU_S = 150.0
"""The simulator stops starting seeds after this much CPU time."""
VERDICT = re.compile(r"^(?:FAILED|ERROR) (\S+)", re.MULTILINE)
SIMULATE = [
    "-c",
    "import sys, time; from tests.sim.run import play; from tests.sim.seed_kinds import SCALING_SEEDS_START\n"
    f"for seed in ({VOLUME_SEED}, *range(1, {SEEDS} + 1), *(SCALING_SEEDS_START + n for n in {SCALING_SEEDS})):\n"
    f"    if time.process_time() > {SEEDS_CPU_S}: break\n"
    "    result = play(seed)\n"
    "    if result.failure is not None:\n"
    "        print(f'FAILED simulator:{result.promise.replace(chr(32), chr(45))}'); sys.exit(1)\n",
]
_controls: dict[tuple[str, ...], str] = {}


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
    parser.add_argument("--guards", action="store_true", help="run only the security bugs, without the simulator")
    parser.add_argument("--regressions", action="store_true", help="run only the bugs that the simulator once found")
    parser.add_argument("--data", action="store_true", help="run only the bugs that lose data")
    options = parser.parse_args()
    options.no_simulator |= options.guards
    groups = ((options.guards, GUARDS), (options.regressions, REGRESSIONS), (options.data, DATA_SAFETY))
    wanted = [bug for is_given, bugs in groups if is_given for bug in bugs] or [*PLANTED, *REGRESSIONS, *DATA_SAFETY]
    chosen = [bug for bug in wanted if re.search(options.only, f"{bug.file} {bug.description}")]
    cores = len(os.sched_getaffinity(0))
    verdicts: defaultdict[str, list[Planted]] = defaultdict(list)
    with tempfile.TemporaryDirectory(prefix="swb-planted") as scratch, ThreadPoolExecutor(cores) as pool:
        # Real programs run as another user, who must read the copies, and can't write their bytecode.
        os.umask(0o022)
        Path(scratch).chmod(0o755)
        trees: SimpleQueue[Path] = SimpleQueue()
        for index in range(min(cores, len(chosen))):
            copy = copy_tree(Path(scratch, str(index)))
            compileall.compile_dir(copy / "services", quiet=1)
            trees.put(copy)

        def judge(number: int, bug: Planted) -> tuple[str, float]:
            tree, started_at = trees.get(), time.perf_counter()
            try:
                simulator = not options.no_simulator and (options.by_chance or not bug.names_test_function)
                found = _try(tree, bug, number, _tests(bug, options), simulator=simulator)
                return found, time.perf_counter() - started_at
            finally:
                trees.put(tree)

        for bug, (found, elapsed_s) in zip(chosen, pool.map(judge, range(len(chosen)), chosen), strict=True):
            verdicts[found.partition(" ")[0]].append(bug)
            _print_line(f"| {bug.file.removeprefix('services/')} | {bug.description} | {found} | {elapsed_s:.0f} s |")
    survived, stale, broken, not_run = (len(verdicts[each]) for each in ("SURVIVED", "STALE", "BROKEN", NOT_RUN))
    if not_run:
        _print_line("WARNING: these bugs were NOT CHECKED, because their tests were skipped:")
        for bug in verdicts[NOT_RUN]:
            _print_line(f"  {bug.description}: {' '.join(bug.units)}")
        _print_line("tests with real programs need root and `make test-deps`")
    _print_line(
        f"{len(chosen)} planted, {survived} survived, {stale} stale, {broken} with a test that always fails, "
        f"{not_run} not run"
    )
    return 1 if survived or stale or broken or (not_run and options.data) or not chosen else 0


def _tests(bug: Planted, options: argparse.Namespace) -> tuple[str, ...]:
    """Return the tests to run for a bug. Each security bug lists its own tests."""
    if options.guards or (bug.names_test_function and not options.by_chance):
        return bug.units
    return bug.properties if options.by_chance else (*bug.units, *bug.properties)


def applies(bug: Planted, root: Path = ROOT) -> bool:
    """Return whether a bug's original code appears exactly once in its file."""
    path = root / bug.file
    return path.exists() and path.read_text(encoding="utf-8").count(bug.before) == 1


def _try(tree: Path, bug: Planted, number: int, tests: tuple[str, ...], *, simulator: bool) -> str:
    """Plant a bug, run the tests, and revert it.

    Return the test that detected it, or a verdict in capital letters.
    """
    if not applies(bug, tree):
        return "STALE"
    files = _related_first(tree, bug, tests)
    commands = [*([_pytest(files)] if files else []), *([SIMULATE] if simulator else [])]
    path = tree / bug.file
    original, mtime = path.read_text(encoding="utf-8"), path.stat().st_mtime
    path.write_text(original.replace(bug.before, bug.after), encoding="utf-8")
    # Python validates bytecode by source size and modification time in seconds, so each bug gets a unique second.
    os.utime(path, (number + 1, number + 1))
    try:
        detection = next(((command, found) for command in commands if (found := _run(tree, command))), None)
    finally:
        path.write_text(original, encoding="utf-8")
        os.utime(path, (mtime, mtime))
    if detection is None:
        return "SURVIVED"
    command, found = detection
    if found == NOT_RUN:
        return NOT_RUN
    # A failure can depend on earlier tests, so those run again too.
    failed_file = f"tests/{found.partition('::')[0]}"
    control = _pytest(files[: files.index(failed_file) + 1]) if failed_file in files else command
    if (key := tuple(control)) not in _controls:
        _controls[key] = _run(tree, control)
    return {"": found, NOT_RUN: NOT_RUN}.get(_controls[key], f"BROKEN {found}")


def _related_first(tree: Path, bug: Planted, tests: tuple[str, ...]) -> tuple[str, ...]:
    """Expand directories, and start with the files that are named after the bug's module or import it."""
    source = Path(bug.file)
    module = ".".join(("swarmbus", *source.with_suffix("").parts[1:]))
    words = set(re.findall(r"[a-z]{4,}", f"{source.parent.name} {source.stem}")) - {"core"}

    def rank(test: str) -> tuple[bool, bool]:
        text = (tree / test.partition("::")[0]).read_text(encoding="utf-8")
        return not any(word.removesuffix("s") in Path(test).stem for word in words), module not in text

    files = [
        str(file.relative_to(tree))
        for test in tests
        for file in (sorted((tree / test).rglob("test_*.py")) if (tree / test).is_dir() else [tree / test])
    ]
    return tuple(sorted(dict.fromkeys(files), key=rank))


def _pytest(tests: tuple[str, ...]) -> list[str]:
    lacks_system = os.geteuid() != 0 or not PACKAGE_CACHE.exists()
    markers = "not slow and not system" if lacks_system and _names_function(tests) else "not slow"
    # Disable per-test timeouts, because a slow test on a busy host isn't a detection. Only the whole run has a timeout.
    return ["-m", "pytest", "-xq", "--color=no", "-p", "no:cacheprovider", "-o", "timeout=0", "-m", markers, *tests]


def _names_function(arguments: Iterable[str]) -> bool:
    return any("::" in each for each in arguments)


def _run(tree: Path, command: list[str]) -> str:
    """Run the copy's Python with these arguments.

    Return the first failure, ``NOT_RUN``, or an empty string on success. A hang counts as a failure.
    """
    environment = {**os.environ, "PYTHONPATH": str(tree)}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    environment.pop("CI", None)  # CI turns skips into failures.
    # Concurrent runs would race to clean up the default directory, and a warning about that is an error.
    environment["PYTEST_ADDOPTS"] = shlex.quote(f"--basetemp={tree}-tmp")
    try:
        done = subprocess.run(
            [tree / PYTHON, *command],
            cwd=tree,
            env=environment,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return "timeout"
    if done.returncode == pytest.ExitCode.NO_TESTS_COLLECTED:
        return NOT_RUN
    summary = done.stdout.rstrip().rpartition("\n")[2]
    # pytest reports a usage error for a function in a skipped module.
    if done.returncode in {pytest.ExitCode.OK, pytest.ExitCode.USAGE_ERROR} and " skipped" in summary:
        # In a whole file or directory, an unrelated skip must not hide a survivor.
        return NOT_RUN if _names_function(command) or " passed" not in summary else ""
    if done.returncode == 0:
        return ""
    first = VERDICT.search(done.stdout)
    return first[1].removeprefix("tests/") if first else f"exit code {done.returncode}"


def _print_line(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
