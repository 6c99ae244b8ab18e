"""Describes the packages that can't be installed, and reports all of them in one error."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from swarmbus.features.applications.builders.architectures import TargetArchitectures
from swarmbus.features.applications.builders.binaries import lacks_compiler
from swarmbus.features.applications.builders.python.distributions import get_host_architecture
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.text import format_names
from swarmbus.operations.packages.python_target import Target
from swarmbus.operations.packages.runtime_request import UnsuitableHost

DETAIL_LINES_MAX: Final = 6
_PACKAGE: Final = r"(?P<name>[a-z0-9][a-z0-9.-]*)(?:\[[^]]*\])?(?:\{[^}]*\})?(?:==(?P<version>[^\s`,]+)|[<>=!~]\S*)?"
_NO_WHEEL: Final = (
    re.compile(rf"{_PACKAGE} ha(?:s|ve) no (?:usable )?wheels"),
    re.compile(r"A (?:path|URL) \([^)]*?(?P<name>\w+)-(?P<version>\d[^-]*)-[^)/]*\) dependency is incompatible"),
)
_NOT_FOUND: Final = re.compile(rf"{_PACKAGE} was not found in the (?:package registry|provided|cache)")
_NO_VERSION: Final = re.compile(
    rf"(?:there (?:is no version|are no versions) of|Because only(?: the following versions of)?) {_PACKAGE}"
)
_NEEDS_PYTHON: Final = re.compile(rf"{_PACKAGE} (?:depends? on|requires) Python ?(?P<python>[<>=!~][^ ]*?),? ")
_INVALID: Final = re.compile(rf"{_PACKAGE} has (?:(?:invalid|inconsistent) metadata|an invalid package format)")
_FAILED: Final = re.compile(rf"Failed to (?P<action>download and build|build|download) `{_PACKAGE}")
_DEPENDENCY: Final = re.compile(rf"depends? on {_PACKAGE}")
_REQUIRED: Final = re.compile(r"you require (\S+(?: and \S+)?)")
_PIN: Final = re.compile(r"(?P<name>[a-z0-9][a-z0-9.-]*)==(?P<version>[^\s`,]+)")
_NOISE: Final = re.compile(r"\s*(hint:|\[std(err|out)\]|-+ std(err|out)|[\^~]+$|$)")
OTHER_VERSION: Final = "require another version of the package, or select another Python version"


class UnusablePackage(NamedTuple):
    name: str
    label: str
    """The name, and the version if it is known."""
    reason: str
    """The problem, as a predicate of the package. ``{nodes}`` stands for the affected architecture and nodes."""
    remedy: str
    detail: str = ""
    """The last lines that a failed build or download printed."""
    needs_wheel: bool = False
    """Whether a wheel for the target would solve the problem."""
    is_changeable: bool = True
    """False if the cause is access to the package or its integrity, which another release must not hide."""
    is_host_specific: bool = False
    """Whether another host may be able to compile it."""


def describe_missing_wheel(name: str, label: str, target: Target, also: str = "") -> UnusablePackage:
    reason = f"has no wheel for Python {target.minor_version} on {{nodes}}{f', and {also}' if also else ''}"
    return UnusablePackage(name, label, reason, OTHER_VERSION, needs_wheel=True)


def describe_failed_build(name: str, label: str, target: Target, stderr: str) -> UnusablePackage:
    if "Git operation failed" in stderr or "Failed to download `" in stderr or "Hash mismatch" in stderr:
        remedy = "check the package's location, and that this computer can access it"
        return UnusablePackage(
            name, label, "cannot be downloaded", remedy, summarize_output(stderr), is_changeable=False
        )
    remedy = (
        "require a newer version of the package; if it is current, install the compiler and libraries that its build "
        "needs on this computer"
    )
    if name == "psycopg2":
        remedy = "replace psycopg2 with psycopg2-binary 2.9 or later, which needs no compiler"
    found = describe_missing_wheel(name, label, target, "building it from source failed")
    is_host_specific = target.architecture != get_host_architecture() or lacks_compiler(stderr)
    return found._replace(remedy=remedy, detail=summarize_output(stderr), is_host_specific=is_host_specific)


def parse_resolution_error(stderr: str, target: Target) -> UnusablePackage | None:
    """Return the package that uv's resolver failed on, or None for another error, such as conflicting requirements."""
    text = " ".join(stderr.split())
    if found := _FAILED.search(text):
        return describe_failed_build(found["name"], _format_label(found), target, stderr)
    if "No solution found" not in text and "is incompatible" not in text:
        return None
    if found := next(filter(None, (each.search(text) for each in _NO_WHEEL)), None):
        name = found["name"].replace("_", "-").lower()
        version = found["version"] or "".join(re.findall(rf"`{re.escape(name)}` \(v(\S+)\)", text)[-1:])
        missing = describe_missing_wheel(name, f"{name} {version}".strip(), target)
        if "`win_amd64`" in text and "linux" not in text.rpartition("following platforms")[2]:
            return missing._replace(remedy=f"add `; sys_platform == 'win32'` to the requirement for {name}")
        return missing
    if found := _INVALID.search(text):
        reason = "has invalid metadata, which current installers reject"
        return UnusablePackage(found["name"], _format_label(found), reason, "require a newer version of the package")
    if found := _NEEDS_PYTHON.search(text):
        reason = f"requires Python {found['python']}, but the application uses {target.minor_version}"
        return UnusablePackage(found["name"], _format_label(found), reason, OTHER_VERSION)
    remedy = "correct or remove the requirement, or configure the index that has the package and its credentials"
    if found := _NOT_FOUND.search(text):
        is_denied = "401" in text or "403" in text
        reason = f"is not in the package index{', or access to the index was denied' if is_denied else ''}"
        return UnusablePackage(found["name"], found["name"], reason, remedy, is_changeable=not is_denied)
    # Treat uv's error as a missing version only if it says "no version" or mentions no dependency of another package.
    # Otherwise, the cause may be a conflict between packages.
    if (found := _NO_VERSION.search(text)) and (" no version" in found[0] or " depends on " not in text):
        reason = "is not in the package index" if found["version"] else "has no version that matches the requirement"
        return UnusablePackage(found["name"], _format_label(found), reason, remedy)
    needed = {each["name"] for each in _DEPENDENCY.finditer(text)}
    pins = (*_PIN.finditer(clause) for clause in _REQUIRED.findall(text))
    if found := next((each for each in pins if each["name"] in needed), None):
        reason, remedy = "conflicts with another package", "resolve the conflict between the requirements"
        return UnusablePackage(found["name"], _format_label(found), reason, remedy, summarize_output(stderr))
    return None


def summarize_output(stderr: str) -> str:
    """Return the last meaningful lines of uv's output."""
    lines = [line.strip() for line in stderr.partition("\nhint:")[0].splitlines() if not _NOISE.match(line)]
    return "\n".join(line[:200] for line in lines[-DETAIL_LINES_MAX:])


def build_unusable_error(
    unusable: Mapping[str, Sequence[UnusablePackage]], architectures: TargetArchitectures
) -> FailedPrecondition:
    """Build the error that lists the unusable packages of each architecture, with the remedies."""
    lines: dict[str, str] = {}
    for architecture, packages in unusable.items():
        nodes = architectures.nodes.get(architecture, ())
        location = f"{architecture} ({format_names(nodes)})" if nodes else architecture
        for each in packages:
            detail = "".join(f"\n      {line}" for line in each.detail.splitlines())
            lines[f"{each.label} {each.reason.replace('{nodes}', location or 'this computer')}"] = detail
    entries = [f"{line}{':' if detail else ''}{detail}" for line, detail in lines.items()]
    message = entries[0] if len(entries) == 1 else "\n    ".join(("cannot install these packages:", *entries))
    # An empty architecture is this host's, which only the build commands need.
    is_local = all(each.is_host_specific or not name for name, packages in unusable.items() for each in packages)
    error = UnsuitableHost(message, reason=next(iter(lines))) if is_local else FailedPrecondition(message)
    for remedy in dict.fromkeys(each.remedy for packages in unusable.values() for each in packages):
        error.add_note(remedy)
    if unusable.keys() < architectures.nodes.keys():
        constraints = " and ".join(f"node.platform.arch!={architecture}" for architecture in unusable)
        services = ", ".join(architectures.services)
        error.add_note(f"or exclude these nodes for {services} with the placement constraint {constraints}")
    return error


def _format_label(found: re.Match[str]) -> str:
    return f"{found['name']} {found['version'] or ''}".strip()
