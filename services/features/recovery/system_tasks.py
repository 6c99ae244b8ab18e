"""Defines the system task of cluster backups."""

from __future__ import annotations

from typing import ClassVar

from swarmbus.kit.model.task_declarations import SystemTask


class StateStoreTask(SystemTask, frozen=True, kw_only=True):
    """An idle task, in which the leader runs restic for the cluster state and images."""

    KIND: ClassVar[str] = "state-store"
