"""Verifies services, and defines the part that extends the checks. The leader loads this module."""

from __future__ import annotations

from swarmbus.features.releases.core.rollout.events import SettingsTarget
from swarmbus.features.releases.workflows.rollout.adoption import record_migration, roll_out_specs
from swarmbus.features.releases.workflows.rollout.checks_part import ReleaseChecksPart
from swarmbus.features.releases.workflows.rollout.failure_reports import describe_exit
from swarmbus.features.releases.workflows.rollout.http_check import check_port_once
from swarmbus.features.releases.workflows.rollout.observer import DeploymentObserver

__all__ = [
    "DeploymentObserver",
    "ReleaseChecksPart",
    "SettingsTarget",
    "check_port_once",
    "describe_exit",
    "record_migration",
    "roll_out_specs",
]
