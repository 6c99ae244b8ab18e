"""Adds the recovery of a cluster to the leader's operations, and advice about backups to deployments."""

from __future__ import annotations

from typing import Final

from swarmbus.operations.stored.kinds import OperationsPart

PART: Final = OperationsPart(
    kinds={"cluster.recover": f"{__package__}.workflows.recover:RECOVERY"},
    deployment_notice=f"{__package__}.deployment_notices:suggest_backups",
)
