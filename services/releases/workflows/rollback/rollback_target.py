"""Selects the release that ``stack rollback`` restores.

Invariant: after a deployment that didn't succeed, the target is the last version that worked, even if it still runs.
Only the rollback after that one goes further back. ``deploy || rollback`` undoes no other deployment that may work.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Container, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmbus.client.images import with_image
from swarmbus.kit.errors import FailedPrecondition, NotFound, SwarmError, Unavailable
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.attachments import list_attachments
from swarmbus.kit.model.ids import NetworkId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import (
    BASELINE_SOURCE,
    REJECTION_S,
    Release,
    ReleasePlan,
    ReleaseState,
    find_current_release,
    is_same_deployment,
)
from swarmbus.kit.model.security.app_sharing import is_unconfined
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import DependencyCondition
from swarmbus.kit.model.syntax.image_names import split_image
from swarmbus.kit.model.workloads.app_domains import without_domains
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.completion import (
    Completion,
    get_completion,
    get_permitted_completion,
    is_migration,
)
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.operations.confinement import confine_stored_spec
from swarmbus.operations.context import Context, fetch_cluster_time
from swarmbus.operations.stacks import guess_stack_name
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.planning.plan import DeploymentPlan
from swarmbus.releases.workflows.stack.last_applied import file_settable_spec
from swarmbus.releases.workflows.stack.options import load_stack
from swarmbus.releases.workflows.stack.versions import parse_image_version

_FAILED: Final = frozenset({ReleaseState.FAILED, ReleaseState.ROLLED_BACK})


class RollbackTarget(NamedTuple):
    number: int
    plan: ReleasePlan
    latest: Mapping[str, ServiceSpec]
    """The specs of the release that is in effect."""
    one_time: Collection[str]
    """The services that a rollback would run again, such as migrations."""
    failure: str = ""
    """Describes the deployment that the rollback reacts to, if any."""
    untouched: Collection[str] = ()
    """The services that this deployment hasn't changed. They keep any manual changes."""


@asynccontextmanager
async def report_rejection(deployment: Deployment, stack: str) -> AsyncIterator[None]:
    """Record that a deployment was rejected or superseded, so that ``deploy || rollback`` undoes no other one.

    ``stack`` is the name to use if the stack file couldn't be parsed.
    """
    try:
        yield
    except SwarmError as error:
        if not isinstance(error, Unavailable):
            await _report_failure(deployment, deployment.stack or stack)
        raise
    if deployment.status.errors:
        await _report_failure(deployment, deployment.stack or stack)


async def _report_failure(deployment: Deployment, stack: str) -> None:
    releases, status, number = deployment.context.client.releases, deployment.status, deployment.number
    with suppress(SwarmError):  # The deployment's own error is the one to report.
        has_newer = number and any(x.number > number and not x.is_partial for x in await releases.list(stack))
        has_started = number or status.applied or status.errors
        if stack and (has_newer or status.state is ReleaseState.SUPERSEDED or not has_started):
            await releases.report_rejection(stack)


async def deploy_sources(deployment: Deployment, sources: Sequence[tuple[str, str]]) -> DeploymentPlan:
    """Deploy the results of ``read_stack_file``."""
    async with report_rejection(deployment, deployment.options.name or guess_stack_name(text for _, text in sources)):
        return await deployment.run(await load_stack(deployment.context, sources, deployment.options))


class TargetSearch:
    def __init__(
        self, context: Context, history: Sequence[Release], existing: Sequence[Service], retained: Container[str]
    ) -> None:
        """``retained`` names the services that a rollback ignores, although a release may have deployed them."""
        self._context = context
        self._retained = retained
        self._history = history
        self._existing = existing
        self._current = find_current_release(history)
        self._full = [each for each in reversed(history) if not each.is_partial]
        self._plans: dict[int, ReleasePlan] = {}

    async def find_named(self, name: str) -> RollbackTarget | None:
        """Return the release with a number or an application version, if any."""
        named = [each for each in self._history if str(each.number) == name]
        if named and named[0].is_partial and named[0].state is ReleaseState.SUCCEEDED:
            code = find_current_release(self._history[: self._history.index(named[0])])
            is_same_code = code is not None and named[0].images.items() <= code.images.items()
            named = [code] if code and is_same_code else named
        named = named or [each for each in self._full if _has_version(each, name)]
        if named and not any(each.can_restore for each in named):
            reason = "changed only variables or settings" if named[0].is_partial else "was not completely deployed"
            raise FailedPrecondition(
                f"release {named[0].number} of {named[0].stack} {reason}, so it cannot be restored"
            )
        release = next((each for each in named if each.can_restore), None)
        return None if release is None else await self._build_target(release)

    async def find_previous(self) -> RollbackTarget | None:
        # A rollback that was itself rolled back has changed nothing, so the next one tries the same release.
        tried = [x for x in self._history if not (x.restores and x.state is ReleaseState.ROLLED_BACK)]
        good = next((each for each in self._full if each.state is ReleaseState.SUCCEEDED), None)
        since = [each for each in tried if good is None or each.number > good.number]
        if failed := [
            x for x in since if x.state is not ReleaseState.SUCCEEDED and (not x.is_partial or x is tried[-1])
        ]:
            return await self._find_before_failure(good, failed)
        if good is None:
            return None
        target = await self._build_target(good)
        # If a service has an image that no release gave it, as after `service update`, the last release is the target.
        images = {x.spec.task.container.image for x in self._existing if x.name in target.latest}
        new = images.difference(*(each.images.values() for each in self._history if each is not good))
        if not new.issubset(good.images.values()):
            return target
        # A rollback that had nothing to undo has recorded such an image without restoring it.
        if new and (restored := next((x for x in self._full if x.number == good.restores), None)):
            return await self._build_target(restored)
        for release in self._list_candidates(before=good.origin or good.restores or good.number):
            earlier = await self._build_target(release)
            then, now = (_get_content(x, earlier.one_time, target.latest) for x in (earlier.plan.specs, target.latest))
            if then != now:
                return earlier
        return None

    async def follows_rejection(self) -> bool:
        """Return whether the rollback reacts to a deployment that was rejected or superseded.

        Neither another user's rejection nor the user's own can delay the rollback of a release that has failed.
        """
        if not self._history or self._history[-1].state in {ReleaseState.FAILED, ReleaseState.ROLLED_BACK}:
            return False
        rejections = self._history[-1].rejections
        rejected_at = rejections.get((await self._context.client.whoami()).name) if rejections else None
        return rejected_at is not None and await fetch_cluster_time(self._context) - rejected_at < REJECTION_S

    async def list_canceled(self, specs: Mapping[str, ServiceSpec]) -> list[int]:
        """Return the numbers of the releases in progress that a rollback to these specs supersedes."""
        plans = {x.number: await self._fetch_plan(x) for x in self._history if x.state.is_active}
        return [
            number
            for number, plan in plans.items()
            if any(not is_same_deployment(spec, specs.get(name, spec)) for name, spec in plan.specs.items())
        ]

    async def _find_before_failure(self, good: Release | None, failed: Sequence[Release]) -> RollbackTarget | None:
        last = failed[-1]
        if (release := good or next(iter(self._list_candidates(before=last.number)), None)) is None:
            return None
        # A plan's old specs aren't trusted, but here they only keep a service from being changed.
        first = await self._fetch_plan(next(each for each in failed if each.number > release.number))
        before = {step.name: first.rollback_targets.get(step.name, step.old) for step in first.all_steps}
        untouched = {x.name for x in self._existing if (old := before.get(x.name)) and is_same_deployment(old, x.spec)}
        target = await self._build_target(release)
        return target._replace(failure=f"release {last.number} did not succeed", untouched=untouched)

    def _list_candidates(self, before: int) -> list[Release]:
        """Prefer a verified release to one that was replaced too early for that."""
        states = ReleaseState.SUCCEEDED, ReleaseState.SUPERSEDED
        return [x for state in states for x in self._full if x.number < before and x.state is state and x.can_restore]

    async def _build_target(self, release: Release) -> RollbackTarget:
        plan = await self._fetch_plan(release)
        latest = {} if self._current is None else (await self._fetch_plan(self._current)).specs
        known = {*each.one_time for each in self._history if each.number >= release.number}
        services = {each.name: each for each in self._existing}
        specs = {**{name: each.spec for name, each in services.items()}, **plan.specs}
        once = {name: spec for name, spec in specs.items() if get_permitted_completion(spec) is Completion.ONCE}
        ids = tuple(services[name].id for name in once if name in services)
        tasks = await self._context.client.tasks.list(Filters(service_ids=ids)) if ids else ()
        needs = (*spec.depends_on for spec in specs.values())
        known.update(each.service for each in needs if each.condition is DependencyCondition.COMPLETED)
        for name, spec in once.items():
            own = (each for each in tasks if name in services and each.service_id == services[name].id)
            if get_completion(spec, ()) is Completion.ONCE or (name in services and is_migration(services[name], own)):
                known.add(name)
        return RollbackTarget(release.number, plan, latest, one_time=known & once.keys())

    async def _fetch_plan(self, release: Release) -> ReleasePlan:
        if release.number not in self._plans:
            plan = (await self._context.client.releases.get(release.stack, release.number)).plan
            assert plan is not None, "a release that is read by its number has a plan"
            steps = tuple(each for each in plan.steps if each.name not in self._retained)
            self._plans[release.number] = replace(plan, steps=steps)
        return self._plans[release.number]


def _has_version(release: Release, version: str) -> bool:
    if version == release.commit[:7] and not release.is_dirty:
        return True
    return any(version in (parse_image_version(image), split_image(image)[1]) for image in release.images.values())


def _as_shared(spec: ServiceSpec, latest: ServiceSpec | None) -> ServiceSpec:
    """Return an earlier spec without the differences that only ``app share`` has caused, for a comparison."""
    if latest is None or not is_confined(latest.task):
        return spec
    if is_unconfined(spec) and STACK_LABEL in spec.annotations.labels:
        spec = confine_stored_spec(spec, NetworkId(""))
    image, digest = latest.task.container.image, split_image(spec.task.container.image)[2]
    return (
        with_image(spec, image, spec.task.placement.platforms) if digest and digest == split_image(image)[2] else spec
    )


def _get_content(
    specs: Mapping[str, ServiceSpec], one_time: Container[str], latest: Mapping[str, ServiceSpec]
) -> dict[str, object]:
    """Return the parts of these specs that a rollback restores."""
    settable = {name: file_settable_spec(_as_shared(spec, latest.get(name))) for name, spec in specs.items()}
    return {
        name: (
            settable[name].task if is_app_process(spec) else replace(settable[name], depends_on=()),
            without_domains(spec).endpoint,
            spec.task.container.configs,
            [each.prefix for each in list_attachments(spec) if each.is_declared],
        )
        for name, spec in specs.items()
        if name not in one_time and get_completion(spec, ()) is not Completion.ONCE
    }


async def has_only_failed(context: Context, app: str) -> bool:
    """Return whether the history is complete, and has no release that may have worked."""
    with suppress(NotFound):
        history = await context.client.releases.list(app)
        is_complete = bool(history) and history[0].number == 1 and history[0].source != BASELINE_SOURCE
        return is_complete and all(each.state in _FAILED for each in history)
    return False
