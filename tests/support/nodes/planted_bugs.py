"""A copy of swarmbus whose dispatcher fails on any service with the label ``bug``, whose value selects the failure.

The bug is in code that reads spec versions, so it outlasts the service for as long as one of its tasks is stored.
"""

from __future__ import annotations

import shutil
from pathlib import Path

from tests.support.paths import ROOT

BUG_LABEL = "bug"
_PLANTED = """

import os, re, signal, time
from swarmbus.dispatcher.core.orchestrator.task_reaper import TaskReaper as _Reap
from swarmbus.dispatcher.core.planning.time_slicing import run_to_completion
from swarmbus.dispatcher.core.local_volumes import requests as _volumes


def _fail(template, bug):
    if bug == "crash":
        raise ZeroDivisionError
    if bug == "stall":
        re.fullmatch(r"\\d+" * 20 + "x", "1" * 100)
    if bug == "deadlock":
        os.read(os.pipe()[0], 1)
    if bug == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if bug == "memory":  # stands in for the kernel's OOM killer
        hoard, end = [], time.thread_time() + 2
        while time.thread_time() < end:
            hoard.append(str(sum(range(50_000))) * 5_000)
        os.kill(os.getpid(), signal.SIGKILL)
    while bug == "endless pass":
        sum(range(50_000))
        yield


def _visit(view, prefix=""):
    for service_id in {task.service_id for task in view.tasks.values()}:
        for template in view.get_spec_versions(service_id).values():
            bug = template.annotations.labels.get("bug", "")
            if bug.startswith(prefix):
                yield from _fail(template, bug.removeprefix(prefix))


def _load(self, view, load=_Reap.load):
    yield from _visit(view)
    keys = load(self, view)
    return keys if isinstance(keys, list) else (yield from keys)


def _plan(self, view, keys, now, plan=TaskStatusLoop.plan):
    yield from _visit(view)
    result = plan(self, view, keys, now)
    return (yield from result) if hasattr(result, "send") else result


def _list_volumes(state, filters, list_volumes=_volumes.list_with_backups):
    run_to_completion(_visit(state, "read "))
    return list_volumes(state, filters)


_Reap.load, TaskStatusLoop.plan, _volumes.list_with_backups = _load, _plan, _list_volumes
"""


def copy_with_bugs(directory: Path) -> Path:
    """Create the copy in a directory, and return the directory for ``SwarmNode.source``."""
    package = directory / "swarmbus"
    shutil.copytree(ROOT / "services", package)
    with (package / "dispatcher" / "shell" / "term.py").open("a") as file:
        file.write(_PLANTED)
    return directory
