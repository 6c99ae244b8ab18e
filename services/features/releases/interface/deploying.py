"""Starts a release, from a stack file or from a change of variables."""

from __future__ import annotations

from swarmbus.features.releases.workflows.deploying.deployment import Deployment, SourceDeploySettings
from swarmbus.features.releases.workflows.deploying.variable_changes import predict_release, release_changes
from swarmbus.features.releases.workflows.stack.options import DeployOptions, load_stack, read_stack_file

__all__ = [
    "DeployOptions",
    "Deployment",
    "SourceDeploySettings",
    "load_stack",
    "predict_release",
    "read_stack_file",
    "release_changes",
]
