"""Adds the control loops for volume backups and restores to the leader."""

from __future__ import annotations

from typing import Final

from swarmbus.dispatcher.core.control_loops import FeatureLoop, LoopsPart
from swarmbus.dispatcher.core.orchestrator.jobs import JobLoop
from swarmbus.dispatcher.core.orchestrator.rejoined_nodes import RejoinLoop
from swarmbus.features.volume_backups.core.backup_loop import VolumeBackupLoop
from swarmbus.features.volume_backups.core.restore_loop import VolumeRestoreLoop

PART: Final = LoopsPart(
    loops=(
        # Changes a pin before tasks are placed, and sees every node that returns.
        FeatureLoop(after=RejoinLoop, create=lambda _, pinning: VolumeRestoreLoop(pinning)),
        FeatureLoop(after=JobLoop, create=lambda new_id, _: VolumeBackupLoop(new_id)),
    ),
)
