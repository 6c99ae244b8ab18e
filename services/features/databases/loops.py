"""Adds the control loops of databases to the leader."""

from __future__ import annotations

from typing import Final

from swarmbus.dispatcher.core.allocator.allocate import Allocator
from swarmbus.dispatcher.core.control_loops import FeatureLoop, LoopsPart
from swarmbus.dispatcher.core.orchestrator.lost_nodes import LostNodeLoop
from swarmbus.features.databases.core.derivation import DatabaseLoop
from swarmbus.features.databases.core.member_replacement import MemberReplacementLoop

PART: Final = LoopsPart(
    # These run before every loop that replaces tasks, so that a replacement has no origin, and follows the new pin.
    loops=(
        # This also runs before the loop that releases the pins of a removed node.
        FeatureLoop(after=LostNodeLoop, create=lambda _new_id, _pinning: DatabaseLoop()),
        FeatureLoop(after=Allocator, create=lambda _new_id, pinning: MemberReplacementLoop(pinning)),
    ),
)
