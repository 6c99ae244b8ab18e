"""Verifies and records a stack whose services were created without a deployment, as in a migration.

In both functions, ``verification`` is a plan without steps. It has the stack's name and the options of the checks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.releases import ReleaseProgress
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import (
    MIGRATION_SOURCE,
    PlanAction,
    ReleasePlan,
    ReleaseStatus,
    ReleaseStep,
    is_same_deployment,
)
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_stack_services
from swarmbus.releases.core.rollout.failures import decode_error
from swarmbus.releases.workflows.rollout.observer import DeploymentObserver
from swarmbus.releases.workflows.rollout.rollout import Rollout

RECORD_TIMEOUT_S: Final = 30.0
"""How long to wait for the leader to finish the migration's release."""


async def roll_out_specs(
    context: Context,
    verification: ReleasePlan,
    observer: DeploymentObserver,
    specs: Mapping[str, ServiceSpec],
    services: Mapping[str, Service],
) -> None:
    """Update the services that have a new spec, and verify all of them. Raises the first error, and rolls nothing back."""
    steps = tuple(
        ReleaseStep(
            verb=PlanAction.UPDATE if name in specs else PlanAction.LEAVE,
            name=name,
            spec=specs.get(name, each.spec),
            service_id=each.id,
            old=each.spec,
        )
        for name, each in sorted(services.items())
    )
    await Rollout(context, replace(verification, steps=steps), observer, ReleaseStatus(), _raise_first_error).run()


async def _raise_first_error(status: ReleaseStatus) -> None:
    """Stop a rollout when it saves an error, which it does before it rolls back a service."""
    if status.errors:
        raise decode_error(status.errors[0])


async def record_migration(
    context: Context, verification: ReleasePlan, specs: Mapping[str, ServiceSpec], *, stores_path: bool
) -> None:
    """Record the verified stack as a release. Without a record, the next deployment records what it replaces."""
    client, stack, note = context.client, verification.stack, context.output.print_to_stderr
    try:
        services = await list_stack_services(context, stack)
        # A release vouches for its specs, so it must not include those that another user may have written.
        if not all(each.name in specs and is_same_deployment(specs[each.name], each.spec) for each in services):
            return
        steps = (ReleaseStep(verb=PlanAction.LEAVE, name=x.name, spec=specs[x.name], service_id=x.id) for x in services)
        plan = ReleasePlan(
            stack=stack,
            source=MIGRATION_SOURCE,
            steps=tuple(steps),
            watch_s=0.0,
            public_hosts=verification.public_hosts,
        )
        if stores_path:  # Later deployments use the same path.
            plan = replace(plan, check_path=verification.check_path, is_path_chosen=verification.is_path_chosen)
        release, progress = await client.releases.start(plan), ReleaseProgress()
        async with asyncio.timeout(RECORD_TIMEOUT_S):
            while progress.status is None or progress.status.state.is_active:
                progress = await client.releases.follow(release, progress.cursor)
    except TimeoutError:
        return
    except SwarmError as error:
        note(f"warning: the migration was not recorded as a release: {error}")
    else:
        note(f"release {release.number} of {stack}: {progress.status.state}")
