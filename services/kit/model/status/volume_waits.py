"""The status of a task that doesn't start because something outside the cluster may be writing to its volume.

The agent reports it as the task's error, which ``service ps`` shows.
"""

from __future__ import annotations

from swarmbus.kit.model.status.reasons import Reason, ReasonCode
from swarmbus.kit.model.value import Value


class VolumeWait(Value):
    """Why a task can't have exclusive access to a volume."""

    volume: str
    cause: str
    remedy: str
    """Text without ``commands``, because the leader can't verify the container or process that a worker names."""

    @property
    def waits_for(self) -> str:
        return f"exclusive access to volume {self.volume}: {self.cause}"

    @property
    def reason(self) -> Reason:
        """The reason of a task that waits."""
        return Reason(code=ReasonCode.VOLUME_IN_USE, subject=self.volume, detail=self.cause, remedy=self.remedy)

    @property
    def copy_error(self) -> str:
        """The error of a backup, restore, or move, which fails instead of waiting."""
        return f"cannot get {self.waits_for}; to fix: {self.remedy}"
