"""Adds the control loop for the services of cluster backups to the leader."""

from __future__ import annotations

from typing import Final

from swarmbus.dispatcher.core.control_loops import FeatureLoop, LoopsPart
from swarmbus.dispatcher.core.orchestrator.rejoined_nodes import RejoinLoop
from swarmbus.features.recovery.core.service_loop import BackupServiceLoop

# The loop sees the new pins, and removes a job before the orchestrators start its next run.
PART: Final = LoopsPart(loops=(FeatureLoop(after=RejoinLoop, create=lambda new_id, _: BackupServiceLoop(new_id)),))
