"""Reads pip's requirements files into one list that doesn't depend on the working directory or the environment."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from msgspec import Struct, field
from packaging.requirements import InvalidRequirement, Requirement
from packaging.utils import canonicalize_name

from swarmbus.kit.errors import InvalidArgument
from swarmbus.spec.text_files import read_user_file

INCLUDED_FILES_MAX: Final = 100
_OPTION: Final = re.compile(r"(--[a-z-]+|-[a-zA-Z])[ \t=]*(.*)")
_LONG_OPTIONS: Final = {"-r": "--requirement", "-c": "--constraint", "-e": "--editable", "-f": "--find-links"}
_COMMENT: Final = re.compile(r"(^|\s)#.*")
_QUOTED: Final = re.compile(r"""(["'])([^"']+)\1""")
"""Matches a requirement that was copied from a shell command."""
_VARIABLE: Final = re.compile(r"\$\{([A-Z0-9_]+)\}")
_HASH: Final = re.compile(r"\s--hash[= ]\s*(\S+)")
_LOCAL_PATH: Final = re.compile(
    r"(?:[\w.-]+(?P<before>\[[^]]*\])?\s*@\s*)?(?P<scheme>file:(?://)?)?(?P<path>[^;\[#]+?)(?:#egg=[\w.-]+)?"
    r"(?P<after>\[[^]]*\])?\s*(?P<marker>;.*)?"
)
_ARCHIVES: Final = (".whl", ".tar.gz", ".zip", ".tgz", ".tar.bz2")
_FROZEN_ELSEWHERE: Final = re.compile(
    r"(?i)(pywin32|pypiwin32|pywinpty|windows[-_]curses|twisted[-_]iocpsupport|pyobjc[\w-]*|python[-_]magic[-_]bin"
    r"|tensorflow[-_](?:intel|macos|metal))"
    r"\s*([=<>~][^;]*)?|pkg[-_]resources==0\.0\.0"
)
"""Matches a line that ``pip freeze`` writes on Windows, macOS, or an old Ubuntu, and that no node can install."""
_CONDA_BUILD: Final = re.compile(r"([\w.-]+) @ file:///\S*_\d{10,}/work\b\S*")
"""Matches the line that ``pip freeze`` writes for a conda package, with the directory in which it was built."""


class RequirementList(Struct, kw_only=True):
    """Requirements for uv to resolve."""

    lines: list[str] = field(default_factory=list)
    constraints: list[str] = field(default_factory=list)
    options: list[str] = field(default_factory=list)
    """Lines that configure where packages come from. They can contain credentials."""
    directories: list[tuple[Path, str]] = field(default_factory=list)
    """Required local projects, each with its extras and marker."""
    project: Path | None = None
    """A directory whose pyproject.toml lists further requirements."""
    local_files: list[Path] = field(default_factory=list)
    """The archives and ``--find-links`` directories on this host that the requirements refer to."""
    hashes: dict[str, list[str]] = field(default_factory=dict)
    """The allowed digests of each package's files."""
    excluded: list[str] = field(default_factory=list)
    """Packages to leave out, together with their dependencies."""
    is_complete: bool = False
    """Whether the list already includes all indirect dependencies."""

    def add(self, line: str, base: Path, where: str) -> None:
        """Add one requirement, in which a relative path starts at ``base``. Raises InvalidArgument."""
        digests = _HASH.findall(line)
        line = _HASH.sub("", line).strip()
        if digests and (parsed := parse_requirement(line)) is not None:
            self.hashes.setdefault(canonicalize_name(parsed.name), []).extend(digests)
        local = _LOCAL_PATH.fullmatch(line)
        if local is None or not (local["scheme"] or _is_path(local["path"])):
            self.lines.append(line)
            return
        path = (base / local["path"].replace("%20", " ")).resolve()
        suffix = f"{local['before'] or local['after'] or ''} {local['marker'] or ''}".rstrip()
        if path.is_dir():
            self.directories.append((path, suffix))
        elif path.is_file():
            self.local_files.append(path)
            self.lines.append(f"{path.as_uri()}{suffix}")
        else:
            hint = "correct the path, or require the package by name and version"
            raise InvalidArgument.at(where, "refers to a path that does not exist", local["path"], hint)

    def list_unpinned_packages(self) -> list[str]:
        """Return the required packages that neither a requirement nor a constraint pins to a version."""
        required, constrained = (list(filter(None, map(parse_requirement, x))) for x in (self.lines, self.constraints))
        pinned = {canonicalize_name(each.name) for each in (*required, *constrained) if _is_pinned(each)}
        return [name for name in dict.fromkeys(canonicalize_name(each.name) for each in required) if name not in pinned]


def parse_requirement(line: str) -> Requirement | None:
    """Parse a named requirement. Return None for anything else, such as a URL, which uv validates."""
    try:
        return Requirement(line)
    except InvalidRequirement:
        return None


def read_requirements_file(file: Path, directory: Path) -> RequirementList:
    """Read a requirements file and the files that it includes. Package paths start at ``directory``, as with pip.

    Raises InvalidArgument.
    """
    found = RequirementList()
    pending = [(file.resolve(), False, file.name)]
    for current, is_constraint, origin in pending:  # The loop appends the included files.
        for number, line in _iter_logical_lines(read_user_file(current, origin)):
            where = f"{current.name}:{number}"
            line = expand_variables(line, where)
            line = quoted[2] if (quoted := _QUOTED.fullmatch(line)) else line
            option = _OPTION.fullmatch(line)
            name, value = (_LONG_OPTIONS.get(option[1], option[1]), option[2].strip("\"'")) if option else ("", line)
            if name in {"--requirement", "--constraint"} and "://" not in value:
                included = ((current.parent / value).resolve(), name == "--constraint")
                if included not in (each[:2] for each in pending):
                    pending.append((*included, where))
                if len(pending) > INCLUDED_FILES_MAX:
                    raise InvalidArgument.at(where, f"includes more than {INCLUDED_FILES_MAX} files")
            elif name in {"--requirement", "--constraint"}:
                found.lines.append(line)
            elif name not in {"", "--editable"}:
                _add_option(found, name, value, (current.parent, directory))
            elif not name and value.startswith(("'", '"')):
                raise InvalidArgument.at(where, "starts with a quotation mark", hint="remove the quotation marks")
            elif is_constraint:
                found.constraints.append(_HASH.sub("", line).strip())
            elif conda := _CONDA_BUILD.fullmatch(value):
                found.add(conda[1], directory, where)
            elif not _FROZEN_ELSEWHERE.fullmatch(value):
                is_bare_path = name == "--editable" and ":" not in value and not value.startswith((".", "/"))
                found.add(f"./{value}" if is_bare_path else value, directory, where)
    return found


def expand_variables(text: str, where: str) -> str:
    """Replace ``${NAME}`` with the deployer's variable, as pip does. Raises InvalidArgument if it isn't set."""
    for name in _VARIABLE.findall(text):
        if name not in os.environ:
            raise InvalidArgument.at(where, f"uses the variable {name}, which is not set", hint=f"export {name}")
    return _VARIABLE.sub(lambda found: os.environ[found[1]], text)


def _add_option(found: RequirementList, name: str, value: str, bases: tuple[Path, Path]) -> None:
    """Add an option, whose value can be a directory on this host, relative to one of ``bases``."""
    is_location = name in {"--find-links", "-i", "--index-url", "--extra-index-url"}
    if is_location and not re.match(r"https?://", value):
        relative = re.sub(r"^file:(//)?", "", value)
        path = ((bases[0] if (bases[0] / relative).exists() else bases[1]) / relative).resolve()
        found.local_files.append(path)
        value = path.as_uri()
    found.options.append(f"{name} {value}".strip())


def _iter_logical_lines(text: str) -> Iterator[tuple[int, str]]:
    """Yield each line that isn't empty with its number, after removing comments and joining continued lines."""
    joined, first = "", 0
    for number, line in enumerate([*text.splitlines(), ""], 1):
        content = _COMMENT.sub("", line).strip()
        joined, first = f"{joined} {content.removesuffix(chr(92))}".strip(), first or number
        if not content.endswith("\\"):
            if joined:
                yield first, joined
            joined, first = "", 0


def _is_path(text: str) -> bool:
    return ":" not in text and (text.startswith(".") or "/" in text or text.endswith(_ARCHIVES))


def _is_pinned(requirement: Requirement) -> bool:
    exact = (each for each in requirement.specifier if each.operator in {"==", "==="})
    return bool(requirement.url) or any("*" not in each.version for each in exact)
