"""Records releases, limits their history, and decides who may read them. ``shell/releases.py`` runs them.

A release's writes are sent as its user's requests, so they need no permission rules here.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import dropwhile
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.results import RequestResult, derive_object_id
from swarmbus.dispatcher.core.permissions.check import PermissionCheck
from swarmbus.dispatcher.core.permissions.protection import Protection
from swarmbus.kit.errors import (
    Code,
    Details,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    SwarmError,
    Unavailable,
)
from swarmbus.kit.messages.releases import PACKED_PLAN_BYTES_MAX, ReleaseReply, StartReleaseRequest
from swarmbus.kit.model.ids import ExtensionId, ResourceId, ServiceId
from swarmbus.kit.model.objects import Extension, Object, Resource, Service, get_stack_name
from swarmbus.kit.model.releases.records import (
    RELEASE_KIND,
    RELEASE_KIND_SPEC,
    RELEASES_MAX,
    PlanAction,
    Release,
    ReleaseError,
    ReleasePlan,
    ReleaseRecord,
    ReleaseState,
    ReleaseStatus,
    concurrent_change_error,
    decode_releases,
    encode_release,
    get_release_stack,
    has_release_failed,
    is_active_release,
    is_same_deployment,
    pack_plan,
)
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.specs import Replicated
from swarmbus.kit.model.stacks import STACK_LABEL, matches_any_stack
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import Op, build_remove_op, build_update_op, create

ACTIVE_PER_STACK_MAX: Final = 10
"""The limit for operators and, separately, for admins, so that operators can't block an admin."""
ACTIVE_PER_OPERATOR_MAX: Final = 100
BYTES_PER_OPERATOR_MAX: Final = 64 << 20
"""The size of an operator's records in all stacks. Beyond it, the operator's oldest records are removed."""
EMPTY_STACK_S: Final = 30.0
"""How long the history of a stack without services outlasts its last change, so that a command can read the outcome."""
FAILED_ROLLBACK_S: Final = 3600.0
"""The same period if a rollback failed and left no service, so that a user can still restore a release."""
APPLYING_S: Final = 10.0
"""How long a new release waits for an earlier one to apply its first steps."""
REMOVED_MAX: Final = 100
_STEPS_MAX: Final = 10_000
_SUMMARY_BYTES_MAX: Final = 256 << 10
"""The size of a new record without its plan. The rest of a transaction is reserved for the release's status."""
_ERRORS_MAX: Final = 20
_TEXT_LENGTH_MAX: Final = 500
_EXTENSION_ID: Final = ExtensionId(derive_object_id(Table.EXTENSION, RELEASE_KIND, ""))
"""The same in every cluster, so that a restored backup doesn't conflict with the existing extension."""


def list_records(state: StoreState, stack: str) -> list[ReleaseRecord]:
    return decode_releases(each for each in state.resources.values() if get_release_stack(each) == stack)


def find_record(state: StoreState, stack: str, number: int) -> ReleaseRecord:
    records = list_records(state, stack)
    found = next((each for each in reversed(records) if each.release.number == number), None)
    if found is None:
        known = ", ".join(str(each.release.number) for each in records) or "none"
        raise NotFound(f"stack {stack} has no release {number}; available releases: {known}")
    return found


def start_release(
    state: StoreState, request: StartReleaseRequest, fresh_id: str, user: User | None, by: str, now: float
) -> RequestResult:
    """Return the writes that record a release. ``user`` is None for the caller of a node's control socket."""
    plan, release_id = request.plan, ResourceId(derive_object_id("release", request.request_id, fresh_id))
    operator = None if user is None or user.role is UserRole.ADMIN else user
    if known := state.resources.get(release_id):
        if get_release_stack(known) != plan.stack:
            raise InvalidArgument.at("request_id", "was already used")
        return RequestResult(obj=known)
    _validate_plan(plan, operator)
    earlier = list_records(state, plan.stack)
    if operator is None and plan.is_rollback:  # Operators must not be able to delay an admin's rollback.
        _check_steps_are_applied(plan, [each for each in earlier if not _is_run_by_operator(each)], now)
    else:
        _check_steps_are_applied(plan, earlier, now)
    _check_plan_is_current(state, plan, earlier)
    if operator is not None:
        _check_may_supersede(state, plan, earlier)
    _check_active_limit(plan, earlier, operator)
    release = Release(
        id=release_id,
        stack=plan.stack,
        number=earlier[-1].release.number + 1 if earlier else 1,
        by=by,
        started_at=now,
        source=plan.source[:_TEXT_LENGTH_MAX],
        restores=plan.restores,
        images={name: spec.task.container.image for name, spec in plan.specs.items()},
        is_partial=plan.previous_variables is not None,
    )
    replaced = (step.old for step in plan.steps if step.spec is None and step.old is not None)
    specs = (*plan.specs.values(), *plan.rollback_targets.values(), *replaced)
    restored_author = _check_restored_specs(state, plan) if plan.restores else None
    record = ReleaseRecord(
        release=release,
        user_key=b"" if user is None else user.public_key,
        author=operator or restored_author,
        config_ids=tuple(sorted({each.config_id for spec in specs for each in spec.task.container.configs})),
        fingerprint=hashlib.sha256(msgspec.msgpack.encode((plan.file, plan.specs), order="sorted")).digest(),
        removes_early=any(step.spec is None for step in plan.steps),
        packed_plan=pack_plan(plan),
    )
    resource = encode_release(record)
    if len(resource.spec.payload) > PACKED_PLAN_BYTES_MAX + _SUMMARY_BYTES_MAX:
        raise InvalidArgument.at("plan", f"is larger than {PACKED_PLAN_BYTES_MAX} bytes after compression")
    expired = [*_select_expired(earlier), *(_select_over_share(state, operator, resource) if operator else ())]
    removed = {each.release.id: state.resources[each.release.id] for each in expired}
    ops = [create(resource), *map(build_remove_op, removed.values())]
    if state.find_id_by_name(Table.EXTENSION, RELEASE_KIND) is None:
        ops.insert(0, create(Extension(id=_EXTENSION_ID, spec=RELEASE_KIND_SPEC)))
    return RequestResult(ops=tuple(ops), obj=resource)


def _validate_plan(plan: ReleasePlan, operator: User | None) -> None:
    if not plan.stack or len(plan.stack) > _TEXT_LENGTH_MAX or not plan.stack.isprintable():
        raise InvalidArgument.at("plan.stack", "is not a valid stack name")
    if operator is not None and operator.stacks and not matches_any_stack(plan.stack, operator.stacks):
        raise PermissionDenied(f"you have access only to {', '.join(operator.stacks)}, not to stack {plan.stack}")
    if len(plan.all_steps) > min(_STEPS_MAX, len({step.name for step in plan.all_steps})):
        raise InvalidArgument.at("plan.steps", f"must have one step for each of at most {_STEPS_MAX} services")
    if not all(each >= 0 for each in (plan.timeout_s or 0, plan.idle_s, plan.watch_s or 0)):
        raise InvalidArgument.at("plan", "has a duration that is negative or not a number")
    for name, spec in plan.specs.items():
        if spec.annotations.name != name or spec.annotations.labels.get(STACK_LABEL) != plan.stack:
            raise InvalidArgument.at("plan.steps", f"has a service that doesn't belong to stack {plan.stack}", name)


def _is_run_by_operator(record: ReleaseRecord) -> bool:
    return record.author is not None and record.author.public_key == record.user_key


def _check_steps_are_applied(plan: ReleasePlan, earlier: Sequence[ReleaseRecord], now: float) -> None:
    active = [each for each in earlier if each.release.state.is_active]
    if any(not each.status.applied and now - each.release.started_at < APPLYING_S for each in active):
        raise Unavailable(f"another release of stack {plan.stack} is being applied", Details(retry_ms=200))


def _check_plan_is_current(state: StoreState, plan: ReleasePlan, earlier: Sequence[ReleaseRecord]) -> None:
    """Reject a plan that an active release has made stale. It would supersede that release, and then fail too."""
    for step in plan.steps if any(each.release.state.is_active for each in earlier) else ():
        service = state.find_service_by_name(step.name)
        if service is None or step.spec is None or get_stack_name(service) != plan.stack:
            continue
        if not any(is_same_deployment(spec, service.spec) for spec in (step.old, step.spec) if spec is not None):
            raise concurrent_change_error(step.name, "created" if step.old is None else "changed")


def _check_may_supersede(state: StoreState, plan: ReleasePlan, earlier: Sequence[ReleaseRecord]) -> None:
    """Keep an operator from stopping a protected service's verification and rollback with a change that is denied."""
    protection = Protection(state)
    for record in (each for each in earlier if each.release.state.is_active):
        for name in _list_conflicts(record.unpack_plan(), plan):
            if protection.get_reason("service", name):
                raise PermissionDenied(
                    f"cannot supersede release {record.release.number}, because only an admin may change {name}"
                )


def _check_active_limit(plan: ReleasePlan, earlier: Sequence[ReleaseRecord], operator: User | None) -> None:
    active = [
        each for each in earlier if each.release.state.is_active and _is_run_by_operator(each) == (operator is not None)
    ]
    if len(active) < ACTIVE_PER_STACK_MAX or (operator is None and plan.is_rollback):
        return
    if not any(_is_replaced(old := each.unpack_plan(), _list_conflicts(old, plan)) for each in active):
        raise ResourceExhausted(
            f"stack {plan.stack} has {len(active)} releases in progress: try again when one has finished"
        )


def _is_replaced(plan: ReleasePlan, conflicts: Collection[str]) -> bool:
    """Return whether newer releases leave a release nothing to verify or roll back."""
    return bool(conflicts) and plan.changed.issubset(conflicts)


def _list_conflicts(active: ReleasePlan, new: ReleasePlan) -> list[str]:
    """Return the names of the services for which two plans have different results."""
    wanted = {step.name: step.spec for step in new.all_steps}
    shared = ((step.name, step.spec, wanted[step.name]) for step in active.all_steps if step.name in wanted)
    return [
        name for name, one, other in shared if not (is_same_deployment(one, other) if one and other else one is other)
    ]


def _check_restored_specs(state: StoreState, plan: ReleasePlan) -> User | None:
    """Return the author of the release that a rollback restores, after checking that they may make its changes now.

    Otherwise, an operator could record a spec, or omit a service, and let an admin's rollback apply that.
    """
    author = find_record(state, plan.stack, plan.restores).author
    check = PermissionCheck(author, state)
    for step in plan.all_steps:
        old = state.find_service_by_name(step.name)
        new = None if step.spec is None else Service(id=ServiceId(""), spec=step.spec)
        if (old or new) and step.verb is not PlanAction.LEAVE:
            try:
                check.check_change(old, new)
            except SwarmError as error:
                raise PermissionDenied(
                    f"cannot restore release {plan.restores}, because its author may not make that change to "
                    f"{step.name}; review the release and deploy its file instead ({error})"
                ) from None
    return author


def _select_expired(earlier: Sequence[ReleaseRecord]) -> list[ReleaseRecord]:
    """Return the records to remove for a new one: first those that a later one repeats, and then the oldest.

    Active releases and the last release that succeeded are always retained.
    """
    good = [each for each in earlier if each.release.state is ReleaseState.SUCCEEDED and not each.release.is_partial]
    newest = {each.fingerprint: each for each in good}
    candidates = [each for each in earlier if not each.release.state.is_active and each not in good[-1:]]
    candidates.sort(key=lambda each: newest.get(each.fingerprint, each) is each)
    return candidates[: max(0, len(earlier) + 1 - RELEASES_MAX)]


def _select_over_share(state: StoreState, operator: User, new: Resource) -> Iterator[ReleaseRecord]:
    own = [each for each in decode_releases(state.resources.values()) if each.user_key == operator.public_key]
    if sum(each.release.state.is_active for each in own) >= ACTIVE_PER_OPERATOR_MAX:
        raise ResourceExhausted(f"{operator.name} has {ACTIVE_PER_OPERATOR_MAX} releases in progress: try again later")
    size = len(new.spec.payload)
    for record in sorted(own, key=lambda each: (not each.release.state.is_active, -each.release.started_at)):
        size += len(state.resources[record.release.id].spec.payload)
        if size > BYTES_PER_OPERATOR_MAX:
            if record.release.state.is_active:
                raise ResourceExhausted(
                    f"the releases that {operator.name} has in progress are too large: try again later"
                )
            yield record


def with_status(record: ReleaseRecord, status: ReleaseStatus, now: float) -> ReleaseRecord:
    plan, is_ended = record.unpack_plan(), not status.state.is_active
    # A rollback skips canary steps, so it must not restore a version that may never have been promoted.
    is_promoted = status.state is ReleaseState.SUCCEEDED or not any(spec.update.canary for spec in plan.specs.values())
    release = replace(
        record.release,
        state=status.state,
        finished_at=now if is_ended else 0.0,
        failed_services=tuple(each.service for each in status.errors if each.service),
        can_restore=is_ended and is_promoted and status.applied == len(plan.steps) and not record.release.is_partial,
    )
    errors = (
        replace(each, message=each.message[: 4 * _TEXT_LENGTH_MAX], notes=_shorten(each.notes))
        for each in (*status.errors[: _ERRORS_MAX - 1], *status.errors[_ERRORS_MAX - 1 :][-1:])
    )
    status = replace(status, errors=tuple(errors), warnings=_shorten(status.warnings[:_ERRORS_MAX]))
    return replace(record, release=release, status=status)


def _shorten(notes: Iterable[str]) -> tuple[str, ...]:
    return tuple(each[:_TEXT_LENGTH_MAX] for each in notes)


def update_status(state: StoreState, release_id: ResourceId, status: ReleaseStatus, now: float) -> tuple[Op, ...]:
    """Return the write that stores a release's progress, or none if the release has finished or was removed."""
    resource = state.resources.get(release_id)
    if resource is None or not is_active_release(resource):
        return ()
    changed = encode_release(with_status(decode_releases([resource])[0], status, now))
    return (build_update_op(replace(resource, spec=changed.spec)),)


def _end_release(record: ReleaseRecord, reason: str) -> ReleaseStatus:
    """Return the status of a release that is stopped, so that it can't change or roll back a newer version."""
    error = ReleaseError(code=Code.CONFLICT, message=f"release {record.release.number} {reason}")
    state = ReleaseState.FAILED if record.status.errors else ReleaseState.SUPERSEDED
    return replace(record.status, state=state, errors=(*record.status.errors, error), awaiting_promotion=())


def stop_restored_release(obj: Object, now: float) -> Object:
    """Return an object of a backup. A release that was active fails, because the cluster restores what was serving."""
    for record in decode_releases([obj] if isinstance(obj, Resource) and is_active_release(obj) else ()):
        status = _end_release(record, "was stopped by a restore of the cluster")
        return encode_release(with_status(record, replace(status, state=ReleaseState.FAILED), now))
    return obj


def find_superseded(records: Sequence[ReleaseRecord]) -> Iterator[tuple[ResourceId, set[str], ReleaseStatus | None]]:
    """Yield each of a stack's active releases with the services for which a newer release has another result.

    The status is the release's end, or None if it continues for its other services.
    """
    records = list(dropwhile(lambda each: not each.release.state.is_active, records))
    plans = [each.unpack_plan() for each in records] if len(records) > 1 else []
    for index, record in enumerate(records[:-1]):
        if record.release.state.is_active:
            names = {name for newer in plans[index + 1 :] for name in _list_conflicts(plans[index], newer)}
            reason = f"was superseded by release {records[-1].release.number}, which was started by another client"
            yield record.release.id, names, _end_release(record, reason) if _is_replaced(plans[index], names) else None


def find_verified(state: StoreState, record: ReleaseRecord) -> set[str]:
    """Return the services of a release whose version a newer release has verified.

    An operator's release doesn't count for a protected service, because the operator could prevent its rollback.
    """
    plan, protection, verified = record.unpack_plan(), Protection(state), set[str]()
    for newer in list_records(state, plan.stack):
        if newer.release.number <= record.release.number or newer.release.state is not ReleaseState.SUCCEEDED:
            continue
        other = newer.unpack_plan()
        if other.watch_s == 0 or (plan.check_path and other.check_path != plan.check_path):
            continue
        running = {name for name, spec in other.specs.items() if spec.mode != Replicated(replicas=0)}
        same = running.intersection(plan.specs).difference(_list_conflicts(plan, other))
        verified.update(name for name in same if newer.author is None or not protection.get_reason("service", name))
    return verified


def remove_unused_records(state: StoreState, now: float) -> tuple[tuple[Op, ...], bool]:
    """Return the writes that remove the history of removed stacks, and whether more remains to be removed later."""
    by_stack: dict[str, list[Resource]] = defaultdict(list)
    for resource in state.resources.values():
        if resource.spec.kind == RELEASE_KIND:
            by_stack[get_release_stack(resource)].append(resource)
    if not by_stack:
        extension = state.extensions.get(_EXTENSION_ID)
        return () if extension is None else (build_remove_op(extension),), False
    stacks = {get_stack_name(each) for each in state.services.values()}
    unused = [own for stack, own in by_stack.items() if stack not in stacks and not any(map(is_active_release, own))]
    due = [each for own in unused if all(_is_expired(one, now) for one in own) for each in own]
    return tuple(map(build_remove_op, due[:REMOVED_MAX])), bool(unused)


def _is_expired(resource: Resource, now: float) -> bool:
    """Return whether a record of a stack without services can be removed."""
    failed = decode_releases([resource] if has_release_failed(resource) else ())
    is_needed = any(each.removes_early and each.release.state is ReleaseState.FAILED for each in failed)
    return now - resource.meta.updated_at >= (FAILED_ROLLBACK_S if is_needed else EMPTY_STACK_S)


def describe_release(state: StoreState, record: ReleaseRecord, operator: User | None) -> ReleaseReply:
    plan, errors = record.unpack_plan(), record.status.errors
    if operator is not None and record.user_key != operator.public_key:
        protection = Protection(state)
        # The file can have the values of secrets that no service of the stack mounts, such as a backup key.
        secrets = (each.name for each in state.secrets.values() if get_stack_name(each) == plan.stack)
        if any(protection.get_reason("secret", name) for name in secrets) or any(
            protection.get_reason("service", name) or protection.list_privileges(spec)
            for name, spec in plan.specs.items()
        ):
            plan = replace(plan, file="")
        errors = () if operator.stacks else errors  # Another user's errors can name objects outside the stack.
    untrusted = record.author.name if record.author is not None and operator is None else ""
    return ReleaseReply(
        release=record.release, plan=plan, errors=errors, warnings=record.status.warnings, untrusted_author=untrusted
    )
