"""The parts and providers through which a feature adds images, services, and data to a deployment's plan."""

from __future__ import annotations

from swarmbus.features.releases.workflows.planning.build import (
    DockerfileBuild,
    NodeImage,
    PackagedApp,
    Programs,
    SourceBuild,
    SourceBuildsPart,
)
from swarmbus.features.releases.workflows.planning.plan import DeploymentPlan
from swarmbus.features.releases.workflows.planning.providers import (
    DatabaseSetupPlan,
    ProviderPlan,
    StackState,
    load_setup_provider,
    restore_attachments,
)
from swarmbus.features.releases.workflows.stack.last_applied import follow_fingerprint
from swarmbus.features.releases.workflows.stack.versions import choose_image_tag

__all__ = [
    "DatabaseSetupPlan",
    "DeploymentPlan",
    "DockerfileBuild",
    "NodeImage",
    "PackagedApp",
    "Programs",
    "ProviderPlan",
    "SourceBuild",
    "SourceBuildsPart",
    "StackState",
    "choose_image_tag",
    "follow_fingerprint",
    "load_setup_provider",
    "restore_attachments",
]
