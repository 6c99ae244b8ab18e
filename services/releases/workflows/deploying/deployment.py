"""Builds a stack, submits its deployment, and follows the release. Used by the deploy commands and the Python API."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from functools import partial, wraps
from itertools import takewhile
from typing import Concatenate, NamedTuple

import msgspec
from msgspec.structs import asdict, replace

from swarmbus.kit.errors import Code, Conflict, NotFound, ResourceExhausted, SwarmError, Unimplemented
from swarmbus.kit.messages.releases import (
    ROTATIONS_FIELD,
    ReleaseEvent,
)
from swarmbus.kit.model.previous_release.unknown_fields import ignore_unknown_field
from swarmbus.kit.model.published_addresses import list_published_addresses
from swarmbus.kit.model.releases.build_records import BuildRecord
from swarmbus.kit.model.releases.records import (
    HintScope,
    PlanAction,
    Release,
    ReleasePlan,
    ReleaseState,
    ReleaseStatus,
)
from swarmbus.kit.model.releases.remedies import suggest_history
from swarmbus.kit.model.releases.verify_settings import DEFAULT_PATH
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.status.progress import Progress
from swarmbus.kit.model.status.remedy import Remedy
from swarmbus.kit.model.workloads.app_variables import has_app_process
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.kit.model.workloads.scaling_text import describe_promotion
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.operations.apps import fetch_app, get_pending_changes, store_app_change
from swarmbus.operations.context import Context
from swarmbus.operations.reachability import Reachability, find_public_hosts
from swarmbus.operations.stacks import list_stack_services
from swarmbus.operations.stored.kinds import Journal, print_deployment_notices
from swarmbus.operations.stored.submission import follow_operation, retry_while_following, submit_operation
from swarmbus.releases.core.rollout.failures import decode_error
from swarmbus.releases.workflows.deploying.app_files import check_app_files, check_directories_stay
from swarmbus.releases.workflows.deploying.deploy_output import format_deploy_result, format_plan_changes
from swarmbus.releases.workflows.deploying.operation import DEPLOYMENT, DeploymentProgress, PackedDeployment
from swarmbus.releases.workflows.deploying.outcome import describe_failed_release
from swarmbus.releases.workflows.deploying.preparation import (
    TOO_LARGE,
    DeploymentRequest,
    UploadedStack,
    check_is_current,
    fits_in_record,
    hash_specs,
    pack_request,
    prepare_release,
    with_steps,
)
from swarmbus.releases.workflows.deploying.repeated_notices import hash_notice, select_new_notices
from swarmbus.releases.workflows.deploying.turns import (
    NOT_CHANGED,
    TURNS_MAX,
    may_plan_again,
    wait_for_runner,
    wait_for_turn,
)
from swarmbus.releases.workflows.planning import apply
from swarmbus.releases.workflows.planning.access import hash_inputs
from swarmbus.releases.workflows.planning.build import BuiltImages, Programs
from swarmbus.releases.workflows.planning.plan import (
    DeploymentPlan,
    ServiceStep,
    format_access,
)
from swarmbus.releases.workflows.planning.planner import Builder, DeploymentPlanner, create_planner, resolve_stack
from swarmbus.releases.workflows.rollout.backup_steps import encode_backups
from swarmbus.releases.workflows.rollout.observer import DeploymentObserver
from swarmbus.releases.workflows.rollout.rollout import Rollout
from swarmbus.releases.workflows.rollout.rotations import apply_rotations
from swarmbus.releases.workflows.stack.build_history import save_builds
from swarmbus.releases.workflows.stack.options import DeployOptions
from swarmbus.releases.workflows.stack.versions import parse_tag_version
from swarmbus.spec.stack.file import StackFile
from swarmbus.spec.stack.local_files import load_builder
from swarmbus.spec.stack.secret_changes import ObjectDeployStep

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
        self.context.output.on_interrupt = NOT_CHANGED
        built: BuiltImages | None = None

        async def deploy() -> DeploymentPlan:
            nonlocal built
            await self.check_is_current(file.name)
            current = file
            if app is not None and app.reload is not None and self._follows != app.follows:
                history = await self.context.client.releases.list(file.name)
                current = await app.reload([release for release in history if release.number > app.follows])
            resolved, expiry = await resolve_stack(self.context, current, self.options)
            prepared, planner = await create_planner(self.context, resolved, self.options, expiry)
            earlier = await list_stack_services(self.context, file.name, with_retained=True)  # Databases are retained.
            if built is None or not built.is_current(prepared, planner.snapshot.variables):
                plan, built = await self._build(prepared, planner, app)
            else:
                plan = await self._plan(planner, app, built.add_images(prepared), built.programs)
            request = DeploymentRequest(
                file=UploadedStack.from_file(built.add_images(resolved)),
                release=await self._describe_release(prepared, plan, app, built.programs),
                prunes=self.options.prune,
                expiry=expiry,
                uploads={**await provider.upload() for provider in planner.providers},
                builds=tuple(built.records),
                previewed_specs=None if app is None else hash_specs(planner.snapshot.service_specs),
            )
            plan = await self._deploy(request, plan)
            if expiry is None and not request.release.backups:
                await print_deployment_notices(self.context, file.name, earlier)
            return plan

        return await self.take_turn(file.name, deploy, is_deployment=True)

    async def _plan(
        self, planner: DeploymentPlanner, app: SourceDeploySettings | None, file: StackFile, programs: Programs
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
    ) -> tuple[DeploymentPlan, BuiltImages]:
        if not file.builds:
            return await self._plan(planner, app, file, {}), BuiltImages(file, planner.snapshot.variables)
        builder: Builder = load_builder()
        scope = app.hint_scope if app else None
        plan = partial(self._plan, planner, app)
        return await builder.build_images(
            self.context, file, planner.snapshot, self.options, scope, self.observer.build_log, plan
        )

    async def _describe_release(
        self, file: StackFile, plan: DeploymentPlan, app: SourceDeploySettings | None, programs: Programs
    ) -> ReleasePlan:
        """Return the fields of the release that only this command knows."""
        release = ReleasePlan(
            stack=file.name,
            source=", ".join(name for name, _ in file.sources),
            file="---\n".join(text if text.endswith("\n") else f"{text}\n" for _, text in file.sources),
            change=get_pending_changes(file.name),
            built=tuple(file.builds),
            input_digests=tuple(hash_inputs(file)),
            runtimes=self._report_runtimes(file, programs, is_app=app is not None),
            backups=encode_backups(file),
        )
        if app is not None:
            release = replace(
                release,
                source=app.format_source(each.tag for each in programs.values()),
                notices=tuple(map(hash_notice, (*app.notices, *app.describe(programs)))),
                commit=app.commit,
                commit_message=app.commit_message,
                is_dirty=app.is_dirty,
                commit_path=app.commit_path,
                is_app=True,
                hint_scope=app.hint_scope,
            )
        return await self._complete_plan(release, filter(None, (step.spec for step in plan.steps)))

    async def _deploy(self, request: DeploymentRequest, preview: DeploymentPlan) -> DeploymentPlan:
        """Have the leader prepare and run the release. Return ``preview`` with the steps that were applied instead."""
        context, stack = self.context, preview.stack
        try:
            progress = await self._prepare_on_leader(request, preview)
        except Unimplemented:
            context.output.on_interrupt = NOT_CHANGED
            journal = Journal[DeploymentProgress]()
            release = await prepare_release(context, request, journal)
            progress = journal.checkpoint or DeploymentProgress()
            await self._start(release, request.builds)
        else:
            self._note_start(request.release, progress.number)
            fetch = partial(context.client.releases.get, stack, progress.number)
            reply = await retry_while_following(fetch, _suggest_outcome(request.release))
            assert reply.plan is not None, "a user can read their own release"
            release = reply.plan
            await self._follow(reply.release, release)
            await self._report_outcome(release)
        await apply.check_not_rotated(context.client, progress.trusted, progress.version_ids)
        # A release can leave objects that it was to remove. With --detach, it removes them later.
        left = set() if self.status.pruned is None else set(release.pruned) - set(self.status.pruned)
        payloads = (replace(x, verb="leave") if (x.noun, x.name) in left else x for x in progress.payloads)
        return replace(
            preview,
            steps=tuple(ServiceStep(verb=step.verb, name=step.name) for step in release.all_steps),
            provided=tuple(ObjectDeployStep(**asdict(change)) for change in progress.provided),
            payloads=tuple(ObjectDeployStep(**asdict(change)) for change in payloads),
        )

    async def _prepare_on_leader(self, request: DeploymentRequest, preview: DeploymentPlan) -> DeploymentProgress:
        """Return once the release has started. Raises Unimplemented if the leader can't start it."""
        context, stack, request_id = self.context, preview.stack, SystemIds().new("request")
        history = _suggest_history(request.release)
        context.output.on_interrupt = (
            f"interrupted: run `swarmctl operation ls`, and then {history}, to see whether the deployment started"
        )
        try:
            packed = PackedDeployment(
                stack=stack,
                request_id=request_id,
                changes_provided=any(step.verb != PlanAction.LEAVE for step in preview.provided),
                request=pack_request(request),
            )
            operation = await submit_operation(context, DEPLOYMENT, packed, request_id)
        except (ResourceExhausted, UnicodeError) as error:  # The name of a local file can be invalid UTF-8.
            raise Unimplemented(str(error)) from None
        on_interrupt = context.output.on_interrupt = (
            f"stopped waiting; the cluster continues the deployment of {stack}. Run {operation.format_command('wait')}"
            f", and then {history}, to see its outcome"
        )
        await wait_for_runner(context, operation, self.options.timeout_s)
        context.output.on_interrupt = NOT_CHANGED  # This applies again if the operation fails.
        return msgspec.msgpack.decode(await follow_operation(context, operation, on_interrupt), type=DeploymentProgress)

    async def check_is_current(self, stack: str) -> None:
        """Raise Conflict if the options or the turn expect another latest release."""
        await check_is_current(self.context, stack, self._get_follows())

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
        await self._start(plan := await self._complete_plan(with_steps(plan, plan.steps), plan.specs.values()))
        return self.status.applied == len(plan.steps)

    async def _start(self, plan: ReleasePlan, builds: Sequence[BuildRecord] = ()) -> None:
        context = self.context
        context.output.on_interrupt = f"interrupted: run {_suggest_history(plan)} to see whether the release started"
        started = await self._submit(plan)
        if started is None:
            app = await fetch_app(context.client, plan.stack)
            plan = replace(plan, previous_app=app.limit_to(plan.change))
            if plan.is_partial and plan.change:
                await store_app_change(context.client, plan.stack, plan.change, app.revision)
            await Rollout(context, plan, self.observer, ReleaseStatus(), self._save).run(verifies=self.options.wait)
        else:
            self._note_start(plan, started.number)
            await save_builds(context, plan.stack, builds)
            await self._follow(started, plan)
        await self._report_outcome(plan)

    async def _report_outcome(self, plan: ReleasePlan) -> None:
        context = self.context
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

    async def _submit(self, plan: ReleasePlan) -> Release | None:
        """Return the release that the leader runs, or None if this command must run it."""
        context = self.context
        with suppress(Unimplemented):  # The leader is in safe mode, for which 0.5.0 uses this error.
            if fits_in_record(plan):
                with ignore_unknown_field(ROTATIONS_FIELD):
                    return await context.client.releases.start(plan)
            if fits_in_record(replace(plan, rotations=())):
                context.output.on_interrupt = "interrupted: secrets may have changed. Deploy again to continue"
                await apply_rotations(context, plan)
                return await context.client.releases.start(replace(plan, rotations=()))
            context.output.print_to_stderr(f"warning: {TOO_LARGE}, so this command must run until its end")
        return None

    async def _check_reachability(self, plan: ReleasePlan) -> None:
        self._reachability = Reachability(self.context, plan.public_hosts)
        if not self.status.errors and any(each.endpoint.ports for each in plan.specs.values()):
            with suppress(SwarmError):
                services = await list_stack_services(self.context, plan.stack)
                await self._reachability.check(services, is_running=self.options.wait)

    async def _complete_plan(self, plan: ReleasePlan, specs: Iterable[ServiceSpec]) -> ReleasePlan:
        plan = await self._with_check_path(self._with_options(plan))
        return replace(plan, public_hosts=await find_public_hosts(self.context, specs))

    def _with_options(self, plan: ReleasePlan) -> ReleasePlan:
        options = self.options
        return replace(
            plan,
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

    def _note_start(self, plan: ReleasePlan, number: int) -> None:
        self.number, self.status = number, ReleaseStatus()
        self.context.output.on_interrupt = (
            f"stopped waiting; the cluster continues release {number}. Run {_suggest_history(plan)} to see its outcome"
        )

    async def _follow(self, release: Release, plan: ReleasePlan) -> None:
        """Show a release's events until it finishes or needs a promotion. Without ``wait``, stop once it is applied."""
        replay, cursor = _EventReplay(self.context, self.observer), ""
        hint = _suggest_outcome(plan)
        # The leader keeps the order of the steps. An application's deployment still waits for its release command, to
        # report the outcome.
        leaves_jobs = plan.is_rollback or not plan.is_app

        def is_shown(event: ReleaseEvent) -> bool:
            return self.options.wait or not (event.is_verifying or (leaves_jobs and event.waits_for))

        while self.status.state.is_running:
            reply = await retry_while_following(partial(self.context.client.releases.follow, release, cursor), hint)
            cursor, self.status = reply.cursor, reply.status or self.status
            events = list(takewhile(is_shown, reply.events))
            for event in events:
                replay.show(event)
            is_applied = len(events) < len(reply.events) or self.status.applied == len(plan.steps)
            if not self.options.wait and is_applied:
                if len(events) < len(reply.events) and (awaited := reply.events[len(events)].waits_for):
                    self.context.output.print_to_stderr(
                        f"the cluster changes the remaining services if {awaited} succeeds; {hint}"
                    )
                errors = tuple(each for each in self.status.errors if not each.service and each.code != Code.CONFLICT)
                self.status = ReleaseStatus(applied=len(plan.steps), errors=errors)
                return
        for error in self.status.errors:
            replay.show(ReleaseEvent(error=error))  # Its event may have been lost with the leader.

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
        history = await self.context.client.releases.list(stack) if has_app_process(running) else ()
        release, ailing = next((each for each in history if each.number == self.number), None), self.status.tolerated
        return format_deploy_result(
            stack, running, addresses, is_ready=self.options.wait, as_lines=as_lines, ailing=ailing, release=release
        )


def _suggest_history(plan: ReleasePlan) -> Remedy:
    return suggest_history(plan.stack, is_app=plan.is_app)


def _suggest_outcome(plan: ReleasePlan) -> str:
    return f"run {_suggest_history(plan)} to see the outcome of the release"


def in_turn[**Options, ResultT](
    change: Callable[Concatenate[Deployment, str, Options], Awaitable[ResultT]],
) -> Callable[Concatenate[Deployment, str, Options], Coroutine[None, None, ResultT]]:
    """Make a change to the stack that its second argument names wait its turn. The change may be called again."""

    @wraps(change)
    async def run(deployment: Deployment, stack: str, /, *args: Options.args, **options: Options.kwargs) -> ResultT:
        return await deployment.take_turn(stack, partial(change, deployment, stack, *args, **options))

    return run
