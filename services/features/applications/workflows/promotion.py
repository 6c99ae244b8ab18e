"""Releases the build that one application runs to another, without its source or an upload.

Invariant: an admin-only process receives only an image and a command that no operator could have written.
"""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from swarmbus.client.images import with_image
from swarmbus.features.applications.core.promotion import Processes, list_missing_paths, promote_processes, with_build
from swarmbus.features.applications.special_variables import RELEASE_COMMAND
from swarmbus.features.applications.workflows.app_lookup import fetch_app_processes
from swarmbus.features.applications.workflows.build_inputs import check_promoted_inputs
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, PermissionDenied
from swarmbus.kit.model.releases.build_records import BuildRecord, pack_build
from swarmbus.kit.model.releases.records import ReleasePlan, ReleaseState, find_current_release
from swarmbus.kit.model.specs import ServiceSpec, get_argv
from swarmbus.kit.model.syntax.image_names import find_image_stack, is_in_builtin_registry, split_image
from swarmbus.kit.model.workloads.app_variables import RELEASE, is_app_process
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.operations.admin_only import fetch_admin_only
from swarmbus.operations.apps import fetch_app
from swarmbus.operations.context import Context
from swarmbus.operations.images.push import copy_image_to_stack
from swarmbus.operations.stacks import list_stack_services
from swarmbus.releases.workflows.deploying.build_release import release_build
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.stack.build_history import save_builds


async def promote_app(deployment: Deployment, source: str, target: str) -> None:
    """Release the build of ``source`` to ``target``. Processes that fail are recorded in ``deployment.failures``."""
    if source == target:
        raise InvalidArgument.at("--to", "must be another application than the one that has the build", target)
    await deployment.take_turn(target, partial(_promote_app, deployment, source, target))


async def _promote_app(deployment: Deployment, source: str, target: str) -> None:
    context = deployment.context
    existing = await list_stack_services(context, target)
    if not (current := {x.name.removeprefix(f"{target}_"): x.spec for x in existing if is_app_process(x.spec)}):
        raise FailedPrecondition(
            f"cannot promote to {target}: it isn't deployed, or you have no access to it",
            hint=f"deploy it once from its directory, with `swarmctl deploy --name {target}`",
        )
    build, release, is_trusted = await _fetch_build(context, source, target, current)
    # A command from the variable belongs to its application, and not to the build.
    if is_own := await _runs_release_variable(context, source, build):
        del build[RELEASE]
    if RELEASE in current.keys() - build.keys() and (is_own or await _runs_release_variable(context, target, current)):
        task = next(iter(build.values())).task
        build[RELEASE] = with_image(current[RELEASE], task.container.image, task.placement.platforms)
    elif is_own:
        context.output.print_to_stderr(f"warning: no release command runs, because only {source} has {RELEASE_COMMAND}")
    promoted = promote_processes(build, current, target)
    if missing := ", ".join(list_missing_paths(build, promoted)):
        context.output.print_to_stderr(f"warning: only {source} stores {missing} on a volume, and {target} doesn't")
    specs = list(promoted.values())
    admin_only = await fetch_admin_only(context, specs)
    for spec in specs:
        if (privilege := admin_only.describe(spec)) and not is_trusted:
            raise PermissionDenied(
                f"cannot promote {source}: operators can change its build, and {spec.annotations.name} {privilege}",
                hint=f"as an admin, run `swarmctl app share {target}`, or deploy {target} from its directory",
            )
    records = await check_promoted_inputs(context, source, target, list(build.values()), specs)
    context.output.print_to_stderr(f"{target}: {release.source}")
    copies: dict[str, str] = {}
    await release_build(
        deployment, release, existing, [await _with_own_image(context, x, source, target, copies) for x in specs]
    )
    if deployment.number:
        await save_builds(context, target, [_for_promotion(x, source) for x in records if x.variables is not None])


def _for_promotion(record: BuildRecord, source: str) -> BuildRecord:
    """Return the record without its log, which can have the other application's values."""
    log = pack_build(record.digest, f"built for {source}\n", {}).packed_log
    return replace(record, packed_log=log, input_digest="")


async def _fetch_build(
    context: Context, app: str, target: str, replaced: Processes
) -> tuple[dict[str, ServiceSpec], ReleasePlan, bool]:
    """Return an application's processes, the release that promotes them, and whether only admins could write them."""
    live = {each.name: each.spec for each in await fetch_app_processes(context, app)}
    # The leader doesn't check the fake driver's images, so an operator can name one of any stack.
    has_real_driver = any(each.task.driver != "fake" for each in replaced.values())
    for name, spec in live.items():
        if spec.task.driver == "fake" and (has_real_driver or is_in_builtin_registry(spec.task.container.image)):
            raise _build_source_error(app, f"{name} uses the fake driver, which runs no image")
    history = await context.client.releases.list(app)
    current = find_current_release(history)
    if current is None or current.state is not ReleaseState.SUCCEEDED:
        raise _build_source_error(app, "its last deployment hasn't succeeded")
    specs = {name: spec for name, spec in live.items() if not is_unscheduled_job(spec) and name in current.images}
    if not specs or any(
        _get_digest(current.images[name]) != _get_digest(spec.task.container.image) for name, spec in specs.items()
    ):
        raise _build_source_error(app, f"it doesn't run the images of release {current.number}")
    # A rollback leaves one-time jobs at the newer version, so read them from the release that deployed the code.
    origin = next((each for each in history if each.number == (current.origin or current.restores)), current)
    reply = await context.client.releases.get(app, origin.number)
    recorded = {} if reply.plan is None else reply.plan.specs
    images = {
        _get_digest(each.task.container.image): each.task.container.image for each in (*live.values(), *specs.values())
    }
    for name, job in (live if origin.restores else recorded).items():
        if is_unscheduled_job(job) and is_app_process(job):
            if (
                origin.restores or _get_digest(job.task.container.image) not in images
            ):  # A plan can name the image of any stack.
                raise _build_source_error(app, f"the version of {name} that belongs to its code is unknown")
            built = with_image(job, images[_get_digest(job.task.container.image)], job.task.placement.platforms)
            specs[name] = with_build(live.get(name, job), built)
    admin_only = await fetch_admin_only(context, specs.values())
    is_trusted = not reply.untrusted_author and all(
        admin_only.describe(each) and not find_image_stack(each.task.container.image) for each in specs.values()
    )
    release = ReleasePlan(
        stack=target,
        source=f"promotion of release {current.number} of {app}",
        runtimes={target + name.removeprefix(app): text for name, text in current.runtimes.items()},
        commit=current.commit,
        commit_message=current.commit_message,
        is_dirty=current.is_dirty,
    )
    return {name.removeprefix(f"{app}_"): spec for name, spec in specs.items()}, release, is_trusted


def _get_digest(image: str) -> str:
    return split_image(image)[2] or image


def _build_source_error(app: str, reason: str) -> FailedPrecondition:
    return FailedPrecondition(
        f"cannot promote {app}: {reason}", hint=f"review `swarmctl history {app}`, and deploy {app} again"
    )


async def _runs_release_variable(context: Context, app: str, processes: Processes) -> bool:
    if RELEASE not in processes:
        return False
    command = (await fetch_app(context.client, app)).environment.get(RELEASE_COMMAND, "").strip()
    container = processes[RELEASE].task.container
    return bool(command) and any(each.strip().endswith(command) for each in get_argv(container)[-1:])


async def _with_own_image(
    context: Context, spec: ServiceSpec, source: str, app: str, copies: dict[str, str]
) -> ServiceSpec:
    """Return a spec whose image the application may use. ``copies`` caches the references of copied images."""
    image = spec.task.container.image
    if not is_in_builtin_registry(image):
        return spec
    if image not in copies:
        is_copied = find_image_stack(image) or is_confined(spec.task)
        stored = await copy_image_to_stack(context, image, app) if is_copied else image
        # The store finds an image by its digest. Commands display the name, so it must be that of the application.
        area, _, name = stored.rpartition("/")
        is_renamed = split_image(stored)[2] and name.startswith(source.lower())
        copies[image] = f"{area}/{app.lower()}{name[len(source) :]}" if is_renamed else stored
    return with_image(spec, copies[image], spec.task.placement.platforms)
