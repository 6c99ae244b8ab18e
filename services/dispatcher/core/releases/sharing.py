"""Gives operators control of a stack in the transaction that records the success of ``swarmctl app share``.

Invariant: until then, each service's previous spec keeps it admin-only, so a rollback never gives host access to
anything that an operator has written.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from swarmbus.dispatcher.core.control.services import update_service
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.control import build_spec_update
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import (
    ReleasePlan,
    ReleaseRecord,
    ReleaseState,
    ReleaseStep,
    find_current_release,
    is_same_deployment,
)
from swarmbus.kit.model.security.app_sharing import with_shared_stack, without_previous_spec
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import Op, build_update_op


def with_shared_origin(record: ReleaseRecord, plan: ReleasePlan, earlier: Sequence[ReleaseRecord]) -> ReleaseRecord:
    """Record the release whose version is shared, so that a rollback restores the version before that one."""
    last = find_current_release([each.release for each in earlier])
    if last is None or plan.sharing is None:
        return record
    origin = last.origin or last.restores or last.number
    return replace(record, release=replace(record.release, origin=origin))


def finish_sharing(state: StoreState, record: ReleaseRecord, now: float) -> Iterator[Op]:
    """Yield the writes for a release's ``sharing``. A service that has changed since the plan is skipped."""
    if record.release.state is not ReleaseState.SUCCEEDED or record.author is not None:
        return
    plan = record.unpack_plan()
    if plan.sharing is None:
        return
    for name, spec in plan.specs.items():
        if (service := state.find_service_by_name(name)) and is_same_deployment(spec, service.spec):
            yield build_update_op(without_previous_spec(service))
    for step in plan.sharing.jobs:
        yield from _update_job(state, step, now)
    ids = plan.sharing.objects
    yield from (build_update_op(with_shared_stack(x, plan.stack)) for x in state.secrets.values() if x.id in ids)
    yield from (build_update_op(with_shared_stack(x, plan.stack)) for x in state.networks.values() if x.id in ids)


def _update_job(state: StoreState, step: ReleaseStep, now: float) -> tuple[Op, ...]:
    job = state.find_service_by_name(step.name)
    if job is None or step.spec is None or job.spec != step.old:
        return ()
    try:
        result = update_service(state, build_spec_update(job, step.spec), now)
    except SwarmError:  # The job stays admin-only, which the command reports.
        return ()
    assert isinstance(result.obj, Service), "an update returns its service"
    updated = replace(without_previous_spec(result.obj), job_status=job.job_status)
    return build_update_op(updated), *(each for each in result.ops if each.id != job.id)
