"""Checks that dependencies are pinned with hashes for every supported Python, and to the same versions everywhere."""

from __future__ import annotations

import importlib.metadata
import tomllib
from pathlib import Path

import pytest
import yaml
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from tests.support.lock_files import is_required, read_lock

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = PROJECT["optional-dependencies"]
PYTHONS = [each.rpartition(" ")[2] for each in PROJECT["classifiers"] if " :: Python :: 3." in each]
EXTRA_OF_LOCK = {"requirements-node.lock": "top", "requirements-test.lock": "test", "requirements.lock": "dev"}


def find_needed_packages(extra: str, python: str, versions: dict[str, str]) -> set[str]:
    """Return the packages that an extra needs on a Python, and check that their ``versions`` are allowed.

    The requirements of other packages are read from the installed ones, which are the locked ones.
    """
    seen: set[tuple[str, str]] = set()
    pending = [(PROJECT["name"], ""), (PROJECT["name"], extra)]
    while pending:
        name, extra = package = pending.pop()
        if package in seen:
            continue
        seen.add(package)
        for requirement in map(Requirement, read_requirements(name, extra, python)):
            if is_required(requirement, python, extra):
                needed = canonicalize_name(requirement.name)
                if needed != PROJECT["name"]:
                    assert needed in versions, f"{name} needs {requirement}"
                    assert requirement.specifier.contains(versions[needed], prereleases=True), requirement
                pending += [(needed, each) for each in ("", *requirement.extras)]
    return {name for name, _ in seen} - {PROJECT["name"]}


def read_requirements(name: str, extra: str, python: str) -> list[str]:
    if name == PROJECT["name"]:
        return EXTRAS[extra] if extra else PROJECT["dependencies"]
    try:
        metadata = importlib.metadata.metadata(name)
    except importlib.metadata.PackageNotFoundError:  # Only other Pythons need the package.
        return []
    assert f"{python}.99" in SpecifierSet(metadata.get("Requires-Python", "")), f"{name} can't be installed"
    return metadata.get_all("Requires-Dist", [])


@pytest.mark.parametrize("python", PYTHONS)
@pytest.mark.parametrize("lock", EXTRA_OF_LOCK)
def test_lock_file_pins_exactly_what_each_python_needs(lock: str, python: str) -> None:
    pins = [pin for pin in read_lock(lock) if is_required(pin, python)]
    versions = {canonicalize_name(pin.name): str(pin.specifier).removeprefix("==") for pin in pins}
    assert find_needed_packages(EXTRA_OF_LOCK[lock], python, versions) == versions.keys()


def test_lock_files_have_hashes_and_same_versions() -> None:
    node, test, everything = (
        {(pin.name, pin.specifier): hashes for pin, hashes in read_lock(lock).items()} for lock in EXTRA_OF_LOCK
    )
    assert all(everything.values()), "every requirement must have a hash"
    assert node.items() <= everything.items(), "the image must use the tested versions"
    assert test.items() <= everything.items()


def test_workflow_tests_every_supported_python() -> None:
    jobs = yaml.safe_load((ROOT / ".github/workflows/ci.yaml").read_text())["jobs"]
    assert jobs["unprivileged"]["strategy"]["matrix"]["python"] == PYTHONS
    assert PROJECT["requires-python"] == f">={PYTHONS[0]}"


def test_lower_bounds_are_tested_versions_and_only_pysyncobj_is_pinned() -> None:
    locked = {canonicalize_name(pin.name): str(pin.specifier)[2:] for pin in read_lock("requirements.lock")}
    for requirement in map(
        Requirement, [*PROJECT["dependencies"], *EXTRAS["top"], *EXTRAS["deploy"], *EXTRAS["traces"]]
    ):
        operator = "==" if requirement.name == "pysyncobj" else ">="
        assert str(requirement.specifier) == operator + locked[canonicalize_name(requirement.name)], requirement
