"""Declares the stored operation that prepares a deployment's release, and starts it. See ``preparation.py``.

The dispatcher imports this module, so it loads neither the planner nor the parser.
"""

from __future__ import annotations

from typing import Final

from swarmbus.client.api_part import import_attribute
from swarmbus.kit.model.stored_operations import OperationScope
from swarmbus.kit.model.value import Value
from swarmbus.operations.context import Context
from swarmbus.operations.stored.kinds import Journal, OperationKind

TIMEOUT_S: Final = 3600.0
PROVIDER_TIMEOUT_S: Final = 7 * 86400.0
"""The timeout of a deployment that changes a provided object, which can copy all data of a database."""


class PackedDeployment(Value):
    stack: str
    request_id: str
    """The request ID of both the operation and its release."""
    changes_provided: bool = False
    request: bytes
    """A compressed ``DeploymentRequest``. It has the values of secrets."""


class ObjectChange(Value):
    verb: str
    noun: str
    name: str


class DeploymentProgress(Value):
    """The checkpoint and the result of the operation. It has only names and IDs."""

    provided: tuple[ObjectChange, ...] = ()
    payloads: tuple[ObjectChange, ...] = ()
    trusted: tuple[tuple[str, str], ...] = ()
    """The type and name of each secret and config that becomes admin-only."""
    version_ids: tuple[str, ...] = ()
    """The versions that those may have after the release."""
    number: int = 0
    """The number of the release."""


def _describe(packed: PackedDeployment) -> OperationScope:
    return OperationScope(
        title=f"preparation of a release of {packed.stack}",
        subjects=(),
        stack=packed.stack,
        timeout_s=PROVIDER_TIMEOUT_S if packed.changes_provided else TIMEOUT_S,
        is_deployment=True,
    )


async def _run(context: Context, packed: PackedDeployment, journal: Journal[DeploymentProgress]) -> DeploymentProgress:
    progress: DeploymentProgress = await import_attribute(f"{__package__}.preparation:run_on_leader")(
        context, packed, journal
    )
    return progress


DEPLOYMENT: Final = OperationKind(
    name="stack.deploy",
    arguments=PackedDeployment,
    checkpoint=DeploymentProgress,
    result=DeploymentProgress,
    describe=_describe,
    run=_run,
)
