"""Runs the disk steps of ``swarmbus.migrations``."""

from __future__ import annotations

from pathlib import Path

from swarmbus.kit.runtime.log import Log
from swarmbus.migrations import steps


def migrate_state_directory(state_dir: Path) -> None:
    """Call this with the directory's lock, while none of the node's children run.

    Every step runs at every start, because the node may have returned to 0.5.0 in between. A step that fails doesn't
    stop the node, which must also start on a full disk.
    """
    for number, step in enumerate(steps.STEPS, 1):
        if isinstance(step, steps.DiskStep):
            try:
                step.upgrade(state_dir)
            except OSError as error:
                hint = "fix the cause, and then restart the node"
                Log("migrations").error(
                    "failed to migrate the state directory", step=number, cause=str(error), hint=hint
                )
