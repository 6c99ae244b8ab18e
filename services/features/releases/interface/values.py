"""The plan of a release, and the rules of its checks. Does no I/O."""

from __future__ import annotations

from swarmbus.features.releases.core.build_log import mask_secrets
from swarmbus.features.releases.core.commits import find_code_release, format_commit
from swarmbus.features.releases.core.rollout.limits import SEARCHED_LINES, WATCH_S, get_deadline, list_checked_ports
from swarmbus.features.releases.core.verify_settings import DEFAULT_PATH, VERIFY_LABEL_PREFIX, parse_check_path
from swarmbus.features.releases.records import (
    HintScope,
    PlanAction,
    Release,
    ReleasePlan,
    ReleaseState,
    ReleaseStep,
    SettingsReport,
    decode_releases,
    find_current_release,
    get_release_stack,
)

__all__ = [
    "DEFAULT_PATH",
    "SEARCHED_LINES",
    "VERIFY_LABEL_PREFIX",
    "WATCH_S",
    "HintScope",
    "PlanAction",
    "Release",
    "ReleasePlan",
    "ReleaseState",
    "ReleaseStep",
    "SettingsReport",
    "decode_releases",
    "find_code_release",
    "find_current_release",
    "format_commit",
    "get_deadline",
    "get_release_stack",
    "list_checked_ports",
    "mask_secrets",
    "parse_check_path",
]
