"""Selects an application's Python version: the one that the project names, or else one that its packages support."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from packaging.specifiers import InvalidSpecifier, SpecifierSet
from packaging.version import InvalidVersion, Version

from swarmbus.features.applications.builders.pins import Pin, report_unavailable_pin
from swarmbus.features.applications.builders.python.distributions import Package, select_wheel
from swarmbus.features.applications.builders.python.package_date import compute_newest_minor
from swarmbus.features.applications.builders.python.pipenv import read_pipenv_python_version
from swarmbus.features.applications.builders.python.poetry import parse_constraint
from swarmbus.features.applications.builders.python.project_files import (
    PYPROJECT,
    read_project_text,
    read_pyproject_table,
    read_toml,
)
from swarmbus.features.applications.builders.python.resolver import Resolver
from swarmbus.features.applications.builders.python.workspace import Workspace, hash_path
from swarmbus.features.applications.core.build_hints import format_env_hint
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, Unavailable
from swarmbus.operations.packages.interpreter_sources import (
    DEFAULT_MINOR,
    MIRROR_HINT,
    OLDEST_MINOR,
    ensure_app_interpreter,
    find_app_interpreter,
    update_app_interpreter,
)
from swarmbus.operations.packages.interpreters import Interpreter
from swarmbus.operations.packages.python_target import Target
from swarmbus.operations.packages.runtime_request import UnsuitableHost
from swarmbus.operations.packages.uv import UvFailed

VERSION_VARIABLE: Final = "PYTHON_VERSION"
_OLD_CODE_MINOR: Final = 9
"""Python 3.9 is the last version with the aliases, such as ``collections.Mapping``, that code for Python 2 uses."""
_STABLE_MINOR: Final = 14
"""The default of 0.5.0. An application keeps this version or a later one even if its dependencies change."""
_NEWEST_MINOR: Final = 19
_PATCH_MAX: Final = 50
_NEWEST_PYTHON: Final = {
    "django": (("3.2", 9), ("4.1", 10), ("4.2", 11), ("5.1", 12), ("5.2", 13), ("6.1", 14)),
    "flask": (("1.1", 9), ("2.3.3", 11)),
    "jinja2": (("2.11", 9),),
    "pydantic": (("1.10.17", 11),),
    "six": (("1.16", 11),),
    "sqlalchemy": (("1.4", 9), ("2.0.31", 12)),
    "werkzeug": (("2.0", 9), ("2.3.7", 11)),
}
"""Widely used packages whose old releases install on any Python but are known to work only on older ones.

Each pair means that releases before the given one are used with at most this minor version of Python 3.
"""
_NUMBERED: Final = re.compile(r"(?:c?python[-@ ]?)?v?(\d+(?:\.\d+){0,2})(?:\.[x*])?(?:/envs/.*)?", re.IGNORECASE)
_UV_REQUEST: Final = re.compile(r"(?:pypy|graalpy|cpython)[-@]?\d.*|pypy|3\.\d[\w.+]*|[<>=~!].*")


class VersionChoice(NamedTuple):
    interpreter: Interpreter
    reason: str
    """Why this version was selected, as a phrase."""
    warnings: tuple[str, ...] = ()


class _VersionRange(NamedTuple):
    """The versions that ``requires-python`` or its equivalent allows."""

    text: str
    alternatives: Sequence[SpecifierSet]

    def find_alternative(self, version: str) -> SpecifierSet | None:
        return next((each for each in self.alternatives if each.contains(version)), None)


class _Candidate(NamedTuple):
    request: str
    version: tuple[int, int, int]


def choose_interpreter(workspace: Workspace, resolver: Resolver, architectures: Sequence[str]) -> VersionChoice:
    """Return the interpreter for an application. Raises InvalidArgument or FailedPrecondition."""
    request, choice = workspace.request, _choose_version(workspace, resolver, architectures)
    if request.updates_runtimes:
        update_app_interpreter(request, choice.interpreter)
        choice = _choose_version(workspace, resolver, architectures)
        # An older uv may lack the pinned release, and an update must not downgrade.
        pinned = _read_pinned_version(workspace, choice.interpreter.request)
        if pinned and Version(pinned).release > choice.interpreter.target.version:
            choice = choice._replace(interpreter=_ensure_pinned(workspace, choice.interpreter.request))
    for pin in (Pin("Python", choice.interpreter.request), _create_series_pin(workspace, resolver)):
        workspace.pins |= pin.encode({"python": choice.interpreter.target.full_version})
    return choice


def _create_series_pin(workspace: Workspace, resolver: Resolver) -> Pin:
    """Return the pin for the minor version, which the dependencies determine unless the application names one."""
    named = [workspace.request.env.get(VERSION_VARIABLE), *_list_named_versions(workspace.directory, resolver.file)]
    return Pin("Python", named, resolver.file and hash_path(resolver.file), str(resolver.date))


def _read_pinned_version(workspace: Workspace, wanted: str) -> str:
    """Return the last release's version for a request, if it satisfies the request."""
    pinned = Pin("Python", wanted).read_runtime(workspace.request, "python")
    try:
        return pinned if pinned and pinned in SpecifierSet(f"=={wanted}.*" if wanted[0].isdigit() else wanted) else ""
    except InvalidSpecifier:  # The request is for another implementation, such as PyPy.
        return ""


def _ensure_interpreter(workspace: Workspace, wanted: str) -> Interpreter:
    request = workspace.request
    return ensure_app_interpreter(request, wanted) if request.updates_runtimes else _ensure_pinned(workspace, wanted)


def _ensure_pinned(workspace: Workspace, wanted: str) -> Interpreter:
    """Return the interpreter of the last release, or else any that satisfies a request. Raises Unavailable."""
    request = workspace.request
    if pinned := _read_pinned_version(workspace, wanted):
        if (found := find_app_interpreter(request, wanted)) and found.target.full_version == pinned:
            return found
        try:
            return ensure_app_interpreter(request, pinned)._replace(request=wanted)
        except Unavailable as error:
            fallback = ensure_app_interpreter(request, wanted)
            if fallback.target.full_version != pinned:
                report_unavailable_pin(request, f"Python {pinned}", error)
            return fallback
    return ensure_app_interpreter(request, wanted)


def _choose_version(workspace: Workspace, resolver: Resolver, architectures: Sequence[str]) -> VersionChoice:
    allowed = _read_version_range(workspace.project, resolver.file)
    text = workspace.request.env.get(VERSION_VARIABLE, "").strip()
    if not text:
        return _choose_from_files(workspace, allowed, resolver, architectures)
    # An unusable value isn't an error, because the variable may have been set for another purpose.
    problem = "is not a Python version such as 3.12"
    if (number := _NUMBERED.fullmatch(text)) and number[1].startswith("3."):
        try:
            choice = _install_named_version(workspace, VERSION_VARIABLE, number[1])
            if allowed.find_alternative(choice.interpreter.target.full_version) is not None:
                return choice
            problem = f"does not satisfy the project's requirement {allowed.text}"
        except FailedPrecondition:
            problem = "cannot be installed"
    choice = _choose_from_files(workspace, allowed, resolver, architectures)
    return choice._replace(
        warnings=(f"{VERSION_VARIABLE} is ignored, because {text[:40]!r} {problem}", *choice.warnings)
    )


def suggest_version(workspace: Workspace, resolver: Resolver, architectures: Sequence[str], used: Interpreter) -> str:
    """Return the command that selects a Python version that more of the packages support, or an empty string."""
    candidates = _list_candidates(_read_version_range(workspace.project, resolver.file))
    candidates.sort(key=lambda each: each.version[:2] != used.target.version[:2])
    if not candidates:
        return ""
    try:
        best, _ = _find_best_candidate(
            candidates, partial(_find_unsupported_packages, resolver, used.program, architectures)
        )
    except UvFailed:
        return ""
    if best == candidates[0]:
        return ""
    return f"more of the packages support Python 3.{best.version[1]}: {_format_remedy(best.version[1])}"


def _format_remedy(minor: int) -> str:
    return format_env_hint(f"{VERSION_VARIABLE}=3.{minor}")


def _choose_from_files(
    workspace: Workspace, allowed: _VersionRange, resolver: Resolver, architectures: Sequence[str]
) -> VersionChoice:
    named, warnings = [], []
    for file, text in _list_named_versions(workspace.directory, resolver.file):
        if number := _NUMBERED.fullmatch(text):
            if number[1] != "3":
                named += [(file, number[1])]
        elif _UV_REQUEST.fullmatch(text):
            named.append((file, text))
        else:
            warnings.append(f"{file} is ignored, because {text[:40]!r} is not a Python version such as 3.12")
    if not named:
        return _choose_supported_version(workspace, allowed, resolver, architectures)._replace(warnings=tuple(warnings))
    (file, request), *others = named
    warnings += [
        f"{other} specifies Python {text}, but {file} takes precedence"
        for other, text in others
        if text.split(".")[:2] != request.split(".")[:2]
    ]
    choice = _install_named_version(workspace, file, request)
    if allowed.find_alternative(choice.interpreter.target.full_version) is None:
        reason = f"specifies Python {request}, but the project requires Python {allowed.text}"
        remedies = [f", or {_format_remedy(each.version[1])}" for each in _list_candidates(allowed)[:1]]
        raise InvalidArgument.at(file, reason, hint=f"change one of them{''.join(remedies)}")
    return choice._replace(warnings=(*warnings, *choice.warnings))


def _list_named_versions(directory: Path, dependency_file: Path | None) -> Iterator[tuple[str, str]]:
    """Yield each file that names a Python version, and that version, in order of precedence."""
    directories = dict.fromkeys((directory, dependency_file.parent if dependency_file else directory))
    for name in (".python-version", "runtime.txt", ".tool-versions"):
        if file := next((each / name for each in directories if (each / name).is_file()), None):
            lines = [line.partition("#")[0].strip().strip("\"'") for line in read_project_text(file).splitlines()]
            if name == ".tool-versions":
                lines = [line.split()[1] for line in lines if re.match(r"python\s+\S", line)]
            if text := next(filter(None, lines), ""):
                yield name, text
    if dependency_file is None or not dependency_file.name.startswith("Pipfile"):
        return
    if text := read_pipenv_python_version(dependency_file):
        yield dependency_file.name, text


def _read_version_range(directory: Path, dependency_file: Path | None) -> _VersionRange:
    text = read_pyproject_table(directory, "project").get("requires-python", "")
    if dependency_file is not None and dependency_file.name in {"uv.lock", "pylock.toml"}:
        # Prefer the lock file's requires-python, which is the range that all members of a workspace allow.
        text = read_toml(dependency_file).get("requires-python", text)
    poetry = read_pyproject_table(directory, "tool", "poetry", "dependencies").get("python", "")
    try:
        if re.fullmatch(r"\d+\.\d+", str(poetry)):  # Poetry reads 3.11 as any 3.11 release.
            poetry = f"{poetry}.*"
        alternatives = [each & SpecifierSet(str(text)) for each in parse_constraint(str(poetry))]
    except InvalidSpecifier, InvalidVersion:
        hint = 'use a range such as ">=3.11"'
        raise InvalidArgument.at(PYPROJECT, "has an invalid Python version range", str(text or poetry), hint) from None
    return _VersionRange(str(text or poetry), alternatives)


def _install_named_version(workspace: Workspace, file: str, request: str) -> VersionChoice:
    """Install the named version. If it is unavailable, use the closest one, with a warning."""
    requests = [request]
    if _NUMBERED.fullmatch(request):
        release = Version(request).release
        if release[0] != 3:
            hint = f"deploy it as a container, or, if its code also runs on Python 3, {_format_remedy(_OLD_CODE_MINOR)}"
            raise InvalidArgument.at(file, "must specify Python 3", request, hint)
        requests += dict.fromkeys((f"3.{release[1]}", f"3.{max(release[1], OLDEST_MINOR)}"))
    errors = []
    for each in dict.fromkeys(requests):
        try:
            interpreter = _ensure_interpreter(workspace, each)
        except Unavailable as error:
            errors.append(error)
            continue
        if not errors:
            return VersionChoice(interpreter, f"from {file}")
        warning = f"{file} specifies Python {request}, which uv cannot install; using {interpreter.target.full_version}"
        return VersionChoice(interpreter, f"the closest to {request} in {file}", (warning,))
    remedy = f"check your connection, or change the version in {file}"
    raise _installation_error(f"Python {request}, which {file} specifies", errors[0], remedy)


def _choose_supported_version(
    workspace: Workspace, allowed: _VersionRange, resolver: Resolver, architectures: Sequence[str]
) -> VersionChoice:
    candidates = _list_candidates(allowed)
    if not candidates:
        reason = f"allows no version from Python 3.{OLDEST_MINOR} on"
        raise InvalidArgument.at(PYPROJECT, reason, allowed.text, "widen the range, or deploy it as a container")
    if resolver.date is not None:
        newest = compute_newest_minor(resolver.date)
        candidates.sort(key=lambda each: max(each.version[1], min(newest, DEFAULT_MINOR)))
    earlier = _find_earlier_candidate(workspace, resolver, candidates)
    find = partial(find_app_interpreter, workspace.request)
    # Use any allowed interpreter that is already installed. It can resolve packages for the other Python versions too,
    # which avoids downloading them.
    first = next((found for each in candidates if (found := find(each.request)) is not None), None)
    likely = earlier or candidates[0]
    try:
        python = (first or _ensure_interpreter(workspace, likely.request)).program
    except Unavailable as error:
        raise _installation_error(f"Python 3.{likely.version[1]}", error, "check your connection") from None
    probe = partial(_find_unsupported_packages, resolver, python, architectures)
    best, limited_by = _find_best_candidate(candidates, probe)
    reason = f"the newest that {limited_by} supports" if limited_by else "the default"
    if not limited_by and best.version[1] != DEFAULT_MINOR:
        reason = f"the project requires {allowed.text}"
    if not limited_by and resolver.date is not None:
        reason = f"the closest to {resolver.date}"
    if earlier and earlier != best and _find_best_candidate([earlier, best], probe)[0] == earlier:
        best, reason = earlier, "as in the last release"
    try:
        interpreter = _ensure_interpreter(workspace, best.request)
    except Unavailable:
        installed = {each: found for each in candidates if (found := find(each.request)) is not None}
        interpreter = installed[_find_best_candidate(list(installed), probe)[0]]
        reason = f"uv cannot download 3.{best.version[1]}"
    return VersionChoice(interpreter, f"{reason}; use .python-version to select another")


def _find_earlier_candidate(
    workspace: Workspace, resolver: Resolver, candidates: Sequence[_Candidate]
) -> _Candidate | None:
    """Return the version of the last release, unless a changed declaration calls for a new selection."""
    pinned = _create_series_pin(workspace, resolver).read_runtime(workspace.request, "python")
    for each in candidates:
        is_stable = each.version[1] >= _STABLE_MINOR and resolver.date is None
        if pinned.startswith(f"3.{each.version[1]}.") or (is_stable and _read_pinned_version(workspace, each.request)):
            return each
    return None


def _list_candidates(allowed: _VersionRange) -> list[_Candidate]:
    """Return the allowed minor versions in order of preference. Those after the default are only a last resort."""
    candidates = []
    for minor in (*range(DEFAULT_MINOR, OLDEST_MINOR - 1, -1), *range(DEFAULT_MINOR + 1, _NEWEST_MINOR + 1)):
        for patch in range(_PATCH_MAX, -1, -1):
            if (specifier := allowed.find_alternative(f"3.{minor}.{patch}")) is not None:
                is_whole = patch == _PATCH_MAX and specifier.contains(f"3.{minor}.0")
                request = f"3.{minor}" if is_whole else f">=3.{minor},<3.{minor + 1},{specifier}"
                candidates.append(_Candidate(request, (3, minor, patch)))
                break
    return [each for each in candidates if each.version[1] <= DEFAULT_MINOR + 1] or candidates[:1]


def _find_best_candidate(
    candidates: Sequence[_Candidate], probe: Callable[[_Candidate, bool], tuple[int, list[str]]]
) -> tuple[_Candidate, str]:
    """Return the first candidate that the fewest packages don't support, and a package that rules out those before it.

    The listed packages are checked first, because resolving the others can build source packages, which is slow.
    """
    limited_by = ""
    for is_shallow in (True, False):
        if len(candidates) == 1:
            break
        problems: dict[_Candidate, tuple[int, list[str]]] = {}
        for each in candidates:
            problems[each] = probe(each, is_shallow)
            if problems[each] == (0, []):
                break
        scores = {each: (unusable, len(labels)) for each, (unusable, labels) in problems.items()}
        best = min(scores, key=scores.__getitem__)
        if index := candidates.index(best):
            previous = problems[candidates[index - 1]][1]
            limited_by = next((each for each in previous if each not in problems[best][1]), "the set of packages")
        candidates = [each for each in candidates[index:] if scores.get(each, scores[best]) == scores[best]]
        if scores[best][0]:
            break
    return candidates[0], limited_by


def _find_unsupported_packages(
    resolver: Resolver, python: Path, architectures: Sequence[str], candidate: _Candidate, is_shallow: bool
) -> tuple[int, list[str]]:
    """Return the number of packages that can't be installed, and the labels of all unsupported ones."""
    unusable, labels = 0, []
    for architecture in architectures:
        target = Target(version=candidate.version, architecture=architecture)
        try:
            resolution = resolver.resolve(target, python, is_shallow=True)
            if not is_shallow:
                # Leave out source packages. Reading their metadata is slow, and may fail with this interpreter.
                sources = [each.name for each in resolution.packages if each.source and not select_wheel(each, target)]
                resolution = resolver.resolve(target, python, excluded=sources)
        except UvFailed as error:
            if "No solution found" not in error.stderr:
                raise
            return 1 << 20, []
        lacking = [each for each in resolution.packages if not each.directory and select_wheel(each, target) is None]
        unusable += len(resolution.unusable) + sum(each.source is None for each in lacking)
        labels += [each.label for each in resolution.packages if _is_too_old(each, candidate.version[1])]
        labels += [each.label for each in resolution.unusable] + [each.label for each in lacking]
    return unusable, labels


def _is_too_old(package: Package, minor: int) -> bool:
    limits = _NEWEST_PYTHON.get(package.name, ()) if package.version else ()
    return any(Version(package.version) < Version(before) and minor > newest for before, newest in limits)


def _installation_error(subject: str, error: Unavailable, remedy: str) -> FailedPrecondition:
    failed = UnsuitableHost(f"cannot install {subject}: {error}", is_temporary=True)
    failed.add_note(f"{remedy}; `uv python list` shows the available versions")
    failed.add_note(MIRROR_HINT)
    return failed
