"""Starts a release, from a stack file or from a change of variables."""

from __future__ import annotations

from swarmbus.features.releases.workflows.deploying.build_release import release_build
from swarmbus.features.releases.workflows.deploying.deployment import Deployment, SourceDeploySettings
from swarmbus.features.releases.workflows.deploying.process_changes import (
    plan_process_changes,
    release_process_changes,
)
from swarmbus.features.releases.workflows.deploying.repeated_notices import select_new_notices
from swarmbus.features.releases.workflows.deploying.sharing import release_sharing
from swarmbus.features.releases.workflows.deploying.variable_changes import predict_release, release_changes
from swarmbus.features.releases.workflows.stack.options import DeployOptions, load_stack, read_stack_file

__all__ = [
    "DeployOptions",
    "Deployment",
    "SourceDeploySettings",
    "load_stack",
    "plan_process_changes",
    "predict_release",
    "read_stack_file",
    "release_build",
    "release_changes",
    "release_process_changes",
    "release_sharing",
    "select_new_notices",
]
