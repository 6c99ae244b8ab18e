"""Makes the writes of a deployment that precede its release, and plans that release.

The runner does this as a stored operation, in the user's name. A command does it only if the leader can't.

Invariants:

- Nothing here changes a service of the stack, or a secret or config that one uses. Only the release does.
- A request names no local file that the planner could open, and has none of the command's environment.
- Each attempt plans from the current state, so it repeats no write.
- The transaction that stores the release makes the operation forward-only. So a canceled or failed operation has
  started no release, and no operation starts two.
"""

from __future__ import annotations

import hashlib
import zlib
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import aclosing
from itertools import takewhile
from typing import Final

import msgspec
from msgspec.structs import asdict, replace

from swarmbus.kit.errors import InvalidArgument, NotFound, ResourceExhausted, Unimplemented
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.releases import PACKED_PLAN_BYTES_MAX, PLAN_BYTES_MAX
from swarmbus.kit.model.derived_ids import derive_object_id
from swarmbus.kit.model.objects import Config, Secret, Service
from swarmbus.kit.model.releases.build_records import BuildRecord
from swarmbus.kit.model.releases.records import (
    ReleasePlan,
    ReleaseStep,
    check_is_latest,
    concurrent_change_error,
    pack_plan,
)
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import TaskState, UpdateState
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.model.workloads.stack_expiry import StackEnd
from swarmbus.kit.wire.codec import BYTES_MAX, decode_strict, encode
from swarmbus.operations.apps import with_pending_changes
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_stack_services, record_expiry
from swarmbus.operations.stored.kinds import Journal
from swarmbus.operations.stored.submission import follow_operation
from swarmbus.releases.workflows.deploying.app_files import check_app_files
from swarmbus.releases.workflows.deploying.operation import DeploymentProgress, ObjectChange, PackedDeployment
from swarmbus.releases.workflows.planning import apply
from swarmbus.releases.workflows.planning.drift import find_manual_changes
from swarmbus.releases.workflows.planning.plan import (
    DeploymentPlan,
    ServiceStep,
    format_short_difference,
    manual_change_lines,
)
from swarmbus.releases.workflows.planning.planner import create_planner
from swarmbus.releases.workflows.stack.build_history import save_builds
from swarmbus.releases.workflows.stack.options import DeployOptions
from swarmbus.spec.stack.file import StackFile
from swarmbus.spec.stack.secret_changes import ObjectDeployStep

TOO_LARGE: Final = "the stack is too large to be recorded as a release"


class UploadedStack(StackFile, omit_defaults=True):
    """A stack whose services have their images. The fields that a message can't have are empty."""

    builds: None = None  # type: ignore[assignment]
    provided_objects: tuple[()] = ()

    @classmethod
    def from_file(cls, file: StackFile) -> UploadedStack:
        """The release has the sources' text and the volumes' settings."""
        volumes = tuple(replace(volume, settings={}) for volume in file.volumes)
        sources = tuple((name, "") for name, _ in file.sources)
        return cls(**asdict(replace(file, builds=None, sources=sources, volumes=volumes)))

    def to_file(self) -> StackFile:
        return replace(StackFile(**asdict(self)), builds={})


class DeploymentRequest(Value):
    """The result of a command's work: parsing, building, and uploading."""

    file: UploadedStack
    release: ReleasePlan
    """The release's description and options, without the fields that depend on the plan."""
    prunes: bool = False
    expiry: StackEnd | None = None
    uploads: dict[str, str] = {}
    """The results of ``ProviderPlan.upload``."""
    builds: tuple[BuildRecord, ...] = ()
    previewed_specs: dict[str, bytes] | None = None
    """If the user has seen the plan, the result of ``hash_specs`` for the services that it was based on."""


def hash_specs(specs: Mapping[str, ServiceSpec]) -> dict[str, bytes]:
    return {name: hashlib.sha256(msgspec.msgpack.encode(spec, order="sorted")).digest() for name, spec in specs.items()}


def pack_request(request: DeploymentRequest) -> bytes:
    """Raises ResourceExhausted if the runner couldn't decode the request."""
    encoded = encode(request)
    if len(encoded) > BYTES_MAX:
        raise ResourceExhausted(TOO_LARGE)
    return zlib.compress(encoded)


async def run_on_leader(
    context: Context, packed: PackedDeployment, journal: Journal[DeploymentProgress]
) -> DeploymentProgress:
    """Prepare a release, and start it. Raises Unimplemented if the command must do that."""
    request = decode_strict(DeploymentRequest, zlib.decompressobj().decompress(packed.request, BYTES_MAX))
    if not packed.stack == request.file.name == request.release.stack:
        raise InvalidArgument.at("arguments", "must name one stack")
    releases = context.client.releases
    if journal.is_forward_only:
        release_id = derive_object_id("release", packed.request_id, "")
        started = next((release for release in await releases.list(packed.stack) if release.id == release_id), None)
        if started is None:
            journal.is_abandoned = True
            raise NotFound(f"the release was started, but is no longer in the history of {packed.stack}")
    else:
        plan = await prepare_release(context, request, journal)
        if not fits_in_record(plan):
            raise Unimplemented(f"{TOO_LARGE}, so its command must run it")
        started = await releases.start(plan, request_id=packed.request_id)
    await save_builds(context, packed.stack, request.builds)
    return replace(journal.checkpoint or DeploymentProgress(), number=started.number)


async def prepare_release(
    context: Context, request: DeploymentRequest, journal: Journal[DeploymentProgress]
) -> ReleasePlan:
    """Write the objects that a release needs, and return its plan. The checkpoint then lists those objects."""
    with with_pending_changes(request.release.stack, request.release.change):
        return await _prepare_release(context, request, journal)


async def _prepare_release(
    context: Context, request: DeploymentRequest, journal: Journal[DeploymentProgress]
) -> ReleasePlan:
    release, earlier = request.release, journal.checkpoint
    if earlier is not None:
        await _wait_for_operations(context, {change.name for change in earlier.provided if change.verb != "leave"})
    await check_is_current(context, release.stack, release.follows)
    options = DeployOptions(prune=request.prunes, drops_settings=release.drops_protections)
    file, planner = await create_planner(context, request.file.to_file(), options, request.expiry)
    if request.previewed_specs is not None:
        _check_unchanged(request.previewed_specs, hash_specs(planner.snapshot.service_specs))
    plan = await planner.build_plan(file)
    await check_app_files(context, plan.steps, may_drop=options.drops_settings)
    for remark in plan.remarks:
        context.output.print_to_stderr(f"warning: {remark}")

    await journal.save("creating databases, networks, secrets, and configs", _summarize(plan, earlier))
    if await record_expiry(context, file.name, planner.expiry):
        plan = await planner.plan_again(file)  # An expired stack's objects were being removed until now.
    for provider in planner.providers:
        await provider.apply(request.uploads)
        plan = await apply.with_provided_ids(context, plan)
        await check_is_current(context, release.stack, release.follows)
    before = plan
    plan, rotations = await apply.apply_stack_resources(context, file, plan)
    await _report_warnings(context, plan, is_quiet=release.quiet)
    plan = await apply.with_failed_jobs(context, plan)
    trusted = planner.snapshot.admin_only.newly_trusted
    progress = replace(
        _summarize(plan, earlier),
        trusted=tuple((step.noun, step.name) for step in plan.payloads if (step.noun, step.name.lower()) in trusted),
        version_ids=tuple(plan.versions.keys() - _list_other_versions(planner.snapshot.payloads, trusted)),
    )
    await journal.save("starting the release", progress)

    rotated = [step for step in plan.payloads if step.verb == "rotate"]
    return replace(
        with_steps(release, to_release_steps(plan.steps)),
        rotated=tuple(f"{step.noun} {step.name}" for step in rotated),
        rotations=rotations,
        rollback_targets=await _find_rollback_targets(context, before, rotated),
        pruned=tuple((step.noun, step.name) for step in plan.payloads if step.verb == "remove"),
    )


async def check_is_current(context: Context, stack: str, follows: int | None) -> None:
    """Raise Conflict if a stack has another latest release. The leader checks that again when a release starts."""
    if follows is not None:
        check_is_latest(follows, await context.client.releases.list(stack))


async def _wait_for_operations(context: Context, names: set[str]) -> None:
    """Wait for the operations that an earlier attempt started, because a plan must not see half of a database."""
    for operation in await context.client.operations.list():
        if operation.is_run_by_leader and names.intersection(operation.scope.subjects):
            await follow_operation(context, operation)


def _check_unchanged(previewed: Mapping[str, bytes], current: Mapping[str, bytes]) -> None:
    for name in sorted({*previewed, *current}):
        if name not in previewed:
            raise concurrent_change_error(name, "created")
        if current.get(name) != previewed[name]:
            raise concurrent_change_error(name, "changed" if name in current else "removed")


def _summarize(plan: DeploymentPlan, earlier: DeploymentProgress | None) -> DeploymentProgress:
    """Return the changes to a plan's objects, including those that an earlier attempt has made."""
    done = {} if earlier is None else {(each.noun, each.name): each for each in (*earlier.provided, *earlier.payloads)}

    def convert(step: ObjectDeployStep) -> ObjectChange:
        change = ObjectChange(verb=step.verb, noun=step.noun, name=step.name)
        return done.get((step.noun, step.name), change) if step.verb == "leave" else change

    return DeploymentProgress(provided=tuple(map(convert, plan.provided)), payloads=tuple(map(convert, plan.payloads)))


def _list_other_versions(payloads: Iterable[Secret | Config], keys: Iterable[tuple[str, str]]) -> set[str]:
    names = {name for _, name in keys}
    return {payload.id for payload in payloads if payload.name.lower() not in names}


def with_steps(plan: ReleasePlan, steps: Sequence[ReleaseStep]) -> ReleasePlan:
    """Return the plan with these steps. The removals at their end wait until the new version works."""
    end = len(steps) - sum(1 for _ in takewhile(lambda step: step.spec is None, reversed(steps)))
    return replace(plan, steps=tuple(steps[:end]), removals=tuple(steps[end:]))


async def _report_warnings(context: Context, plan: DeploymentPlan, *, is_quiet: bool) -> None:
    note = context.output.print_to_stderr
    for each in plan.payloads:
        if each.why:
            outcome = "rotated" if each.verb == "rotate" else "unchanged"
            note(f"warning: {each.noun} {each.name} is {outcome}: {each.why}")
    if plan.default_network_warning:
        note(f"warning: {plan.default_network_warning}")
    if not is_quiet:
        for notice in plan.notices:
            note(notice)
    plan = replace(plan, by_hand=await find_manual_changes(context, plan))
    for line in manual_change_lines(plan, format_short_difference):
        note(f"warning: {line[2:]}")


def fits_in_record(plan: ReleasePlan) -> bool:
    return len(msgspec.msgpack.encode(plan)) <= PLAN_BYTES_MAX and len(pack_plan(plan)) <= PACKED_PLAN_BYTES_MAX


def to_release_steps(steps: Iterable[ServiceStep]) -> tuple[ReleaseStep, ...]:
    shared = set(ReleaseStep.__struct_fields__) - {"needs"}
    return tuple(ReleaseStep(needs=step.after, **{name: getattr(step, name) for name in shared}) for step in steps)


async def _find_rollback_targets(
    context: Context, plan: DeploymentPlan, rotated: Iterable[ObjectDeployStep]
) -> dict[str, ServiceSpec]:
    """Return the specs from before a config's rotation, or from before an update of which no task runs."""
    configs = {each.name for each in rotated if each.noun == "config"}
    services = {each.name: each for each in await list_stack_services(context, plan.stack)}
    targets = {}
    for step in plan.steps:
        if step.old is None or step.spec is None or step.name not in services:
            continue
        if any(each.config_name in configs for each in step.old.task.container.configs):
            targets[step.name] = step.old
        if step.spec != step.old and (earlier := await _find_spec_before_stalled_update(context, services[step.name])):
            targets[step.name] = earlier
    return targets


async def _find_spec_before_stalled_update(context: Context, service: Service) -> ServiceSpec | None:
    update, previous = service.update_status, service.previous_spec
    if previous is None or update is None or update.state not in {UpdateState.UPDATING, UpdateState.PAUSED}:
        return None
    # The cluster sets a failure action for its own updates, such as a rotation, whose previous spec may be older.
    if update.on_failure is not None:
        return None
    if get_canary_status(service) is not None:  # The cluster keeps the stable version as the target.
        return None
    async with aclosing(context.client.services.progress(service.id)) as found:
        slots = (await anext(found)).slots
    # A new task that still shares its slot hasn't passed its release's check.
    tasks = await context.client.tasks.list(Filters(service_ids=(service.id,)))
    counts = Counter(each.slot or each.node_id for each in tasks if each.desired_state is TaskState.RUNNING)
    running = (each for each in slots if each.current and each.state is TaskState.RUNNING)
    return None if any(counts[each.slot or each.node_id] == 1 for each in running) else previous
