"""Converts a Procfile, as used by honcho and foreman, to a stack file with one service per process type."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from shutil import which
from typing import Final

from swarmbus.kit.errors import InvalidArgument, Problem
from swarmbus.spec.text_files import read_user_file

PROCFILE: Final = "Procfile"
WEB: Final = "web"
RELEASE: Final = "release"
_HEADER: Final = """\
# The commands are in the Procfile. For a website with HTTPS:
#     ports: [{target: 80, published: 443, x-ingress: {host: www.example.org, tls: auto}}]
# For persistent data, remove start-first below and add:
#     volumes: ["data:/data"]
# and at the end of this file:
#     volumes: {data: {}}"""
_LINE: Final = re.compile(r"([A-Za-z0-9_-]+)\s*:\s*(\S.*)")
_COMPOUND_COMMAND: Final = re.compile(r"&&|\|\||[;|]")


def read_procfile(text: str) -> dict[str, str]:
    """Return the commands by process type. Raises InvalidArgument with all errors."""
    processes: dict[str, str] = {}
    problems: list[Problem] = []
    for number, line in enumerate(text.splitlines(), 1):
        if not line.strip() or line.lstrip().startswith("#"):
            continue
        found = _LINE.fullmatch(line.strip())
        if found is None:
            hint = "for example, web: python app.py"
            problems.append(
                Problem(
                    path=f"{PROCFILE}:{number}",
                    reason="must have the form NAME: COMMAND",
                    value=line.strip(),
                    hint=hint,
                )
            )
        elif found[1] in processes:
            problems.append(Problem(path=f"{PROCFILE}:{number}", reason="is a duplicate", value=found[1]))
        else:
            processes[found[1]] = found[2]
    if not processes and not problems:
        problems.append(
            Problem(path=PROCFILE, reason="defines no processes", hint="add a line such as web: python app.py")
        )
    if problems:
        raise InvalidArgument.of(tuple(problems))
    return processes


def parse_procfile_command(line: str) -> tuple[str, ...]:
    """Return the command for a Procfile line.

    A simple command is run with ``exec``, so that it receives the stop signal.
    """
    return "sh", "-c", line if _COMPOUND_COMMAND.search(line) else f"exec env {line}"


def find_procfile_command(directory: Path, process_type: str) -> tuple[str, ...]:
    """Return a process type's command from the directory's Procfile, or () if there is none. Raises InvalidArgument."""
    file = directory / PROCFILE
    line = read_procfile(read_user_file(file, "build")).get(process_type) if file.exists() else None
    return () if line is None else parse_procfile_command(line)


def collect_command_warnings(processes: Mapping[str, str], directory: Path) -> list[str]:
    """Return warnings about commands that wouldn't receive the stop signal, and about local executables without ``./``."""
    found = [
        f"{name}: add exec before the last command, so that it receives the stop signal"
        for name, line in processes.items()
        if _COMPOUND_COMMAND.search(line) and "exec " not in line
    ]
    for name, line in processes.items():
        first = next((token for token in line.split() if "=" not in token), "")
        if first and "/" not in first and (directory / first).is_file() and which(first) is None:
            found.append(f"{name}: {first} is in this directory but not on PATH; use ./{first}")
    return found


def render_stack_file(name: str, processes: Iterable[str], replicas: Mapping[str, int]) -> str:
    """Return a stack file that is equivalent to a Procfile.

    ``replicas`` has the current replica count of each process type. The commands aren't copied, and are still read from
    the Procfile.
    """
    lines = [_HEADER, f"name: {json.dumps(name)}", "services:"]
    for process_type in processes:
        lines += [f"  {process_type}:", "    x-driver: process", "    build: ."]
        if process_type == WEB:
            lines += ['    ports: ["80"]', '    healthcheck: {test: [TCP, "80"], interval: 2s, start_period: 60s}']
        if process_type == RELEASE:
            lines += ["    deploy: {mode: replicated-job, restart_policy: {condition: none}}"]
            continue
        update = "{order: start-first, failure_action: rollback}"
        lines += [f"    deploy: {{replicas: {replicas.get(process_type, 1)}, update_config: {update}}}"]
    return "\n".join(lines) + "\n"
