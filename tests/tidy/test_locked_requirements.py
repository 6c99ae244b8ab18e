"""Checks that dependencies are pinned with hashes, and that the environment and the image use the same versions."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = PROJECT["optional-dependencies"]
ENTRY = re.compile(r"^([A-Za-z0-9_.-]+==\S+)((?: \\\n    --hash=sha256:[0-9a-f]{64})*)$", re.MULTILINE)


def locked(name: str) -> dict[str, frozenset[str]]:
    """Return the hashes of each pinned requirement of a file."""
    found = ENTRY.findall((ROOT / name).read_text())
    return {_plain(pin): frozenset(re.findall(r"sha256:\w+", hashes)) for pin, hashes in found}


def _plain(pin: str) -> str:
    return re.sub(r"[-_.]+", "-", pin.partition("==")[0]).lower() + "==" + pin.partition("==")[2]


def assert_satisfied(requirements: list[str], lock: str) -> None:
    versions = dict(pin.split("==") for pin in locked(lock))
    for requirement in map(Requirement, requirements):
        if requirement.name != PROJECT["name"]:
            assert versions[canonicalize_name(requirement.name)] in requirement.specifier


def test_every_requirement_is_locked_with_hashes() -> None:
    assert_satisfied([*PROJECT["dependencies"], *EXTRAS["top"]], "requirements-node.lock")
    assert_satisfied([*PROJECT["dependencies"], *EXTRAS["top"], *EXTRAS["test"]], "requirements-test.lock")
    assert_satisfied([each for extra in EXTRAS.values() for each in extra], "requirements.lock")
    everything = locked("requirements.lock")
    assert all(everything.values()), "every requirement must have a hash"
    assert locked("requirements-node.lock").items() <= everything.items(), "the image must use the tested versions"
    assert locked("requirements-test.lock").items() <= everything.items()


def test_requirements_have_lower_bounds_and_only_pysyncobj_is_pinned() -> None:
    for requirement in map(
        Requirement, [*PROJECT["dependencies"], *EXTRAS["top"], *EXTRAS["deploy"], *EXTRAS["traces"]]
    ):
        assert [each.operator for each in requirement.specifier] == ["==" if requirement.name == "pysyncobj" else ">="]
