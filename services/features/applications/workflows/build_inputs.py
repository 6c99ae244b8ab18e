"""Stops a change of variables or a promotion that would leave an image with other values than its application has.

Invariant: if an image has no record of its variables, all front-end variables count as compiled in.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import product
from typing import Final

from msgspec.structs import replace

from swarmbus.client.client import call_method
from swarmbus.features.applications.core.build_inputs import (
    collect_values,
    list_changed_arguments,
    list_changed_inputs,
    record_variables,
)
from swarmbus.features.applications.core.follow_messages import LIST_FOLLOWS, ListFollowsRequest
from swarmbus.kit.errors import FailedPrecondition, NotFound
from swarmbus.kit.model.grouping import group_values
from swarmbus.kit.model.objects import get_spec_stack
from swarmbus.kit.model.releases.build_records import BuildRecord, BuildVariables
from swarmbus.kit.model.releases.records import find_current_release
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.syntax.image_names import is_in_builtin_registry, split_image
from swarmbus.kit.model.text import format_names
from swarmbus.kit.model.workloads.app_variables import Changes, get_app_variables
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.operations.admin_only import fetch_admin_only
from swarmbus.operations.apps import fetch_app
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_app_processes

_BUILD_STEP: Final = re.compile(r"(?m)^\s*(building( (?!on )[^:\n]+)?: |reusing |\[part of the )")
"""Matches the log of a build that ran commands, or may have."""


class NeedsRebuild(FailedPrecondition):
    """A command has changed nothing, because it needs a new build. A caller with the source can run that instead."""

    def __init__(self, message: str, hint: str, *, app: str, names: Sequence[str]) -> None:
        super().__init__(message, hint=hint)
        self.app = app
        """The application that runs the code to build."""
        self.names = names


def _group_by_image(specs: Iterable[ServiceSpec]) -> dict[str, list[ServiceSpec]]:
    """Return the processes that run each uploaded image, by its digest."""
    images = ((spec.task.container.image, spec) for spec in specs if not is_unscheduled_job(spec))
    return dict(group_values((split_image(image)[2], spec) for image, spec in images if is_in_builtin_registry(image)))


def group_by_build(specs: Iterable[ServiceSpec]) -> dict[str, list[ServiceSpec]]:
    """Return the processes that run each built directory, by image digest. A Dockerfile receives no variables."""
    return _group_by_image(spec for spec in specs if spec.task.driver == "process")


async def fetch_build_records(context: Context, app: str, specs: Sequence[ServiceSpec]) -> dict[str, BuildRecord]:
    """Return the newest record of each image that has one, by digest.

    Operators can store any record. For an admin-only process, theirs neither replaces an admin's nor selects secrets.
    """
    digests = _group_by_image(specs).keys() - {""}
    if not (found := await context.client.releases.list_builds(app, digests) if digests else ()):
        return {}
    is_protected = any(map((await fetch_admin_only(context, specs)).describe, specs))
    records = {}
    for record in sorted(found, key=lambda record: (is_protected and record.is_trusted, record.after_release)):
        variables = record.variables
        if variables and is_protected and not record.is_trusted:
            variables = replace(variables, secrets=())
        records[record.digest] = _with_variables(replace(record, variables=variables))
    return records


def _with_variables(record: BuildRecord) -> BuildRecord:
    if record.variables is None and (log := record.unpack_log()) and not _BUILD_STEP.search(log):
        return replace(record, variables=BuildVariables())
    return record


def list_stale_inputs(
    records: Mapping[str, BuildRecord],
    specs: Iterable[ServiceSpec],
    variables: Mapping[str, str],
    assumed: Mapping[str, str] | None = None,
) -> list[str]:
    """Return the variables with which the processes' images weren't built.

    An image without a record counts as built with ``assumed`` or, by default, without any front-end variable.
    """
    names: set[str] = set()
    for digest, owners in group_by_build(specs).items():
        if (built := records.get(digest, BuildRecord()).variables) is None:
            built = record_variables({} if assumed is None else collect_values(owners, assumed), (), has_front_end=True)
        names.update(list_changed_inputs(built, collect_values(owners, variables)))
    return sorted(names)


async def list_changed_build_inputs(context: Context, app: str, changes: Changes) -> list[str]:
    """Return the changed variables whose new values the application's images lack."""
    specs = [each.spec for each in await list_app_processes(context, app)]
    if not (builds := group_by_build(specs)):
        return []
    stored = (await fetch_app(context.client, app)).environment
    new = {name: value for name, value in {**stored, **changes}.items() if value is not None}
    running = get_app_variables(next(iter(builds.values()))[0])
    stale = list_stale_inputs(await fetch_build_records(context, app, specs), specs, new, running)
    return [name for name in stale if name in changes]


async def check_build_inputs(context: Context, app: str, changes: Changes) -> None:
    """Raise NeedsRebuild if only a new build can apply one of the changes."""
    if names := await list_changed_build_inputs(context, app, changes):
        verb = "unset" if all(each is None for each in changes.values()) else "set"
        raise NeedsRebuild(
            f"nothing was changed, because {app} needs a new build for {format_names(names)}",
            f"store the change with `swarmctl env {verb} --stage {app} ...`, and then {await describe_rebuild(context, app)}",
            app=app,
            names=names,
        )


async def check_promoted_inputs(
    context: Context, source: str, target: str, build: Sequence[ServiceSpec], promoted: Sequence[ServiceSpec]
) -> list[BuildRecord]:
    """Return the records of the promoted images. Raises NeedsRebuild unless they suit the target's variables."""
    if not _group_by_image(promoted):
        return []
    records = await fetch_build_records(context, source, build)
    own = (await fetch_app(context.client, target)).environment
    names = set(list_stale_inputs(records, promoted, own))
    if unknown := [*each for digest, each in group_by_build(build).items() if _is_unknown(records, digest)]:
        names.update(list_stale_inputs({}, unknown, get_app_variables(unknown[0])))
    running = [process.spec for process in await list_app_processes(context, target)]
    for built, replaced in product(records.values(), (await fetch_build_records(context, target, running)).values()):
        if built.variables and replaced.variables and _share_process(built, build, replaced, running):
            names.update(list_changed_arguments(built.variables, replaced.variables))
    if names:
        raise NeedsRebuild(
            f"cannot promote {source}: {target} needs its own build for {format_names(sorted(names))}",
            f"check out the version of {source}, and run `{await _format_deploy_command(context, target)}`",
            app=source,
            names=sorted(names),
        )
    return list(records.values())


def _share_process(
    one: BuildRecord, specs: Sequence[ServiceSpec], other: BuildRecord, other_specs: Sequence[ServiceSpec]
) -> bool:
    """Return whether the images of two applications run the same process type."""

    def list_types(record: BuildRecord, owners: Sequence[ServiceSpec]) -> set[str]:
        return {x.annotations.name.removeprefix(get_spec_stack(x)) for x in _group_by_image(owners)[record.digest]}

    return not list_types(one, specs).isdisjoint(list_types(other, other_specs))


async def _format_deploy_command(context: Context, app: str) -> str:
    """A local build doesn't receive the variables that operators set."""
    stored = await fetch_app(context.client, app)
    needs_cluster = stored.by_operators or await context.is_operator()
    return f"swarmctl deploy --name {app}{' --build cluster' if needs_cluster else ''}"


def _is_unknown(records: Mapping[str, BuildRecord], digest: str) -> bool:
    return records.get(digest, BuildRecord()).variables is None


async def describe_rebuild(context: Context, app: str) -> str:
    """Return the step that builds an application again, in the way that it was last deployed."""
    if (await call_method(context.client, LIST_FOLLOWS, ListFollowsRequest(stack=app))).follows:
        return f"run `swarmctl git retry {app}`"
    deploy = f"run `{await _format_deploy_command(context, app)}` in its directory"
    with suppress(NotFound):
        current = find_current_release(await context.client.releases.list(app))
        if current and (plan := (await context.client.releases.get(app, current.number)).plan) and plan.commit_path:
            return f"repeat your `git push`, or {deploy}"
    return deploy
