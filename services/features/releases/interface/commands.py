"""The flags and the output of a command that starts a release."""

from __future__ import annotations

from swarmbus.features.releases.cli.build_flags import with_build_flags
from swarmbus.features.releases.cli.deploy_command import FailurePrinter, create_deployment, show_plan
from swarmbus.features.releases.cli.history import print_releases
from swarmbus.features.releases.cli.stack import add_deploy_wait_flags, add_source_deploy_flags

__all__ = [
    "FailurePrinter",
    "add_deploy_wait_flags",
    "add_source_deploy_flags",
    "create_deployment",
    "print_releases",
    "show_plan",
    "with_build_flags",
]
