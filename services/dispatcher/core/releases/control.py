"""Records releases, limits their history, and decides who may read them. ``shell/releases.py`` runs them.

A release's writes are sent as its user's requests, so they need no permission rules here.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import dropwhile, pairwise
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.dispatcher.core.base.release_status import TEXT_LENGTH_MAX, end_release, with_status
from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.base.rules_part import RulesPart
from swarmbus.dispatcher.core.control.apps import read_app, update_app
from swarmbus.dispatcher.core.control.stored_operations import finish_preparation
from swarmbus.dispatcher.core.permissions.dropped_grants import list_unused_grants, revoke_stack_grants
from swarmbus.dispatcher.core.permissions.protection import Protection
from swarmbus.dispatcher.core.releases import rollback_targets
from swarmbus.dispatcher.core.releases.plan_validation import (
    list_used_configs,
    select_retained_configs,
    validate_plan,
    validate_stack,
    without_known_logins,
)
from swarmbus.dispatcher.core.releases.sharing import finish_sharing, with_shared_origin
from swarmbus.dispatcher.core.releases.verified_targets import with_verified_targets
from swarmbus.kit.errors import (
    Details,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    Unavailable,
    Unimplemented,
)
from swarmbus.kit.features import load_parts
from swarmbus.kit.messages.apps import UpdateAppRequest
from swarmbus.kit.messages.releases import (
    PACKED_PLAN_BYTES_MAX,
    ReleaseReply,
    ReportRejectionRequest,
    StartReleaseRequest,
)
from swarmbus.kit.model.actors import split_actor
from swarmbus.kit.model.derived_ids import derive_object_id
from swarmbus.kit.model.extensions import RELEASE_KIND
from swarmbus.kit.model.ids import ExtensionId, ResourceId
from swarmbus.kit.model.objects import Extension, Resource, get_stack_name
from swarmbus.kit.model.releases.changes import summarize_plan
from swarmbus.kit.model.releases.commits import with_commit
from swarmbus.kit.model.releases.records import (
    BASELINE_SOURCE,
    PARTIAL_RELEASES_MAX,
    REJECTION_S,
    RELEASE_KIND_SPEC,
    RELEASES_MAX,
    Release,
    ReleaseChange,
    ReleasePlan,
    ReleaseRecord,
    ReleaseState,
    ReleaseStatus,
    check_is_latest,
    concurrent_change_error,
    decode_releases,
    encode_release,
    get_release_stack,
    has_release_failed,
    is_active_release,
    is_same_deployment,
    pack_plan,
    without_credentials,
)
from swarmbus.kit.model.releases.steps import after_rotations
from swarmbus.kit.model.retained_objects import is_retained
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.specs import Replicated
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
_RECORD_BYTES_MAX: Final = PACKED_PLAN_BYTES_MAX + (256 << 10)
"""The size of a new record. The rest of a transaction is reserved for the release's status."""
_CONCURRENT_S: Final = 10.0
"""A user's rejections within this time come from different pipelines, each of which may send a rollback."""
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
    validate_plan(state, plan, operator)
    earlier = list_records(state, plan.stack)
    check_is_latest(plan.follows, history := [each.release for each in earlier])
    is_urgent = operator is None and plan.is_rollback  # Operators must not be able to delay an admin's rollback.
    _check_steps_are_applied(plan, [each for each in earlier if not (is_urgent and is_run_by_operator(each))], now)
    _check_plan_is_current(state, plan, earlier)
    if operator is not None:
        _check_may_supersede(state, plan, earlier)
    _check_active_limit(plan, earlier, operator)
    plan = plan if operator is None else without_known_logins(state, replace(plan, sharing=None))
    plan = with_verified_targets(plan, earlier, operator)
    app = read_app(state, plan.stack)
    if app.entries and not request.reads_apps:
        raise FailedPrecondition(f"this client would drop the variables and settings of {plan.stack}: upgrade swarmctl")
    plan = replace(plan, previous_app=app.limit_to(plan.change))
    app_ops: tuple[Op, ...] = ()
    if plan.change:  # The change of a full release is only checked here.
        app_ops = update_app(
            state, UpdateAppRequest(stack=plan.stack, change=plan.change), operator, f"app-{release_id}"
        ).ops
    author, handover = finish_preparation(state, request.request_id, plan.stack, user, now)
    (actor, account), number = split_actor(author or by), _get_next_number(earlier)
    release = Release(id=release_id, stack=plan.stack, number=number, by=actor, account=account, started_at=now)
    if earlier:  # Only a user's own new deployment gives that user's next rollback something to undo.
        last, own = earlier[-1].release, {} if plan.is_rollback else {"" if user is None else user.name: 0}
        release = _with_rejections(release, last.rejections, last.rejection_counts | own, now)
    release = with_commit(replace(release, runtimes=_select_runtimes(plan, earlier)), plan, history)
    record = _build_record(
        state, plan, replace(release, changes=_summarize(state, plan)), user.public_key if user else b""
    )
    record = replace(record, allocated_ports=rollback_targets.collect_allocated_ports(state, plan.stack, earlier))
    if plan.change and _measure(record) + sum(len(op.object) for op in app_ops) > _RECORD_BYTES_MAX:
        raise Unimplemented("the release and its change don't fit in one transaction")
    if _measure(record) > _RECORD_BYTES_MAX:
        raise InvalidArgument.at("plan", f"is larger than {PACKED_PLAN_BYTES_MAX} bytes after compression")
    created = []
    if baseline := _build_baseline(state, plan, record, earlier, operator):
        record = replace(record, release=replace(record.release, number=release.number + 1))
        earlier, created = [*earlier, baseline], [baseline]
    created.append(_with_author(state, with_shared_origin(record, plan, earlier), plan, earlier, operator))
    resources, expired = list(map(encode_release, created)), _select_expired(earlier, record.release)
    if operator:
        expired += _select_over_share(state, operator, sum(map(_measure, created)))
    removed = {each.release.id: state.resources[each.release.id] for each in expired if each is not baseline}
    ops = [*map(create, resources), *map(build_remove_op, removed.values()), *(app_ops if plan.is_partial else ())]
    ops += handover
    if operator is None and not plan.is_rollback and not plan.is_partial:
        ops += revoke_stack_grants(state, plan.stack)
    if state.find_id_by_name(Table.EXTENSION, RELEASE_KIND) is None:
        ops.insert(0, create(Extension(id=_EXTENSION_ID, spec=RELEASE_KIND_SPEC)))
    return RequestResult(ops=tuple(ops), obj=resources[-1])


def _summarize(state: StoreState, plan: ReleasePlan) -> tuple[ReleaseChange, ...]:
    return summarize_plan(plan, {x.name: x.spec for x in rollback_targets.list_stack_services(state, plan.stack)})


def _select_runtimes(plan: ReleasePlan, earlier: Sequence[ReleaseRecord]) -> dict[str, str]:
    """Return each service's runtimes. A release that builds nothing takes them from one that has the same image."""
    known = {x.release.images.get(name): text for x in earlier for name, text in x.release.runtimes.items()}
    return {
        name: text[:TEXT_LENGTH_MAX]
        for name, spec in plan.specs.items()
        if (text := plan.runtimes.get(name) or known.get(spec.task.container.image))
    }


def _get_next_number(earlier: Sequence[ReleaseRecord]) -> int:
    return earlier[-1].release.number + 1 if earlier else 1


def _measure(record: ReleaseRecord) -> int:
    return len(msgspec.msgpack.encode(record))


def _build_record(state: StoreState, plan: ReleasePlan, release: Release, user_key: bytes) -> ReleaseRecord:
    target = find_record(state, plan.stack, plan.restores) if plan.restores else None
    release = replace(
        release,
        source=plan.source[:TEXT_LENGTH_MAX],
        restores=plan.restores,
        undoes=plan.undoes,
        origin=0 if target is None else target.release.origin or target.release.restores or plan.restores,
        images={name: spec.task.container.image for name, spec in plan.specs.items()},
        is_partial=plan.is_partial,
        one_time=rollback_targets.list_one_time_services(state, plan.stack),
    )
    restored = () if target is None or target.release.state.is_active else target.config_ids
    content = msgspec.msgpack.encode((plan.file, without_credentials(plan).specs), order="sorted")
    return ReleaseRecord(
        release=release,
        user_key=user_key,
        config_ids=select_retained_configs(state, plan, restored),
        fingerprint=hashlib.sha256(content).digest(),
        removes_early=any(step.spec is None for step in plan.steps),
        packed_plan=pack_plan(plan),
    )


def _with_author(
    state: StoreState, record: ReleaseRecord, plan: ReleasePlan, earlier: Sequence[ReleaseRecord], operator: User | None
) -> ReleaseRecord:
    """Return a new record with the source of its specs. Raises PermissionDenied if a rollback can't trust them."""
    if plan.restores:
        target = find_record(state, plan.stack, plan.restores)
        if target.author != operator:  # An operator's own writes are checked anyway.
            rollback_targets.check_restored_specs(state, plan, target)
        record = replace(record, author=target.author, authorship=target.authorship)
    if operator is None:
        return record
    authorship = rollback_targets.find_authorship(state, plan, earlier, operator)
    logins = rollback_targets.list_removed_logins(state, plan, authorship)
    return replace(record, author=operator, authorship=authorship, removed_logins=logins)


def _build_baseline(
    state: StoreState, plan: ReleasePlan, new: ReleaseRecord, earlier: Sequence[ReleaseRecord], operator: User | None
) -> ReleaseRecord | None:
    """Return the record of the version that a new release replaces, if it needs one that fits in its transaction."""
    now = new.release.started_at
    if (found := rollback_targets.plan_baseline(state, plan, earlier, operator, now)) is None:
        return None
    seen, outcome = found
    baseline_id = ResourceId(derive_object_id("baseline", new.release.id, ""))
    release = replace(new.release, id=baseline_id, by="swarmbus", account="", changes=None)
    release = replace(release, runtimes=_select_runtimes(seen, earlier), commit="", commit_message="", is_dirty=False)
    status = ReleaseStatus(state=outcome, applied=len(seen.steps))
    record = with_status(_build_record(state, seen, release, new.user_key), status, now)
    configs = {each.config_id for spec in seen.specs.values() for each in spec.task.container.configs}
    record = replace(record, config_ids=tuple(sorted(configs)))
    if author := rollback_targets.find_possible_author(state, plan.stack):
        authorship = rollback_targets.find_authorship(state, seen, earlier, author)
        record = replace(record, author=author, authorship=authorship)
    return record if _measure(record) + _measure(new) <= _RECORD_BYTES_MAX else None


def record_rejection(
    state: StoreState, request: ReportRejectionRequest, user: User | None, now: float
) -> RequestResult:
    """Return the write that notes a user's rejected deployment in a stack's newest release. Raises NotFound."""
    stack, name = request.stack, "" if user is None else user.name
    validate_stack(stack, None if user is None or user.role is UserRole.ADMIN else user)
    record = find_record(state, stack, _get_next_number(list_records(state, stack)) - 1)
    resource, release = state.resources[record.release.id], record.release
    times, count = dict(release.rejections), release.rejection_counts.get(name, 0)
    if request.is_handled:
        count -= 1
    else:
        count = count + 1 if name in times and now - times[name] < _CONCURRENT_S else 1
        times[name] = now
    release = _with_rejections(release, times, {**release.rejection_counts, name: count}, now)
    changed = encode_release(replace(record, release=release))
    return RequestResult(ops=(build_update_op(replace(resource, spec=changed.spec)),), obj=resource)


def _with_rejections(release: Release, times: Mapping[str, float], counts: Mapping[str, int], now: float) -> Release:
    pending = {name: at for name, at in times.items() if now - at < REJECTION_S and counts.get(name, 1) > 0}
    return replace(release, rejections=pending, rejection_counts={name: counts.get(name, 1) for name in pending})


def is_run_by_operator(record: ReleaseRecord) -> bool:
    return record.author is not None and record.author.public_key == record.user_key


def is_own_release(record: ReleaseRecord, operator: User) -> bool:
    """Return whether an operator started a release. A release from before their demotion remains an admin's."""
    return record.user_key == operator.public_key and is_run_by_operator(record)


def _check_steps_are_applied(plan: ReleasePlan, earlier: Sequence[ReleaseRecord], now: float) -> None:
    active = [each for each in earlier if each.release.state.is_active]
    if any(not each.status.applied and now - each.release.started_at < APPLYING_S for each in active):
        raise Unavailable(f"another release of stack {plan.stack} is being applied", Details(retry_ms=200))


def _check_plan_is_current(state: StoreState, plan: ReleasePlan, earlier: Sequence[ReleaseRecord]) -> None:
    """Reject a plan that an active release has made stale. It would supersede that release, and then fail too."""
    if not any(each.release.state.is_active for each in earlier):
        return
    for step in plan.steps:
        service = state.find_service_by_name(step.name)
        if service is None or step.spec is None or get_stack_name(service) != plan.stack:
            continue
        current = after_rotations(plan, service.spec)
        if not any(is_same_deployment(spec, current) for spec in (step.old, step.spec) if spec is not None):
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
        each for each in earlier if each.release.state.is_active and is_run_by_operator(each) == (operator is not None)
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


def _select_expired(earlier: Sequence[ReleaseRecord], new: Release) -> list[ReleaseRecord]:
    """Return the records to remove for a new one: first those that another one makes redundant, and then the oldest.

    Active releases and the last release that succeeded are always retained.
    """
    earlier = [each for each in earlier if each.release.is_partial == new.is_partial]
    good = [each for each in earlier if each.release.state is ReleaseState.SUCCEEDED and not each.release.is_partial]
    repeats = {later.release.id for before, later in pairwise(earlier) if _is_repeat(before, later)}
    newest = {each.fingerprint: each for each in good if each.release.id not in repeats}
    # If newer releases evicted an active release's record, that release could no longer be verified or rolled back.
    candidates = [each for each in earlier if not each.release.state.is_active and each not in good[-1:]]
    candidates.sort(key=lambda each: newest.get(each.fingerprint, each) is each)
    return candidates[: max(0, len(earlier) + 1 - (PARTIAL_RELEASES_MAX if new.is_partial else RELEASES_MAX))]


def _is_repeat(before: ReleaseRecord, later: ReleaseRecord) -> bool:
    """Return whether a deployment changed nothing. An operator's specs can't replace an admin's."""
    is_same = (before.fingerprint, before.author) == (later.fingerprint, later.author)
    is_verified = before.release.state is ReleaseState.SUCCEEDED and not before.release.is_partial
    return is_same and is_verified and not later.release.restores


def _counts_toward_share(record: ReleaseRecord, operator: User) -> bool:
    is_baseline = record.release.source == BASELINE_SOURCE and record.author is not None
    return is_own_release(record, operator) or (is_baseline and record.user_key == operator.public_key)


def _select_over_share(state: StoreState, operator: User, size: int) -> Iterator[ReleaseRecord]:
    own = [each for each in decode_releases(state.resources.values()) if _counts_toward_share(each, operator)]
    if sum(each.release.state.is_active for each in own) >= ACTIVE_PER_OPERATOR_MAX:
        raise ResourceExhausted(f"{operator.name} has {ACTIVE_PER_OPERATOR_MAX} releases in progress: try again later")
    for record in sorted(own, key=lambda each: (not each.release.state.is_active, -each.release.started_at)):
        size += len(state.resources[record.release.id].spec.payload)
        if size > BYTES_PER_OPERATOR_MAX:
            if record.release.state.is_active:
                raise ResourceExhausted(
                    f"the releases that {operator.name} has in progress are too large: try again later"
                )
            yield record


def update_status(state: StoreState, release_id: ResourceId, status: ReleaseStatus, now: float) -> tuple[Op, ...]:
    """Return the write that stores a release's progress, or none if the release has finished or was removed."""
    resource = state.resources.get(release_id)
    if resource is None or not is_active_release(resource):
        return ()
    record = with_status(decode_releases([resource])[0], status, now)
    if not status.state.is_active:
        release, used = record.release, list_used_configs(state, record.release.stack)
        one_time = {*release.one_time, *rollback_targets.list_one_time_services(state, release.stack)}
        record = replace(
            record,
            release=replace(release, one_time=tuple(sorted(one_time))),
            config_ids=tuple(each for each in record.config_ids if each in used),
        )
    return build_update_op(replace(resource, spec=encode_release(record).spec)), *finish_sharing(state, record, now)


def find_superseded(records: Sequence[ReleaseRecord]) -> Iterator[tuple[ResourceId, set[str], ReleaseStatus | None]]:
    """Yield each of a stack's active releases with the services for which a newer release has another result.

    The status is the release's end, or None if it continues for its other services.
    """
    records = list(dropwhile(lambda each: not each.release.state.is_active, records))
    plans = [each.unpack_plan() for each in records] if len(records) > 1 else []
    for index, record in enumerate(records[:-1]):
        if record.release.state.is_active:
            names = {*_list_conflicts(plans[index], newer) for newer in plans[index + 1 :]}
            reason = f"was superseded by release {records[-1].release.number}, which was started by another client"
            # If one conflict stopped the whole release, its other services would be neither verified nor rolled back.
            # If the release kept the conflicting service, it could roll that service back to the newer release's broken
            # version.
            yield record.release.id, names, end_release(record, reason) if _is_replaced(plans[index], names) else None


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
    if any(part.is_restoring(state) for part in load_parts(RulesPart)):
        return (), False
    by_stack: dict[str, list[Resource]] = defaultdict(list)
    for resource in state.resources.values():
        if resource.spec.kind == RELEASE_KIND:
            by_stack[get_release_stack(resource)].append(resource)
    if grants := list_unused_grants(state, by_stack):
        return tuple(map(build_remove_op, grants[:REMOVED_MAX])), True
    if not by_stack:
        extension = state.extensions.get(_EXTENSION_ID)
        return () if extension is None else (build_remove_op(extension),), False
    stacks = {get_stack_name(each) for each in state.services.values() if not is_retained(each.spec.annotations)}
    unused = [own for stack, own in by_stack.items() if stack not in stacks and not any(map(is_active_release, own))]
    due = [*own for own in unused if all(_is_expired(one, now) for one in own)]
    return tuple(map(build_remove_op, due[:REMOVED_MAX])), bool(unused)


def _is_expired(resource: Resource, now: float) -> bool:
    """Return whether a record of a stack without services can be removed."""
    failed = decode_releases([resource] if has_release_failed(resource) else ())
    is_needed = any(each.removes_early and each.release.state is ReleaseState.FAILED for each in failed)
    return now - resource.meta.updated_at >= (FAILED_ROLLBACK_S if is_needed else EMPTY_STACK_S)


def describe_release(state: StoreState, record: ReleaseRecord, operator: User | None) -> ReleaseReply:
    plan, errors = without_credentials(record.unpack_plan()), record.status.errors
    if operator is not None and not is_own_release(record, operator):
        plan, protection = replace(plan, backups=b""), Protection(state)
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
