"""Adds the control loop for volume moves to the leader."""

from __future__ import annotations

from typing import Final

from swarmbus.dispatcher.core.base.rules_part import FeatureLoop, RulesPart
from swarmbus.dispatcher.core.orchestrator.jobs import JobLoop
from swarmbus.features.volume_moves.core.move_loop import VolumeMoveLoop

PART: Final = RulesPart(loops=(FeatureLoop(after=JobLoop, create=lambda new_id, _: VolumeMoveLoop(new_id)),))
