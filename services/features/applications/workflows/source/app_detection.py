"""Finds the definition of the application in a directory: its stack file, its Procfile, or a detected command."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from swarmbus.features.applications.builders.python.project_files import find_dependency_file
from swarmbus.features.applications.core.build_hints import format_subdirectory_command
from swarmbus.features.applications.detection.command_tokens import list_command_tokens
from swarmbus.features.applications.detection.detection import list_nested_applications, list_start_commands
from swarmbus.features.applications.detection.dockerfile import DEFAULT_PORT, DOCKERFILE, find_exposed_port
from swarmbus.features.applications.detection.go import GO_MOD
from swarmbus.features.applications.detection.node import PACKAGE_JSON
from swarmbus.features.applications.detection.other_languages import (
    PROCFILE_EXAMPLES,
    OtherLanguage,
    find_other_language,
)
from swarmbus.features.applications.detection.procfile import (
    PACKAGES,
    PROCFILE,
    WEB,
    read_build_command,
    read_packages,
    read_procfile_lines,
    read_procfile_processes,
)
from swarmbus.features.applications.detection.python import DEPENDENCY_FILES, find_supplied_servers
from swarmbus.features.applications.detection.source_tree import StartCommand, find_source_files, list_parents
from swarmbus.features.applications.detection.static_site import MKDOCS, SERVE
from swarmbus.features.applications.workflows.source.stack_files import (
    default_stack_name,
    read_own_stack_file,
)
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.port_responses import PORT_HINT
from swarmbus.kit.runtime.host.executable_headers import read_binary_platform
from swarmbus.spec.text_files import read_user_file

DETECTED: Final = "the detected settings"
"""Takes the place of the file name for an application that has neither a Procfile nor a stack file."""
_MISSPELLED_PROCFILES: Final = frozenset({"procfile", "procfile.txt"})


class AppDefinition(NamedTuple):
    """The file that defines how to run a directory."""

    file: str
    text: str
    programs: Mapping[str, str]
    """The commands of a Procfile by process name. Empty for a stack file."""
    notes: tuple[str, ...] = ()
    """Lines that report what was detected."""
    container_port: int = 0
    """The port of the image that the Dockerfile builds, or 0 if the Dockerfile isn't used."""
    used_variables: Mapping[str, str] = frozendict()
    """The application variables that ``text`` was generated from."""
    detection: tuple[str, ...] = ()
    """The notes that only state what was detected. A deployment prints them if they have changed."""


def read_app_definition(directory: Path) -> AppDefinition | None:
    """Return the directory's stack file or Procfile, or None if it has neither. Raises InvalidArgument."""
    if found := read_own_stack_file(directory):
        return AppDefinition(*found, {})
    if processes := read_procfile_processes(directory):
        notes = _note_missing_packages(directory)
        return AppDefinition(PROCFILE, "", processes, notes, detection=notes)
    for each in directory.iterdir():
        if each.name != PROCFILE and each.name.lower() in _MISSPELLED_PROCFILES:
            raise InvalidArgument.at(each.name, f"must be named {PROCFILE}", hint=f"run `mv {each.name} {PROCFILE}`")
    return None


def needs_other_language(directory: Path, processes: Mapping[str, str]) -> bool:
    """Return whether a Procfile runs code that neither a toolchain nor the Procfile's own build line prepares."""
    if (other := find_other_language(directory)) is None or read_build_command(directory):
        return False
    if PACKAGES not in processes and read_packages(directory):
        return False
    tokens = list_command_tokens(directory, processes.values())
    if any(
        os.path.isfile(directory / each) and read_binary_platform(directory / each)
        for each in tokens
        if not each.startswith(("/", "../"))
    ):
        return False
    if _runs_language(other[0], tokens):
        return True
    is_claimed = any((directory / name).exists() for name in (*DEPENDENCY_FILES, GO_MOD, PACKAGE_JSON))
    return not is_claimed and not any(SERVE in line for line in processes.values())


def detect_app_definition(directory: Path, no_docker: str, *, has_packages: bool = False) -> AppDefinition:
    """Return the definition of an application that has no stack file, and no Procfile that runs as native processes.

    A Dockerfile takes precedence, unless ``no_docker`` gives a reason not to use it. Raises InvalidArgument, with the
    Procfile line to add, if no single command is certain. ``has_packages`` is set if a variable lists Python packages.
    """
    has_dockerfile = (directory / DOCKERFILE).is_file()
    processes = read_procfile_processes(directory)
    if has_dockerfile and not no_docker:
        return _define_container(directory, processes)
    found = [] if processes else list_start_commands(directory)
    if not any(each.is_certain for each in found) and (other := find_other_language(directory)):
        raise _build_other_language_error(directory, *other, no_docker if has_dockerfile else "")
    is_in_module = any((each / GO_MOD).exists() for each in (directory, *list_parents(directory.absolute())))
    if not found and not is_in_module and any(directory.glob("*.go")):
        hint = f"run `go mod init {default_stack_name(directory) or 'app'} && go mod tidy`"
        raise InvalidArgument.at(GO_MOD, "is required to build a Go application", hint=hint)
    if has_dockerfile and not found:
        hint = (
            f"install Docker on this computer and on the nodes, or create a {PROCFILE} with the line `{WEB}: COMMAND`"
        )
        raise InvalidArgument.at(DOCKERFILE, f"cannot be used, because {no_docker}", hint=hint)
    if len(found) != 1 or not found[0].is_certain:
        raise _build_missing_procfile_error(directory, found)
    kind, line, warnings, _, process, _ = found[0]
    needs_packages = not has_packages and (find_supplied_servers([line]) or kind in {"Streamlit", "Gradio", MKDOCS})
    if needs_packages and find_dependency_file(directory.resolve(), is_site=kind == MKDOCS, commands=[line]) is None:
        raise _build_missing_requirements_error(directory, kind)
    notes = [f"detected {kind}; using this {PROCFILE} line:", f"  {process}: {line}"]
    if has_dockerfile:
        notes.append(f"the {DOCKERFILE} is not used, because {no_docker}")
    return AppDefinition(
        DETECTED, "", {process: line}, (*notes, *(f"warning: {each}" for each in warnings)), detection=tuple(notes)
    )


def _define_container(directory: Path, processes: Mapping[str, str]) -> AppDefinition:
    exposed = find_exposed_port(read_user_file(directory / DOCKERFILE, "deploy"))
    port = exposed or DEFAULT_PORT
    notes = [f"detected a {DOCKERFILE}; running its image with PORT={port}"]
    if exposed is None:
        notes.append(f"warning: the {DOCKERFILE} has no EXPOSE line; add one if the application ignores PORT")
    if WEB in processes:
        notes.append(f"{WEB} runs the image's command instead of its line in the {PROCFILE}")
    return AppDefinition(DOCKERFILE, "", processes or {WEB: ""}, tuple(notes), port, detection=(notes[0],))


def _build_other_language_error(
    directory: Path, language: OtherLanguage, manifest: str, no_docker: str
) -> InvalidArgument:
    """Return the error for a language that isn't built. ``no_docker`` is empty if there is no Dockerfile."""
    reason = f"this is a {language.name} application, so its {PROCFILE} must specify its packages and commands"
    if no_docker:
        reason += f"; its {DOCKERFILE} cannot be used, because {no_docker}"
    other = "install Docker on this computer and on the nodes" if no_docker else f"add a {DOCKERFILE}"
    return InvalidArgument.at(manifest, reason, hint=f"{_suggest_procfile_lines(directory, manifest)}\n    or, {other}")


def _suggest_procfile_lines(directory: Path, manifest: str) -> str:
    # The programs that Heroku's buildpacks add, such as heroku-php-apache2, aren't available.
    present = {name for name, line in read_procfile_lines(directory).items() if "heroku-php-" not in line}
    example = PROCFILE_EXAMPLES.get(manifest, ("packages: CONDA-FORGE-PACKAGE...", "build: COMMAND", "web: COMMAND"))
    present -= set() if read_packages(directory) else {PACKAGES}
    lines = "".join(f"\n      {each}" for each in example if each.partition(":")[0] not in present)
    return f"put these lines in the {PROCFILE}, replacing any with the same name:{lines}"


def _note_missing_packages(directory: Path) -> tuple[str, ...]:
    """Return a note if a Procfile runs a language that it doesn't list. That works if the hosts have the language."""
    lines, other = read_procfile_lines(directory), find_other_language(directory)
    if other is None or other[1] not in PROCFILE_EXAMPLES or PACKAGES in lines:
        return ()
    if not _runs_language(other[0], list_command_tokens(directory, lines.values())):
        return ()
    return (f"note: unless the hosts have {other[0].name}, {_suggest_procfile_lines(directory, other[1])}",)


def _runs_language(language: OtherLanguage, tokens: Iterable[str]) -> bool:
    return any(re.fullmatch(f"(?:.*/)?(?:{language.programs})", each) for each in tokens)


def _build_missing_requirements_error(directory: Path, framework: str) -> InvalidArgument:
    nested = [each for each in find_source_files(directory, ".txt") if each.name.startswith("requirements")]
    content = f"the line `-r {nested[0]}`" if nested else f"one line for each package, such as `{framework.lower()}`"
    return InvalidArgument.at(
        str(directory.absolute()),
        f"detected {framework}, but this directory has no file that lists the Python dependencies",
        hint=f"create requirements.txt with {content}",
    )


def _build_missing_procfile_error(directory: Path, candidates: Sequence[StartCommand]) -> InvalidArgument:
    if len(candidates) > 1:
        reason, hint = "there are several ways to start the application", "one of these lines"
        if len({each.process for each in candidates}) > 1:
            hint = "one of these lines for each process"
    elif candidates:
        reason, hint = f"the start command is uncertain (detected {candidates[0].kind})", "a line like this"
    else:
        known = [name for name in (*DEPENDENCY_FILES, PACKAGE_JSON, GO_MOD) if (directory / name).exists()]
        reason = f"no start command was detected for {known[0]}" if known else "no supported application was detected"
        hint = f"the command that starts your server, or `{SERVE} DIRECTORY` for a site"
    suggested = [each for each in candidates or [StartCommand("", "COMMAND")] if each.line]
    lines = "".join(f"\n      {each.process}: {each.line}" for each in suggested)
    hints = [each.remedy for each in candidates if each.remedy and (len(candidates) == 1 or not each.line)]
    if not candidates and (nested := list_nested_applications(directory)):
        commands = ", or ".join(f"`{format_subdirectory_command(each)}`" for each in nested)
        hints.append(f"if the application is in a subdirectory, run {commands}")
    if lines:
        hints.append(
            f"create a file named {PROCFILE} with {hint}:{lines}\n    {PORT_HINT}; if it isn't a server, name the line `worker`"
        )
    return InvalidArgument.at(
        str(directory.absolute()),
        f"no {PROCFILE} or stack file found, and {reason}",
        hint="\n    otherwise, ".join(hints),
    )
