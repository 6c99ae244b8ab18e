"""The plan of a release, and the rules of its checks. Does no I/O."""

from __future__ import annotations

from swarmbus.features.releases.core.chosen_port import PUBLISHED_PORT, find_site, with_chosen_port
from swarmbus.features.releases.core.rollout.limits import SEARCHED_LINES, WATCH_S, get_deadline, list_checked_ports
from swarmbus.features.releases.core.verify_settings import DEFAULT_PATH, parse_check_path
from swarmbus.features.releases.records import (
    HintScope,
    PlanAction,
    ReleasePlan,
    ReleaseState,
    ReleaseStep,
    SettingsReport,
    VariableChanges,
)

__all__ = [
    "DEFAULT_PATH",
    "PUBLISHED_PORT",
    "SEARCHED_LINES",
    "WATCH_S",
    "HintScope",
    "PlanAction",
    "ReleasePlan",
    "ReleaseState",
    "ReleaseStep",
    "SettingsReport",
    "VariableChanges",
    "find_site",
    "get_deadline",
    "list_checked_ports",
    "parse_check_path",
    "with_chosen_port",
]
