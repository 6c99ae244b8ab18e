"""The steps around the deployment of a whole stack: admission, expiry, rollback, and the Python API's results."""

from __future__ import annotations

from swarmbus.features.releases.workflows.deploy import AS_BEFORE, DeployResult, create_api_deployment
from swarmbus.features.releases.workflows.planning.admission import admit_plan
from swarmbus.features.releases.workflows.previews.hostnames import check_hostnames
from swarmbus.features.releases.workflows.previews.ttl import with_expiry
from swarmbus.features.releases.workflows.rollback.rollback import roll_back_stack
from swarmbus.features.releases.workflows.rollback.rollback_target import (
    has_only_failed,
    report_rejection,
)

__all__ = [
    "AS_BEFORE",
    "DeployResult",
    "admit_plan",
    "check_hostnames",
    "create_api_deployment",
    "has_only_failed",
    "report_rejection",
    "roll_back_stack",
    "with_expiry",
]
