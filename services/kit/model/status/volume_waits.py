"""The status of a task that doesn't start because something outside the cluster may be writing to its volume.

The agent reports it as the task's error, which ``service ps`` and clients of every release show. The dispatcher reads
it back for ``swarmctl why``. A status field would be simpler, but managers of earlier releases couldn't store it.
"""

from __future__ import annotations

import re

from swarmbus.kit.model.objects import TaskStatus
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.value import Value

_TASK_ERROR = re.compile(r"waiting for exclusive access to volume (\S+): (.*); to fix: (.*)", re.DOTALL)


class VolumeWait(Value, frozen=True, kw_only=True):
    """Why a task can't have exclusive access to a volume."""

    volume: str
    cause: str
    remedy: str

    @property
    def waits_for(self) -> str:
        return f"exclusive access to volume {self.volume}: {self.cause}"

    @property
    def task_error(self) -> str:
        """The error of a task that waits. Other releases parse this format."""
        return f"waiting for {self.waits_for}; to fix: {self.remedy}"

    @property
    def copy_error(self) -> str:
        """The error of a backup, restore, or move, which fails instead of waiting."""
        return f"cannot get {self.waits_for}; to fix: {self.remedy}"


def get_volume_wait(status: TaskStatus) -> VolumeWait | None:
    """Return the wait that a task's status reports, if any."""
    found = _TASK_ERROR.fullmatch(status.error) if status.state is TaskState.STARTING else None
    return None if found is None else VolumeWait(volume=found[1], cause=found[2], remedy=found[3])
