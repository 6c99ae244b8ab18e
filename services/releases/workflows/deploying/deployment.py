"""Deploys a stack as a release, and follows that release. Used by the deploy commands and the Python API."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import aclosing, suppress
from functools import partial, wraps
from itertools import takewhile
from typing import Concatenate, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from swarmbus.client.images import with_image
from swarmbus.kit.errors import Code, Conflict, NotFound, SwarmError, Unimplemented
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.releases import (
    PACKED_PLAN_BYTES_MAX,
    PLAN_BYTES_MAX,
    ROTATIONS_FIELD,
    ReleaseEvent,
    ReleaseProgress,
)
from swarmbus.kit.model.apps.app import App
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.previous_release.unknown_fields import ignore_unknown_field
from swarmbus.kit.model.published_addresses import list_published_addresses
from swarmbus.kit.model.releases.build_records import BuildRecord
from swarmbus.kit.model.releases.records import (
    HintScope,
    Release,
    ReleasePlan,
    ReleaseState,
    ReleaseStatus,
    ReleaseStep,
    check_is_latest,
    pack_plan,
)
from swarmbus.kit.model.releases.verify_settings import DEFAULT_PATH
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import TaskState, UpdateState
from swarmbus.kit.model.status.progress import Progress
from swarmbus.kit.model.status.transient import is_transient
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.model.workloads.scaling_text import describe_promotion
from swarmbus.kit.model.workloads.stack_expiry import StackEnd
from swarmbus.operations.apps import fetch_app, get_pending_changes, store_app_change
from swarmbus.operations.context import Context
from swarmbus.operations.notices_part import print_deployment_notices
from swarmbus.operations.reachability import Reachability, find_public_hosts
from swarmbus.operations.stacks import list_stack_services, record_expiry
from swarmbus.releases.core.rollout.failures import decode_error
from swarmbus.releases.workflows.deploying.app_files import check_app_files, check_directories_stay
from swarmbus.releases.workflows.deploying.deploy_output import format_deploy_result, format_plan_changes
from swarmbus.releases.workflows.deploying.outcome import describe_failed_release
from swarmbus.releases.workflows.deploying.repeated_notices import hash_notice, select_new_notices
from swarmbus.releases.workflows.deploying.turns import TURNS_MAX, may_plan_again, wait_for_turn
from swarmbus.releases.workflows.planning import apply
from swarmbus.releases.workflows.planning.access import hash_inputs
from swarmbus.releases.workflows.planning.build import (
    Programs,
    build_and_push,
    check_may_upload,
    pack_builds,
    package_apps,
    specs_for_plan,
    warn_about_files,
)
from swarmbus.releases.workflows.planning.drift import find_manual_changes
from swarmbus.releases.workflows.planning.plan import (
    DeploymentPlan,
    ServiceStep,
    format_access,
    format_short_difference,
    manual_change_lines,
)
from swarmbus.releases.workflows.planning.planner import DeploymentPlanner, prepare_deployment
from swarmbus.releases.workflows.rollout.backup_steps import encode_backups
from swarmbus.releases.workflows.rollout.observer import DeploymentObserver
from swarmbus.releases.workflows.rollout.rollout import Rollout
from swarmbus.releases.workflows.rollout.rotations import apply_rotations
from swarmbus.releases.workflows.stack.build_history import collect_build_logs, save_builds
from swarmbus.releases.workflows.stack.options import DeployOptions
from swarmbus.releases.workflows.stack.versions import parse_tag_version
from swarmbus.spec.stack.file import StackFile
from swarmbus.spec.stack.secret_changes import ObjectDeployStep

RECONNECT_S: Final = 60.0
RECONNECT_PAUSE_S: Final = 0.5

_TIMESTAMP = re.compile(r"\d{8}-\d{6}$")


class SourceDeploySettings(NamedTuple):
    """The extra settings for a stack that is deployed from its source directory.

    Unlike with other stacks, deploying it reruns its failed jobs, and a failure rolls it back by default.
    """

    source: str
    """The origin and version of the source code, for the release history."""
    describe: Callable[[Programs], Sequence[str]]
    """Returns the summary and the advice that precede the plan's changes, unless the last deployment had them too."""
    hint_scope: HintScope = HintScope()
    commit: str = ""
    commit_message: str = ""
    is_dirty: bool = False
    commit_path: str = ""
    notices: tuple[str, ...] = ()
    """The notices from before the build, which the next deployment omits."""
    follows: int = 0
    """The stack's latest release when the application was loaded."""
    reload: Callable[[Sequence[Release]], Awaitable[StackFile]] | None = None
    """Loads and checks the application again after these releases, because its stack depends on their result."""

    def format_source(self, tags: Iterable[str]) -> str:
        """Return ``source`` with the version in the images' tags if the two differ only in the timestamp."""
        file, _, own = self.source.rpartition(" at ")
        versions = set(map(parse_tag_version, tags))
        if len(versions) != 1 or _TIMESTAMP.sub("", min(versions)) != _TIMESTAMP.sub("", own):
            return self.source
        return f"{file} at {min(versions)}"


class _Built(NamedTuple):
    """The images of a deployment, which it keeps if it must plan again."""

    file: StackFile
    variables: App
    programs: Programs
    records: Sequence[BuildRecord]

    def is_current(self, file: StackFile, variables: App) -> bool:
        return file.builds == self.file.builds and variables.environment == self.variables.environment

    def add_images(self, file: StackFile) -> StackFile:
        tasks = {
            spec.annotations.name: spec.task for spec in self.file.services if spec.annotations.name in file.builds
        }

        def add_image(spec: ServiceSpec) -> ServiceSpec:
            task = tasks.get(spec.annotations.name)
            return spec if task is None else with_image(spec, task.container.image, task.placement.platforms)

        return replace(file, services=tuple(map(add_image, file.services)))


class _EventReplay:
    """Shows the events of a release that runs on the leader."""

    def __init__(self, context: Context, observer: DeploymentObserver) -> None:
        self._context = context
        self._observer = observer
        self._failed: set[tuple[str, str]] = set()
        self._show_progress: Callable[[Progress], None] | None = None

    def show(self, event: ReleaseEvent) -> None:
        if event.applied_id:
            self._observer.on_service_applied(event.applied_id)
        elif event.note:
            self._context.output.print_to_stderr(event.note)
        elif event.waits_for:
            self._show_progress = self._observer.make_progress_callback(event.waits_for)
        elif event.progress is not None and self._show_progress is not None:
            self._show_progress(event.progress)
        elif (
            (error := event.error)
            and error.service
            and (key := (error.service, error.message[:100])) not in self._failed
        ):
            self._failed.add(key)
            self._observer.on_service_failed(error.service, decode_error(error))


class Deployment:
    """One deployment or rollback. A service that doesn't work is recorded in ``failures``; other errors are raised."""

    def __init__(self, context: Context, options: DeployOptions, observer: DeploymentObserver) -> None:
        self.context = context
        self.options = options
        self.observer = observer
        self.status = ReleaseStatus()
        self.stack = ""
        """The stack's name, once ``run`` has its file."""
        self.number = 0
        """The number of the release, or 0 if the cluster didn't record it."""
        self.is_skipped = False
        """Whether a rollback started no release, because that could have undone another deployment."""
        self._reachability = Reachability(context, {})
        self._follows: int | None = None
        """During this deployment's turn, the number of the release that it follows."""

    @property
    def failures(self) -> dict[str, SwarmError]:
        """The error of each service that failed, by service name, in the order in which they were detected."""
        return {each.service: decode_error(each) for each in self.status.errors if each.service}

    @property
    def is_complete(self) -> bool:
        return not self.status.errors and not self.status.awaiting_promotion

    async def take_turn[ResultT](
        self, stack: str, change: Callable[[], Awaitable[ResultT]], *, is_deployment: bool = False
    ) -> ResultT:
        """Call ``change`` once the stack's earlier releases have finished, and again if another gets ahead of it."""
        if self._follows is not None:
            return await change()
        number = self.number
        for _ in range(TURNS_MAX):
            self._follows = follows = await self.wait_for_turn(stack, is_deployment=is_deployment)
            try:
                return await change()
            except Conflict:
                history = await self.context.client.releases.list(stack)
                has_started = self.number != number
                if has_started or self.options.follows is not None or not may_plan_again(history, follows):
                    raise
            finally:
                self._follows = None
        raise Conflict(f"other commands kept changing {stack}, so nothing was deployed: try again")

    async def wait_for_turn(self, stack: str, *, is_deployment: bool) -> int:
        return await wait_for_turn(self.context, stack, self.options.timeout_s, is_deployment=is_deployment)

    async def run(self, file: StackFile, app: SourceDeploySettings | None = None) -> DeploymentPlan:
        """Deploy a stack, and return the plan that was applied."""
        self.stack = file.name
        self.context.output.on_interrupt = "interrupted: no service was changed"
        built: _Built | None = None

        async def deploy() -> DeploymentPlan:
            nonlocal built
            await self.check_is_current(file.name)
            current = file
            if app is not None and app.reload is not None and self._follows != app.follows:
                history = await self.context.client.releases.list(file.name)
                current = await app.reload([release for release in history if release.number > app.follows])
            prepared, end, planner = await prepare_deployment(self.context, current, self.options)
            earlier = await list_stack_services(self.context, file.name, with_retained=True)  # Databases are retained.
            if built is None or not built.is_current(prepared, planner.snapshot.variables):
                plan, built = await self._build(prepared, planner, app)
                prepared = built.add_images(prepared)
                if prepared.builds or app is not None:
                    plan = await planner.refresh_plan(plan, prepared, exclusive=app is not None)
            else:
                prepared = built.add_images(prepared)
                plan = await self._plan(prepared, planner, app, built.programs)
            await self.check_is_current(file.name)
            plan, release = await self._apply(prepared, end, planner, plan, app, built)
            if end is None and not release.backups:
                await print_deployment_notices(self.context, file.name, earlier)
            # After a failed or incomplete deployment, remove no objects, because the previous version may need them.
            return self._with_pruned(plan, release) if self.is_complete else plan

        return await self.take_turn(file.name, deploy, is_deployment=True)

    async def _plan(
        self, file: StackFile, planner: DeploymentPlanner, app: SourceDeploySettings | None, programs: Programs
    ) -> DeploymentPlan:
        """Return the plan, and show its changes."""
        plan = await planner.build_plan(file)
        if not self.options.drops_settings:
            await check_directories_stay(self.context, file.name, plan.steps)
        if app is not None:
            await self._print_summary(file, app, plan, programs)
        for line in format_access(plan, only_new=True):
            self.context.output.print_to_stderr(line)
        return plan

    async def _build(
        self, file: StackFile, planner: DeploymentPlanner, app: SourceDeploySettings | None
    ) -> tuple[DeploymentPlan, _Built]:
        """Build and upload the images. The plan precedes the upload, so that a rejected deployment uploads nothing."""
        context = self.context
        await check_may_upload(context, file)
        await warn_about_files(context, file.builds)
        existing, scope = planner.snapshot.service_specs, app.hint_scope if app else None
        variables = planner.snapshot.variables
        async with (
            collect_build_logs(context, file.name) as logs,
            package_apps(context, file, existing.values(), variables, self.options, scope, logs=logs) as programs,
        ):
            planned = replace(file, services=specs_for_plan(file.builds, file.services, existing, programs))
            plan = await self._plan(planned, planner, app, programs)
            services = await build_and_push(
                context, file.builds, file.services, programs, self.observer.build_log, options=self.options, logs=logs
            )
        file = replace(file, services=services)
        return plan, _Built(file, variables, programs, pack_builds(file, programs, logs))

    async def _apply(
        self,
        file: StackFile,
        end: StackEnd | None,
        planner: DeploymentPlanner,
        plan: DeploymentPlan,
        app: SourceDeploySettings | None,
        built: _Built,
    ) -> tuple[DeploymentPlan, ReleasePlan]:
        context, note, programs = self.context, self.context.output.print_to_stderr, built.programs
        await check_app_files(context, plan.steps, may_drop=self.options.drops_settings)
        for remark in plan.remarks:
            note(f"warning: {remark}")
        # If the stack's expiry time changed, refresh the plan. The stack may have expired already, in which case the
        # cluster was removing its objects until now.
        if await record_expiry(context, file.name, end):
            plan = await planner.refresh_plan(plan, file)
        for provider in planner.providers:
            await provider.apply()
            plan = await apply.with_provided_ids(context, plan)
        await self.check_is_current(file.name)
        before = plan
        plan, rotations = await apply.apply_stack_resources(context, file, plan)
        await self._report_warnings(plan)
        plan = await apply.with_failed_jobs(context, plan)
        rotated = [each for each in plan.payloads if each.verb == "rotate"]
        release = ReleasePlan(
            stack=plan.stack,
            source=app.format_source(each.tag for each in programs.values())
            if app
            else ", ".join(name for name, _ in file.sources),
            file="---\n".join(text if text.endswith("\n") else f"{text}\n" for _, text in file.sources),
            steps=to_release_steps(plan.steps),
            rotated=tuple(f"{each.noun} {each.name}" for each in rotated),
            rotations=rotations,
            change=get_pending_changes(file.name),
            rollback_targets=await _find_rollback_targets(context, before, rotated),
            built=tuple(file.builds),
            input_digests=tuple(hash_inputs(file)),
            runtimes=self._report_runtimes(file, programs, is_app=app is not None),
            notices=tuple(map(hash_notice, (*app.notices, *app.describe(programs)))) if app else (),
            commit=app.commit if app else "",
            commit_message=app.commit_message if app else "",
            is_dirty=app is not None and app.is_dirty,
            commit_path=app.commit_path if app else "",
            is_app=app is not None,
            hint_scope=app.hint_scope if app else HintScope(),
            backups=encode_backups(file),
            pruned=tuple((each.noun, each.name) for each in plan.payloads if each.verb == "remove"),
        )
        await self._start(release, built.records)
        await apply.check_not_rotated(context.client, plan, planner.snapshot.admin_only.newly_trusted)
        return plan, release

    def _with_pruned(self, plan: DeploymentPlan, release: ReleasePlan) -> DeploymentPlan:
        """Return the plan without the removals of the objects that the release had to leave."""
        if self.status.pruned is None:  # With --detach, the leader removes them once the new version is verified.
            return plan
        left = set(release.pruned) - set(self.status.pruned)
        payloads = (replace(each, verb="leave") if (each.noun, each.name) in left else each for each in plan.payloads)
        return replace(plan, payloads=tuple(payloads))

    async def check_is_current(self, stack: str) -> None:
        """Raise Conflict if the options or the turn expect another latest release. The leader checks that again."""
        if (follows := self._get_follows()) is not None:
            check_is_latest(follows, await self.context.client.releases.list(stack))

    def _get_follows(self) -> int | None:
        return self._follows if self.options.follows is None else self.options.follows

    async def _print_summary(
        self, file: StackFile, app: SourceDeploySettings, plan: DeploymentPlan, programs: Programs
    ) -> None:
        plan = await apply.with_failed_jobs(self.context, plan)
        changes = format_plan_changes(
            plan, has_unbuilt_images=any(each.folder is None for each in file.builds.values())
        )
        warnings, notices = (*each.warnings for each in programs.values()), app.describe(programs)
        if not self.options.updates_runtimes:
            notices = await select_new_notices(self.context, file.name, notices)
        for line in (*(f"warning: {each}" for each in warnings), *notices, *changes):
            self.context.output.print_to_stderr(line)

    def _report_runtimes(self, file: StackFile, programs: Programs, *, is_app: bool) -> dict[str, str]:
        """Return the bundled runtimes by service name. Print them, unless an application's summary has them."""
        note = self.context.output.print_to_stderr
        runtimes = {name: text for name, x in file.builds.items() if x in programs and (text := programs[x].runtimes)}
        if not is_app:
            for name, text in runtimes.items():
                note(f"{name} includes {text}")
        if self.options.updates_runtimes and not runtimes:
            note("warning: no service bundles a runtime; for databases, run `swarmctl db update-engines`")
        return runtimes

    async def release(self, plan: ReleasePlan) -> bool:
        """Start a release with this deployment's options, and wait for it. Return whether all steps were applied."""
        await check_app_files(self.context, plan.steps, may_drop=self.options.drops_settings)
        return await self._start(plan)

    async def _start(self, plan: ReleasePlan, builds: Sequence[BuildRecord] = ()) -> bool:
        context, plan = self.context, await self._with_check_path(self._with_options(plan))
        plan = replace(plan, public_hosts=await find_public_hosts(context, plan.specs.values()))
        context.output.on_interrupt = (
            f"interrupted: run `swarmctl stack history {plan.stack}` to see whether the release started"
        )
        started = await self._submit(plan)
        if started is None:
            app = await fetch_app(context.client, plan.stack)
            plan = replace(plan, previous_app=app.limit_to(plan.change))
            if plan.is_partial and plan.change:
                await store_app_change(context.client, plan.stack, plan.change, app.revision)
            await Rollout(context, plan, self.observer, ReleaseStatus(), self._save).run(verifies=self.options.wait)
        else:
            self.number = started.number
            await save_builds(context, plan.stack, builds)
            await self._follow(started, plan)
        context.output.on_interrupt = ""
        for name in self.status.awaiting_promotion:
            context.output.print_to_stderr(describe_promotion(name))
        for warning in self.status.warnings:
            context.output.print_to_stderr(f"warning: {warning}")
        await self._check_reachability(plan)
        if self.number and self.status.errors:
            context.output.print_to_stderr(f"release {self.number} of {plan.stack}: {self.status.state}")
        if self.status.errors and self.options.wait:
            with suppress(SwarmError):  # The release's own error matters more.
                for line in await describe_failed_release(context, plan, self.status):
                    context.output.print_to_stderr(line)
        if stopped := next((each for each in self.status.errors if not each.service), None):
            if not (stopped.code == Code.CONFLICT and self.failures and self.status.state is ReleaseState.ROLLED_BACK):
                raise decode_error(stopped)
            context.output.print_to_stderr(f"warning: {stopped.message}")  # The failure determines the exit code.
        return self.status.applied == len(plan.steps)

    async def _submit(self, plan: ReleasePlan) -> Release | None:
        """Return the release that the leader runs, or None if this command must run it."""
        context = self.context
        with suppress(Unimplemented):  # The leader is in safe mode, for which 0.5.0 uses this error.
            if _fits_in_record(plan):
                with ignore_unknown_field(ROTATIONS_FIELD):
                    return await context.client.releases.start(plan)
            if _fits_in_record(replace(plan, rotations=())):
                context.output.on_interrupt = "interrupted: secrets may have changed. Deploy again to continue"
                await apply_rotations(context, plan)
                return await context.client.releases.start(replace(plan, rotations=()))
            context.output.print_to_stderr(
                "warning: the stack is too large to be recorded as a release, so this command must run until its end"
            )
        return None

    async def _check_reachability(self, plan: ReleasePlan) -> None:
        self._reachability = Reachability(self.context, plan.public_hosts)
        if not self.status.errors and any(each.endpoint.ports for each in plan.specs.values()):
            with suppress(SwarmError):
                services = await list_stack_services(self.context, plan.stack)
                await self._reachability.check(services, is_running=self.options.wait)

    def _with_options(self, plan: ReleasePlan) -> ReleasePlan:
        options, steps = self.options, plan.steps
        count = sum(1 for _ in takewhile(lambda step: step.spec is None, reversed(steps)))
        return replace(
            plan,
            steps=steps[: len(steps) - count],
            removals=steps[len(steps) - count :],
            rolls_back=plan.is_app or plan.is_rollback if options.rolls_back is None else options.rolls_back,
            timeout_s=options.timeout_s,
            idle_s=options.idle_s,
            watch_s=plan.watch_s if options.watch_s is None else options.watch_s,
            quiet=options.quiet,
            drops_protections=options.drops_settings,
            follows=self._get_follows(),
        )

    async def _with_check_path(self, plan: ReleasePlan) -> ReleasePlan:
        """Return the plan with the path of the options or, by default, of the last deployment, even if it failed."""
        path = self.options.check_path
        if path == DEFAULT_PATH:
            return replace(plan, check_path="/", is_path_chosen=False)
        if path is not None:
            return replace(plan, check_path=path, is_path_chosen=True)
        releases = self.context.client.releases
        with suppress(NotFound):
            history = () if plan.restores else await releases.list(plan.stack)
            last = next((each for each in reversed(history) if not each.is_partial), None)
            earlier = None if last is None else (await releases.get(plan.stack, last.number)).plan
            if last is not None and earlier is not None and earlier.has_chosen_path:
                self.context.output.print_to_stderr(
                    f"using --check-path {earlier.check_path or 'none'}, as in release {last.number}; "
                    f"to reset it, deploy with --check-path {DEFAULT_PATH}"
                )
                return replace(plan, check_path=earlier.check_path, is_path_chosen=True)
        return plan

    async def _save(self, status: ReleaseStatus) -> None:
        self.status = status

    async def _follow(self, release: Release, plan: ReleasePlan) -> None:
        """Show a release's events until it finishes or needs a promotion. Without ``wait``, stop once it is applied."""
        replay, cursor = _EventReplay(self.context, self.observer), ""
        self.number, self.status = release.number, ReleaseStatus()
        self.context.output.on_interrupt = (
            f"stopped waiting; the cluster continues release {release.number}. Run `swarmctl stack history "
            f"{release.stack}` to see its outcome"
        )
        # The leader keeps the order of the steps. An application's deployment still waits for its release command, to
        # report the outcome.
        leaves_jobs = plan.is_rollback or not plan.is_app

        def is_shown(event: ReleaseEvent) -> bool:
            return self.options.wait or not (event.is_verifying or (leaves_jobs and event.waits_for))

        while self.status.state.is_running:
            reply = await self._fetch_progress(release, cursor)
            cursor, self.status = reply.cursor, reply.status or self.status
            events = list(takewhile(is_shown, reply.events))
            for event in events:
                replay.show(event)
            is_applied = len(events) < len(reply.events) or self.status.applied == len(plan.steps)
            if not self.options.wait and is_applied:
                if len(events) < len(reply.events) and (awaited := reply.events[len(events)].waits_for):
                    self.context.output.print_to_stderr(
                        f"the cluster changes the remaining services if {awaited} succeeds; run `swarmctl stack "
                        f"history {release.stack}` to see the outcome"
                    )
                errors = tuple(each for each in self.status.errors if not each.service and each.code != Code.CONFLICT)
                self.status = ReleaseStatus(applied=len(plan.steps), errors=errors)
                return
        for error in self.status.errors:
            replay.show(ReleaseEvent(error=error))  # Its event may have been lost with the leader.

    async def _fetch_progress(self, release: Release, cursor: str) -> ReleaseProgress:
        """Return a release's next events. The release continues without this client, so wait for a restarting manager."""
        deadline = self.context.clock.monotonic() + RECONNECT_S
        while True:
            try:
                return await self.context.client.releases.follow(release, cursor)
            except SwarmError as error:
                if not is_transient(error) or self.context.clock.monotonic() >= deadline:
                    error.add_note(f"run `swarmctl stack history {release.stack}` to see the outcome of the release")
                    raise
            await asyncio.sleep(RECONNECT_PAUSE_S)

    async def describe_result(self, stack: str, *, as_lines: bool) -> str:
        """Return the text that states which version runs after a complete deployment, and where it can be reached."""
        if self.is_skipped:
            return f"{stack} was not changed"
        services, addresses = await list_stack_services(self.context, stack), self.status.addresses
        # Omit one-time jobs from the report, because a rollback leaves them at the newer version.
        running = [each for each in services if not is_unscheduled_job(each.spec)] or services
        if not self.options.wait:
            nodes = await self.context.client.nodes.list(stale=True)
            hosts = self._reachability.public_hosts
            addresses = tuple(*list_published_addresses(each, nodes, hosts) for each in running)
        addresses = tuple(map(self._reachability.annotate, addresses))
        return format_deploy_result(
            stack, running, addresses, is_ready=self.options.wait, as_lines=as_lines, ailing=self.status.tolerated
        )

    async def _report_warnings(self, plan: DeploymentPlan) -> None:
        note = self.context.output.print_to_stderr
        for each in plan.payloads:
            if each.why:
                outcome = "rotated" if each.verb == "rotate" else "unchanged"
                note(f"warning: {each.noun} {each.name} is {outcome}: {each.why}")
        if plan.default_network_warning:
            note(f"warning: {plan.default_network_warning}")
        if not self.options.quiet:
            for notice in plan.notices:
                note(notice)
        plan = replace(plan, by_hand=await find_manual_changes(self.context, plan))
        for line in manual_change_lines(plan, format_short_difference):
            note(f"warning: {line[2:]}")


def in_turn[**Options, ResultT](
    change: Callable[Concatenate[Deployment, str, Options], Awaitable[ResultT]],
) -> Callable[Concatenate[Deployment, str, Options], Coroutine[None, None, ResultT]]:
    """Make a change to the stack that its second argument names wait its turn. The change may be called again."""

    @wraps(change)
    async def run(deployment: Deployment, stack: str, /, *args: Options.args, **options: Options.kwargs) -> ResultT:
        return await deployment.take_turn(stack, partial(change, deployment, stack, *args, **options))

    return run


def _fits_in_record(plan: ReleasePlan) -> bool:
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
