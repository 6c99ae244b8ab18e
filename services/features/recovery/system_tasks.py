"""Defines the system task of cluster backups."""

from __future__ import annotations

from typing import ClassVar

from swarmbus.kit.model.task_declarations import SystemTask


class StateStoreTask(SystemTask):
    """The only task with the destination's credentials. It serves the other tasks, and runs the leader's requests."""

    KIND: ClassVar[str] = "state-store"
