"""Ends the eviction of blobs by the image stores of 0.4.0 or earlier, which delete needed blobs to fit a new one.

The agent shuts down such a store as soon as it starts. The leader then replaces the task without counting a failure.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.states import TaskState
from swarmbus.migrations.stored_tasks import execute, has_exited, iter_prepared, read_container

_COMMANDS: Final = frozenset({("swarmctl", "image", "serve"), ("swarmctl", "image", "serve-stacks")})


def upgrade(state_dir: Path) -> None:
    for task_id, prepared in iter_prepared(state_dir):
        if not prepared.has_tasks_group and not has_exited(state_dir, task_id):
            container = read_container(state_dir, task_id)
            if (*container.command, *container.args)[:3] in _COMMANDS:
                _request_shutdown(state_dir, task_id)
    for marker in state_dir.glob("worker/stack-images/*/.uploaded"):
        if not marker.parent.is_symlink():
            marker.unlink()


def _request_shutdown(state_dir: Path, task_id: str) -> None:
    for (stored,) in execute(state_dir, "SELECT task FROM tasks WHERE id = ?", task_id):
        with suppress(ValueError, msgspec.DecodeError):
            task = msgspec.msgpack.decode(stored, type=Task)
            task = replace(task, desired_state=max(task.desired_state, TaskState.SHUTDOWN))
            execute(state_dir, "UPDATE tasks SET task = ? WHERE id = ?", msgspec.msgpack.encode(task), task_id)
