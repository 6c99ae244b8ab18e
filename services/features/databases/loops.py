"""Adds the control loops of databases to the leader."""

from __future__ import annotations

from typing import Final

from swarmbus.dispatcher.core.allocator.allocate import Allocator
from swarmbus.dispatcher.core.control_loops import FeatureLoop, LoopsPart
from swarmbus.features.databases.core.first_start import FirstStartLoop
from swarmbus.features.databases.core.member_replacement import MemberReplacementLoop

PART: Final = LoopsPart(
    # These run before every loop that replaces tasks, so that a replacement has no origin, and follows the new pin.
    loops=(
        FeatureLoop(after=Allocator, create=lambda _new_id, _pinning: FirstStartLoop()),
        FeatureLoop(after=Allocator, create=lambda _new_id, pinning: MemberReplacementLoop(pinning)),
    ),
)
