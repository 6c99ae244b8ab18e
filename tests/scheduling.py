"""Decides which tests share a worker, which shard runs them, and in which order they start."""

from __future__ import annotations

import re
import subprocess
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.tiers import REAL_PROCESS_DIRECTORIES

ROOT = Path(__file__).parents[1]
SPLIT_DIRECTORIES = ("tests/property/", "tests/sim/")
"""Tests in these directories share no fixtures, so several workers can run one file."""
UNKNOWN_FILE_S = 2.0
UNKNOWN_PROCESS_FILE_S = 60.0
LAYERS = {"core", "shell", "model", "kit"}
"""Directory names that don't identify a subject."""


def file_of(test: str) -> str:
    return test.partition("::")[0]


def unit_of(test: str) -> str:
    """Return the name of the group that runs on one worker. A file's tests share engines, clusters, and a network."""
    return test if test.startswith(SPLIT_DIRECTORIES) else file_of(test)


def guess_file_s(file: str) -> float:
    """Return the seconds to expect of a file without a recorded cost."""
    return UNKNOWN_PROCESS_FILE_S if Path(file).parts[1] in REAL_PROCESS_DIRECTORIES else UNKNOWN_FILE_S


def estimate_units(tests: Sequence[str], file_s: Mapping[str, float]) -> dict[str, float]:
    """Return the expected seconds of each unit."""
    units = dict.fromkeys(map(unit_of, tests))
    parts = Counter(map(file_of, units))
    return {unit: file_s.get(file_of(unit), guess_file_s(unit)) / parts[file_of(unit)] for unit in units}


def parse_shard(text: str) -> tuple[int, int]:
    found = re.fullmatch(r"([1-9]\d*)/([1-9]\d*)", text)
    if not found or int(found[1]) > int(found[2]):
        raise ValueError(f"invalid shard {text!r}: use NUMBER/COUNT, from 1/6 to 6/6 for six shards")
    return int(found[1]), int(found[2])


def select_shard(unit_s: Mapping[str, float], number: int, count: int) -> set[str]:
    """Return one shard's units. Each unit, from the longest to the shortest, goes to the shard with the least work."""
    loads = dict.fromkeys(range(1, count + 1), 0.0)
    selected = set()
    for unit in sorted(unit_s, key=lambda unit: (-unit_s[unit], unit)):
        shard = min(loads, key=loads.__getitem__)
        loads[shard] += unit_s[unit]
        if shard == number:
            selected.add(unit)
    return selected


def split_terms(name: str) -> set[str]:
    return {term.removesuffix("s") for term in name.split("_")}


def find_feature(source: str) -> str:
    """Return the name of the feature that contains a source file, or an empty string."""
    found = re.match(r"services/features/(\w+)/", source)
    return found[1] if found else ""


def find_package_tests(files: Mapping[str, str], source: str) -> set[str]:
    """Return the test files, given with their text, that import a source file's package or are named for its subject."""
    if feature := find_feature(source):
        statement = f"from swarmbus.features.{feature}"
        return {file for file, text in files.items() if statement in text or Path(file).parent.name == feature}
    package = Path(source).parent.parts[1:]
    if not package:
        return set()
    statement = f"from swarmbus.{'.'.join(package)}"
    subjects = set(package[-2:-1]) if package[-1] in LAYERS else split_terms(package[-1])
    return {file for file, text in files.items() if statement in text or subjects & split_terms(Path(file).stem)}


def run_git(*arguments: str, root: Path = ROOT) -> list[str]:
    """Return the lines that Git prints, or none if it fails."""
    command = ["git", "-c", "core.quotePath=false", *arguments]
    done = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    return done.stdout.splitlines() if done.returncode == 0 else []
