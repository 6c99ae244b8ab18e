"""Warns if an application's dependencies need a process that it doesn't define."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from swarmbus.features.applications.detection.python import read_dependency_names

_TASK_QUEUES: Final = frozenset({"celery", "rq", "django-rq", "dramatiq", "huey", "arq", "django-q2"})


def warn_about_missing_services(directory: Path, processes: Mapping[str, str]) -> Iterator[str]:
    """Yield warnings about a worker that an application without a stack file seems to need."""
    if set(processes) - {"release"} == {"web"} and (queues := sorted(read_dependency_names(directory) & _TASK_QUEUES)):
        hint = "to run one, create a Procfile with the web line and `worker: COMMAND`"
        yield f"the application uses {queues[0]}, but no worker is deployed\n  hint: {hint}"
