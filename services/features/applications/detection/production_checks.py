"""Finds signs in an application's source that a deployment will run, but not as its user expects."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Final

from swarmbus.features.applications.detection.command_tokens import list_command_tokens
from swarmbus.features.applications.detection.python import find_unstarted_bot, read_dependency_names
from swarmbus.features.applications.detection.source_tree import read_optional_text

_TASK_QUEUES: Final = frozenset({"celery", "rq", "django-rq", "dramatiq", "huey", "arq", "django-q2"})


def warn_about_missing_services(directory: Path, processes: Mapping[str, str]) -> Iterator[str]:
    """Yield warnings about a worker that an application without a stack file seems to need."""
    if set(processes) - {"release"} == {"web"}:
        hint = "\n  hint: to run one, create a Procfile with the web line and `worker: {}`"
        if processes["web"] and (
            bot := find_unstarted_bot(directory, list_command_tokens(directory, processes.values()))
        ):
            yield "the application has a bot, but only its web process is deployed" + hint.format(bot)
        elif queues := sorted(read_dependency_names(directory) & _TASK_QUEUES):
            yield f"the application uses {queues[0]}, but no worker is deployed" + hint.format("COMMAND")


def warn_about_debug_mode(directory: Path, tokens: Collection[str]) -> Iterator[str]:
    """Yield a warning if the commands with these tokens start Flask's debugger. A release checks Django's settings."""
    for name in sorted(each for each in tokens if each.endswith(".py")):
        if re.search(r"(?m)^[^#\n]*\.run\(.*\bdebug\s*=\s*True", read_optional_text(directory / name)):
            yield f"{name} starts its server with debug=True, so error pages show source code and settings to every visitor"
