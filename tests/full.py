"""Runs every test, for ``make test-full``. On the same commit, a second run continues where the first one stopped."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from tests.outcomes import FAILED, PASSED, Journal
from tests.scheduling import ROOT, run_git
from tests.support.seeds import SEED
from tests.tiers import TIERS

UNSHARDED_STEPS = {"lint": ("make", "--no-print-directory", "lint")}
JOURNALS = Path(sys.prefix, "test-full")


def find_commit(root: Path) -> str:
    """Return the commit that the files are equal to, or an empty string."""
    return "" if run_git("status", "--porcelain", root=root) else "".join(run_git("rev-parse", "HEAD", root=root))


def run_steps(steps: Mapping[str, Sequence[str]], root: Path, journals: Path, shard: str = "") -> tuple[bool, str]:
    """Run the commands that haven't passed on this commit. Return whether all have passed, and a summary line."""
    commit = find_commit(root)
    subject = f"on commit {commit[:10]}" if commit else "on uncommitted files, which proves nothing about a commit"
    with tempfile.TemporaryDirectory() as scratch:
        directory = journals / f"{commit}-{SEED}-{shard.replace('/', 'of')}" if commit else Path(scratch)
        directory.mkdir(parents=True, exist_ok=True)
        journal, failed = Journal(directory / "steps"), []
        with suppress(KeyboardInterrupt):
            for name, command in steps.items():
                if name in journal.load(PASSED):
                    continue
                variables = {**os.environ, "TEST_JOURNAL": str(directory / name), "TEST_NO_SKIPS": "1"}
                if _run_step(command, root, variables):
                    failed.append(name)
                journal.add(FAILED if name in failed else PASSED, name)
                if find_commit(root) != commit:
                    break
        if find_commit(root) != commit:
            for file in directory.iterdir():
                file.unlink()
            return False, f"NOT every test passed {subject}: the files changed during the run"
        unfinished = [name for name in steps if name not in {*failed, *journal.load(PASSED)}]
        parts = [
            f"{title}: {', '.join(names)}" for title, names in (("failed", failed), ("unfinished", unfinished)) if names
        ]
        if parts:
            return False, f"NOT every test passed {subject} ({'; '.join(parts)})"
        repeated = [name for name in steps if name in journal.load(FAILED) or Journal(directory / name).load(FAILED)]
    note = f", but only after an earlier failure in {', '.join(repeated)}" if repeated else ""
    return True, f"every test{shard and f' of shard {shard}'} passed {subject}{note}"


def _run_step(command: Sequence[str], root: Path, variables: Mapping[str, str]) -> int:
    """Return the exit code. After an interruption, ``subprocess.run`` would kill the step before its cleanup."""
    with subprocess.Popen(command, cwd=root, env=variables) as step:
        try:
            return step.wait()
        except KeyboardInterrupt:
            step.terminate()
            step.wait()
            raise


def main() -> int:
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    shard = os.environ.get("TEST_SHARD", "")
    for name in ("PYTEST_ADDOPTS", "SWARMBUS_REWRITE_GOLDEN"):  # They could hide a failure.
        os.environ.pop(name, None)
    steps = {tier: (sys.executable, "-m", "tests.run", tier) for tier in TIERS}
    if shard.partition("/")[0] in {"", "1"}:
        steps |= UNSHARDED_STEPS
    has_passed, line = run_steps(steps, ROOT, JOURNALS, shard)
    sys.stdout.write(f"test-full: {line}\n")
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
