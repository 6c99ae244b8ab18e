"""Selects the test files that relate to a change. ``python -m tests.changes [BASE]`` lists them without running them.

Nearly every test of real nodes runs nearly all of the code, so following imports through the source would
select every test. A file is selected if it's close to the change: it imports or names a changed file. A file that only shares
a package with the change is selected if it's short. `make test-full` runs the others.
"""

from __future__ import annotations

import os
import re
import sys
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from tests.costs import read_costs
from tests.scheduling import (
    ROOT,
    SPLIT_DIRECTORIES,
    find_feature,
    find_package_tests,
    guess_file_s,
    run_git,
    split_terms,
)

SHORT_FILE_S = 30.0
UNKNOWN_UNIT_FILE_S = 0.4
REPOSITORY_RULES = "tests/tidy/"
"""These tests read every file, so every change selects the short ones."""
RULES_FILE_MAX_S = 15.0
ENVIRONMENT_TESTS = (REPOSITORY_RULES, "tests/smoke/")
TESTS_BY_PREFIX = {
    (
        "pyproject.toml",
        "requirements",
        "Makefile",
        "tools/bootstrap",
        "tests/run.py",
        "tests/outcomes.py",
    ): ENVIRONMENT_TESTS,
    ("tests/conftest.py", "tests/tiers.py", "tests/scheduling.py", "tests/time_limits.py"): ENVIRONMENT_TESTS,
    (".ci/", ".github/", ".importlinter", "tests/costs.txt"): (REPOSITORY_RULES,),
    ("Dockerfile", ".dockerignore", "compose.yaml", "tools/container-node"): ("tests/container/",),
    ("tests/golden/",): ("tests/golden/",),
    ("tests/reference/shop/",): (
        "tests/sim/test_ordinary_edits.py",
        "tests/process/releases/test_reference_workload.py",
        "tests/process/databases/test_database_workload.py",
    ),
    ("services/releases/",): ("tests/sim/test_ordinary_edits.py",),
}
"""Files that tests depend on without naming them."""
_IMPORT = re.compile(r"^\s*(?:from ([\w.]+) import (\([^)]*\)|.*)|import ([\w.]+))", re.MULTILINE)


@dataclass(frozen=True)
class Selection:
    selected: dict[str, str]
    """Each test file to run, with the first changed file that it relates to."""
    left_out: list[str]
    """The long files that only share a package or a directory with the change."""


class Suite:
    """The Python files in tests/, given with their text, and the elapsed and CPU seconds of the long ones."""

    def __init__(self, texts: Mapping[str, str], costs: Mapping[str, tuple[float, float]]) -> None:
        self._texts, self._costs = texts, costs
        self._tests = {file: text for file, text in texts.items() if Path(file).name.startswith("test_")}
        self._terms = {file: split_terms(Path(file).stem) for file in self._tests}
        self._importers: dict[str, set[str]] = defaultdict(set)
        for file, text in texts.items():
            for parent, names, module in _IMPORT.findall(text):
                for imported in (module or parent, *(f"{parent}.{name}" for name in re.findall(r"\w+", names))):
                    self._importers[imported].add(file)

    def select(self, changed: Collection[str]) -> Selection:
        selected = {file: file for file in changed if file in self._tests}
        distant: dict[str, str] = {}
        for path in sorted(changed):
            close, others = self._find_related(path)
            selected = dict.fromkeys(close & self._tests.keys(), path) | selected
            distant = dict.fromkeys(others & self._tests.keys(), path) | distant
        selected = {file: path for file, path in distant.items() if self._cost(file)[0] <= SHORT_FILE_S} | selected
        rules = (file for file in self._list(REPOSITORY_RULES) if self._cost(file)[0] <= RULES_FILE_MAX_S)
        selected = dict.fromkeys(rules, "any change") | selected
        return Selection(dict(sorted(selected.items())), sorted(distant.keys() - selected.keys()))

    def estimate_s(self, files: Collection[str], cores: int) -> float:
        """Return the time that the files take with two workers per core."""
        costs = [self._cost(file) for file in files]
        longest_s = max((self._cost(file)[0] for file in files if not file.startswith(SPLIT_DIRECTORIES)), default=0.0)
        return max(longest_s, sum(cpu for _, cpu in costs) / cores, sum(elapsed for elapsed, _ in costs) / cores / 2)

    def _cost(self, file: str) -> tuple[float, float]:
        unknown_s = UNKNOWN_UNIT_FILE_S if file.startswith("tests/unit/") else guess_file_s(file)
        return self._costs.get(file, (unknown_s, unknown_s))

    def _find_related(self, path: str) -> tuple[set[str], set[str]]:
        """Return the files that are close to a changed file, and those that are more distant."""
        file = Path(path)
        close = self._list(*(each for key, tests in TESTS_BY_PREFIX.items() if path.startswith(key) for each in tests))
        if path.startswith("services/"):
            related, distant = self._find_related_to_source(path)
            return close | related, distant
        if path.startswith("tests/") and file.suffix == ".py":
            if file.name == "conftest.py" and file.parent.name != "tests":
                close |= self._list(f"{file.parent}/")
            # A script that runs as a task is named, not imported.
            users = self._importers[_name_module(path)] | self._find_mentions(f'{file.name}"')
            return close | self._add_importers(users), set()
        # An example or a sample is a directory, which tests name as a whole.
        top, *inside = file.parts[1:] if path.startswith("tests/") else file.parts
        readers = self._find_mentions(f'"{top}')
        if top == "samples" or not inside:
            return close | self._add_importers(readers), set()
        name = inside[0] if top == "examples" else file.name
        return close | self._add_importers(readers & self._find_mentions(name)), readers

    def _find_related_to_source(self, path: str) -> tuple[set[str], set[str]]:
        file = Path(path)
        if file.suffix == ".md":
            return set(), set()
        package_tests = find_package_tests(self._tests, path)
        if file.parent.name == "static":  # The dashboard's tests also cover the pages of features.
            package_tests |= self._list("tests/process/web/test_dashboard_", "tests/unit/web/test_static_files.py")
        if file.suffix != ".py":  # No test imports the dashboard's files.
            return package_tests, set()
        importers = self._importers[_name_module(path)]
        terms = split_terms(file.stem)
        namesakes = {test for test, own in self._terms.items() if terms <= own}
        close = importers | namesakes | self._list(f"tests/unit/{file.parts[1]}/")
        if feature := find_feature(path):
            close |= self._list(f"tests/unit/{feature}/", f"tests/shell/{feature}/")
        # The simulator runs the cores together, and finds what their own tests can't.
        if "core" in file.parts:
            close |= self._list("tests/sim/test_short_run.py")
        return close, package_tests | self._list("tests/smoke/test_two_nodes.py")

    def _list(self, *prefixes: str) -> set[str]:
        return {file for file in self._tests if file.startswith(prefixes)}

    def _find_mentions(self, name: str) -> set[str]:
        """Return the files that contain a name, of those that read from the repository."""
        return {file for file, text in self._texts.items() if name in text and ("ROOT" in text or "__file__" in text)}

    def _add_importers(self, files: Iterable[str]) -> set[str]:
        found, pending = set(), set(files)
        while pending:
            found |= pending
            pending = {importer for file in pending for importer in self._importers[_name_module(file)]} - found
        return found


def _name_module(path: str) -> str:
    return re.sub(r"^services/", "swarmbus/", path).removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def read_suite(root: Path = ROOT) -> Suite:
    costs: dict[str, tuple[float, float]] = {}
    for (_, file), (elapsed_s, cpu_s) in read_costs(root / "tests/costs.txt").items():
        earlier = costs.get(file, (0.0, 0.0))  # A file can have tests in several runs.
        costs[file] = earlier[0] + elapsed_s, earlier[1] + cpu_s
    return Suite({path.relative_to(root).as_posix(): path.read_text() for path in root.glob("tests/**/*.py")}, costs)


def list_changed_files(base: str, root: Path = ROOT) -> tuple[set[str], str]:
    """Return the files that differ from a commit, including untracked ones, and that commit. Raises ValueError.

    Without a ``base``, the change is the uncommitted work, or the last commit if there is none.
    """
    untracked = run_git("ls-files", "--others", "--exclude-standard", root=root)
    base = base or ("HEAD" if untracked or run_git("diff", "--name-only", "HEAD", "--", root=root) else "HEAD~1")
    if not run_git("rev-parse", "--verify", f"{base}^{{commit}}", root=root):
        raise ValueError(f"cannot find the commit {base!r}: run this command in a Git checkout, and check BASE")
    return {*untracked, *run_git("diff", "--name-only", "--no-renames", base, "--", root=root)}, base


def describe_selection(suite: Suite, selection: Selection) -> list[str]:
    lines = []
    for path in sorted(set(selection.selected.values())):
        lines += [f"for {path}:", *(f"  {file}" for file, cause in selection.selected.items() if cause == path)]
    if selection.left_out:
        lines += ["left out, because they are long and less closely related:"]
        lines += [f"  {file}" for file in selection.left_out]
    minutes = suite.estimate_s(selection.selected, len(os.sched_getaffinity(0))) / 60
    return [*lines, f"selected {len(selection.selected)} test files, which take about {minutes:.1f} minutes"]


def select_and_print(base: str) -> Selection:
    """Select the tests of the checkout's change, and print them. Exits if ``base`` isn't a commit."""
    try:
        changed, base = list_changed_files(base)
    except ValueError as error:
        sys.exit(str(error))
    suite = read_suite()
    selection = suite.select(changed)
    lines = [f"files that differ from {base}: {len(changed)}", *describe_selection(suite, selection)]
    sys.stdout.writelines(f"{line}\n" for line in lines)
    return selection


if __name__ == "__main__":
    select_and_print("".join(sys.argv[1:2]))
