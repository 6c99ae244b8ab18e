"""Holds the input data that is used to detect cluster problems that need a user's attention."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec import Struct

from swarmbus.dispatcher.core.control.diagnosis.placement import PlacementAnalyzer
from swarmbus.dispatcher.core.planning.control_loop import Key, PlannerView
from swarmbus.dispatcher.core.planning.rejected_writes import RejectedWrite
from swarmbus.kit.messages.diagnosis import Finding
from swarmbus.kit.messages.routes import PortProblem
from swarmbus.kit.messages.session import DiskUsage
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.state.state import StoreState


class IssueContext(Struct, frozen=True, kw_only=True):
    state: StoreState
    """The stored state, which determines whether an object has an issue."""
    view: PlannerView
    """The state as the leader's control loops see it, which is used to find the cause of an issue."""
    now: float
    placements: PlacementAnalyzer
    gateways: Mapping[NodeId, Sequence[PortProblem]] = {}
    """The port problems that each node's gateway reported. Only the leader has them."""
    rejections: Mapping[Key, RejectedWrite] = {}
    """The writes that the store rejected. Only the leader has them."""
    disks: Mapping[NodeId, Sequence[DiskUsage]] = {}
    """The disk space that each node reported. Only the leader has it."""


def format_finding(finding: Finding) -> str:
    """Format a finding as one sentence."""
    nothing, _, why = finding.waits_for.partition("nothing: ")
    return f"{finding.about}: {why}" if why and not nothing else f"{finding.about} waits for {finding.waits_for}"
