"""Adds the control loop for volume moves to the leader."""

from __future__ import annotations

from typing import Final

from swarmbus.dispatcher.core.control_loops import FeatureLoop, LoopsPart
from swarmbus.dispatcher.core.orchestrator.jobs import JobLoop
from swarmbus.features.volume_moves.core.move_loop import VolumeMoveLoop

PART: Final = LoopsPart(loops=(FeatureLoop(after=JobLoop, create=lambda new_id, _: VolumeMoveLoop(new_id)),))
