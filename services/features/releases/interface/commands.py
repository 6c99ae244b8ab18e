"""The flags and the output of a command that starts a release."""

from __future__ import annotations

from swarmbus.features.releases.cli.deploy_command import (
    FailurePrinter,
    create_deployment,
    report_deployment,
    report_outcome,
    report_settings,
    show_plan,
)
from swarmbus.features.releases.cli.stack import (
    add_deploy_wait_flags,
    add_drop_settings_flag,
    add_shared_plan_flags,
    add_ttl_flag,
    add_unset_variables_flag,
)

__all__ = [
    "FailurePrinter",
    "add_deploy_wait_flags",
    "add_drop_settings_flag",
    "add_shared_plan_flags",
    "add_ttl_flag",
    "add_unset_variables_flag",
    "create_deployment",
    "report_deployment",
    "report_outcome",
    "report_settings",
    "show_plan",
]
