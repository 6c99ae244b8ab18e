"""Describes the last period in which a node was off. It is over, so it isn't an issue."""

from __future__ import annotations

from typing import Final

from swarmbus.kit.model.objects import Node, format_node_name
from swarmbus.kit.model.syntax.time_format import format_age, format_timestamp
from swarmbus.kit.model.typed_data.node_reports import LAST_DOWNTIME
from swarmbus.kit.model.typed_data.report_types import Downtime

RECENT_S: Final = 86400.0


def find_recent_downtime(node: Node, now: float) -> Downtime | None:
    downtime = LAST_DOWNTIME.read(node)
    return downtime if downtime.duration_s and now - downtime.until < RECENT_S else None


def format_downtime(downtime: Downtime) -> str:
    """Return the duration and the period, or an empty string if there was no downtime."""
    if not downtime.duration_s:
        return ""
    period = f"from {format_timestamp(downtime.since)} to {format_timestamp(downtime.until)}"
    return f"{format_age(downtime.duration_s)}, {period}" + (" (its host restarted)" if downtime.has_rebooted else "")


def describe_return(node: Node, downtime: Downtime) -> str:
    return f"node {format_node_name(node)} was off for {format_downtime(downtime)}"
