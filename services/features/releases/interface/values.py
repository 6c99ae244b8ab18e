"""The plan of a release, and the rules of its checks. Does no I/O."""

from __future__ import annotations

from swarmbus.features.releases.core.rollout.limits import SEARCHED_LINES, WATCH_S, get_deadline, list_checked_ports
from swarmbus.features.releases.core.verify_settings import DEFAULT_PATH, parse_check_path
from swarmbus.features.releases.records import (
    HintScope,
    PlanAction,
    ReleasePlan,
    ReleaseState,
    ReleaseStep,
    SettingsReport,
)

__all__ = [
    "DEFAULT_PATH",
    "SEARCHED_LINES",
    "WATCH_S",
    "HintScope",
    "PlanAction",
    "ReleasePlan",
    "ReleaseState",
    "ReleaseStep",
    "SettingsReport",
    "get_deadline",
    "list_checked_ports",
    "parse_check_path",
]
