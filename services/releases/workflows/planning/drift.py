"""Detects manual changes to a stack's services since their last deployment, which the next deployment may revert.

If a service differs from its last applied spec (``last_applied.py``), its history shows who changed which field, and
when.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from swarmbus.kit.messages.control import ObjectEvents
from swarmbus.kit.model.actors import name_actor_node
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import PlanAction
from swarmbus.kit.model.security.secret_fingerprints import REDACTED_VALUE
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.syntax.flatten import flatten_json, to_json_value
from swarmbus.kit.state.tables import Table, decode_object
from swarmbus.operations.context import Context
from swarmbus.releases.workflows.planning.plan import (
    REPLACED,
    STAYS,
    UNDONE,
    DeploymentPlan,
    ManualChange,
    ServiceStep,
)
from swarmbus.releases.workflows.stack.last_applied import (
    comparable_spec,
    compute_fingerprint,
    file_settable_spec,
    get_stored_fingerprint,
)
from swarmbus.spec.field_differences import diff_specs


async def find_manual_changes(context: Context, plan: DeploymentPlan) -> tuple[ManualChange, ...]:
    """Return the manual changes to the services that a plan updates."""
    changed = [
        step
        for step in plan.steps
        if step.verb is PlanAction.UPDATE and step.old is not None and _has_drifted(step.old)
    ]
    if not changed:
        return ()
    nodes = await context.fetch_node_names()
    found: list[ManualChange] = []
    for step in changed:
        assert step.service_id is not None, "an update step has a service ID"
        found += detect_manual_changes(step, (await context.client.history(step.service_id)).steps, nodes)
    return tuple(found)


async def fetch_deployed_spec(context: Context, step: ServiceStep) -> ServiceSpec | None:
    """Return the spec that a service was last deployed with, or None if it is unknown."""
    if step.old is None or step.service_id is None or not (fingerprint := get_stored_fingerprint(step.old)):
        return None
    if not _has_drifted(step.old):
        return step.old
    writes = list(_iter_spec_writes((await context.client.history(step.service_id)).steps, step))
    # A rollback also restores a fingerprint, with any manual changes, so only a spec that matches it counts.
    return next((spec for _, _, spec, _ in writes if compute_fingerprint(spec) == fingerprint), None)


def _has_drifted(spec: ServiceSpec) -> bool:
    return get_stored_fingerprint(spec) not in {"", compute_fingerprint(spec)}


def detect_manual_changes(
    step: ServiceStep, history: Sequence[ObjectEvents], nodes: Mapping[NodeId, str]
) -> Iterator[ManualChange]:
    """Yield the changes to a service since its last deployment. ``history`` has the service's transactions."""
    assert step.old is not None, "an update step has an old spec"
    assert step.spec is not None, "an update step has a new spec"
    writes = list(_iter_spec_writes(history, step))
    deployed = _last_deployment_index(writes, get_stored_fingerprint(step.old))
    if deployed is None:
        # Skip a spec with redacted values, because its fingerprint can't be compared.
        if REDACTED_VALUE not in str(to_json_value(step.old)):
            yield ManualChange(service=step.name)
        return
    wanted = dict(flatten_json(to_json_value(file_settable_spec(step.spec))))
    keeps_ports = comparable_spec(step.spec).endpoint == comparable_spec(step.old).endpoint
    for change in diff_specs(file_settable_spec(writes[deployed][2]), file_settable_spec(step.old)):
        by, at = _find_last_field_change(writes[deployed:], change.field)
        then = wanted.get(change.field)
        if _equal_or_both_empty(then, change.new) or (keeps_ports and change.field.startswith("endpoint.")):
            outcome = STAYS
        elif _equal_or_both_empty(then, change.old):
            outcome = UNDONE
        else:
            outcome = REPLACED
        account = next((each.account for each in history if (each.actor, each.at) == (by, at)), "")
        yield ManualChange(
            service=step.name, change=change, by=name_actor_node(by, nodes), account=account, at=at, becomes=outcome
        )


def _iter_spec_writes(
    history: Sequence[ObjectEvents], step: ServiceStep
) -> Iterator[tuple[str, float, ServiceSpec, str]]:
    """Yield the actor, time, spec, and previous fingerprint of each write to a service."""
    for transaction in history:
        for event in transaction.events:
            if event.table != Table.SERVICE or event.action == "remove":
                continue
            service = decode_object(Table.SERVICE, event.object)
            if isinstance(service, Service) and service.id == step.service_id:
                old = decode_object(Table.SERVICE, event.old) if event.old else None
                before = get_stored_fingerprint(old.spec) if isinstance(old, Service) else ""
                yield transaction.actor, transaction.at, service.spec, before


def _last_deployment_index(writes: Sequence[tuple[str, float, ServiceSpec, str]], fingerprint: str) -> int | None:
    """Return the index of the write with which the last deployment changed the spec, or None if the history lacks it."""
    marked = [
        index
        for index, (_, _, spec, before) in enumerate(writes)
        if get_stored_fingerprint(spec) == fingerprint != before
    ]
    whole = [
        index
        for index, (_, _, spec, _) in enumerate(writes)
        if get_stored_fingerprint(spec) == fingerprint == compute_fingerprint(spec)
    ]
    found = marked[-1:] + whole[-1:]
    return max(found) if found else None


def _find_last_field_change(writes: Sequence[tuple[str, float, ServiceSpec, str]], field: str) -> tuple[str, float]:
    """Return the actor and time of the write that set a field's current value."""
    values = [dict(flatten_json(to_json_value(file_settable_spec(spec)))).get(field) for _, _, spec, _ in writes]
    changes = [index for index in range(1, len(values)) if not _equal_or_both_empty(values[index - 1], values[index])]
    return writes[changes[-1]][:2] if changes else ("", 0.0)


def _equal_or_both_empty(one: Any, other: Any) -> bool:
    return (one or None) == (other or None)
