"""Deploys a stack and waits for its services. Used by the deploy commands and the Python API."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple, TextIO

from msgspec.structs import replace

from swarmbus.client.convergence import Progress
from swarmbus.kit.errors import (
    DeadlineExceeded,
    FailedPrecondition,
    SwarmError,
)
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.states import TaskState, UpdateState
from swarmbus.operations.context import Context, run_blocking
from swarmbus.operations.stack.apply import (
    PROGRESS_VERBS,
    apply_service_step,
    apply_stack_resources,
    get_manager_address,
    list_stack_services,
    remove_stack_resource,
    with_failed_jobs,
)
from swarmbus.operations.stack.backups import apply_backup_jobs
from swarmbus.operations.stack.build import Programs, build_and_push, package_apps, specs_for_plan, warn_about_files
from swarmbus.operations.stack.deploy_output import list_published_urls
from swarmbus.operations.stack.drift import find_manual_changes
from swarmbus.operations.stack.options import DeployOptions
from swarmbus.operations.stack.plan import (
    DeploymentPlan,
    PlanAction,
    ServiceStep,
    is_unscheduled_job,
    manual_change_lines,
)
from swarmbus.operations.stack.planner import prepare_deployment
from swarmbus.operations.stack.startup_watch import ServiceStartupMonitor
from swarmbus.operations.stack.ttl import record_expiry
from swarmbus.spec.stack.file import StackFile
from swarmbus.spec.stack.secrets_configs import ObjectDeployStep


class DeploymentObserver:
    """Receives the build output, service progress, and results of a deployment. This base class ignores them."""

    build_log: TextIO | None = None
    """Receives the output of ``docker build``. If None, that output appears only in the error of a failed build."""

    def on_service_applied(self, service: Service) -> None:
        """Report a service that was created, updated, or left unchanged."""

    def make_progress_callback(self, service: Service, pending: Sequence[str]) -> Callable[[Progress], None]:
        """Return a callback that receives a service's progress.

        ``pending`` names the services that are deployed afterward.
        """
        return lambda _: None

    def on_service_failed(self, service: Service, error: SwarmError) -> None:
        """Report a service that did not converge."""


class SourceDeploySettings(NamedTuple):
    """The extra settings for a stack that is deployed from its source directory.

    Unlike with other stacks, deploying it reruns its failed jobs, and its services are rolled back together.
    """

    describe: Callable[[DeploymentPlan, Programs], Sequence[str]]
    """Returns the summary lines that are shown before the upload, instead of a message for each step. It may block."""
    release: str = ""
    """The name of the release job, which must succeed before any other service is changed."""


class Deployment:
    """One deployment or rollback. A service that doesn't converge is recorded in ``failures``; other errors are raised."""

    def __init__(self, context: Context, options: DeployOptions, observer: DeploymentObserver) -> None:
        self.context = context
        self.options = options
        self._observer = observer
        self.failures: dict[str, SwarmError] = {}
        """The error of each service that didn't converge, by service name, in the order in which they were detected."""

    async def run(self, file: StackFile, app: SourceDeploySettings | None = None) -> DeploymentPlan:
        """Deploy a stack, and return the plan that was applied."""
        context, note = self.context, self.context.output.print_to_stderr
        context.output.on_interrupt = "interrupted: no service was changed"
        file, end, planner = await prepare_deployment(context, file, self.options)
        await warn_about_files(context, file.builds)
        existing = planner.snapshot.service_specs
        async with package_apps(context, file.builds, file.services, existing.values()) as programs:
            # Plan before uploading, so that a rejected deployment uploads nothing.
            plan = await planner.build_plan(
                replace(file, services=specs_for_plan(file.builds, file.services, existing, programs))
            )
            if app is not None:
                for line in await run_blocking(app.describe, await with_failed_jobs(context, plan), programs):
                    note(line)
            services = await build_and_push(context, file.builds, file.services, programs, self._observer.build_log)
        file = replace(file, services=services)
        if file.builds or app is not None:
            plan = await planner.refresh_plan(plan, file, exclusive=app is not None)
        for remark in plan.remarks:
            note(f"warning: {remark}")
        # If the expiry changed, refresh the plan. Until this point, the cluster may have been removing the expired
        # stack.
        if await record_expiry(context, file.name, end):
            plan = await planner.refresh_plan(plan, file)
        plan = await apply_stack_resources(context, file, plan)
        await self._report_warnings(plan)
        if app is None:
            await self._apply_steps(plan.stack, plan.steps, is_app=False)
        else:
            plan = await with_failed_jobs(context, plan)
            if not await self._run_release_job_and_apply(plan, app):
                return plan
        await apply_backup_jobs(context, file.backups, file.services)
        plan = replace(plan, payloads=tuple([await self._prune_resource(step) for step in plan.payloads]))
        # Report a preview environment's ports last, because they are assigned automatically and weren't known earlier.
        if end is not None and app is None:
            await self._report_published_urls(file.name)
        return plan

    async def wait(
        self,
        service: Service,
        options: DeployOptions,
        *,
        is_app: bool,
        rollback: bool = False,
        pending: Sequence[str] = (),
    ) -> None:
        """Wait until a service converges, or record its failure. With ``rollback``, a completed rollback is success."""
        show = self._observer.make_progress_callback(service, pending)
        watch = ServiceStartupMonitor(self.context, service, show)
        try:
            await self.context.client.services.wait(
                service.name,
                timeout_s=options.timeout_s,
                stable_s=options.stable_s,
                rollback=rollback,
                idle_s=options.idle_s,
                on_progress=watch.show if is_app else show,
            )
        except (FailedPrecondition, DeadlineExceeded) as error:
            has_crashed = watch.failed_task and isinstance(error, FailedPrecondition)
            self.failures[service.name] = await watch.describe_failure() if has_crashed else error
            self._observer.on_service_failed(service, self.failures[service.name])
        finally:
            watch.close()
        # Don't clear this message in the finally block: that block runs before an interrupt is reported, which needs
        # the message.
        self.context.output.on_interrupt = ""

    async def _report_warnings(self, plan: DeploymentPlan) -> None:
        note = self.context.output.print_to_stderr
        for each in plan.payloads:
            if each.why:
                note(f"warning: {each.noun} {each.name} is unchanged: {each.why}")
        if plan.default_network_warning:
            note(f"warning: {plan.default_network_warning}")
        for notice in () if self.options.quiet else plan.notices:
            note(notice)
        for line in manual_change_lines(replace(plan, by_hand=await find_manual_changes(self.context, plan))):
            note(f"warning: {line[2:]}")

    async def _report_published_urls(self, stack: str) -> None:
        address = await get_manager_address(self.context)
        for service in await list_stack_services(self.context, stack):
            for where in list_published_urls(service, address):
                self.context.output.print_to_stderr(f"{service.name} is available at {where}")

    async def _run_release_job_and_apply(self, plan: DeploymentPlan, app: SourceDeploySettings) -> bool:
        """Run the release job and then the other steps. Return whether the release job succeeded."""
        others = [step for step in plan.steps if step.name != app.release]
        if release := [step for step in plan.steps if step.name == app.release]:
            await self._apply_steps(plan.stack, release, is_app=True, pending=others)
            if self.failures:
                self.context.output.print_to_stderr(f"{app.release} failed, so no other services were changed")
                return False
        await self._apply_steps(plan.stack, others, is_app=True)
        if self.failures:
            await self._roll_back_others(plan.stack, others)
        return True

    async def _apply_steps(
        self, stack: str, steps: Sequence[ServiceStep], *, is_app: bool, pending: Sequence[ServiceStep] = ()
    ) -> None:
        """Apply steps, and wait for their services if the options or ``pending`` steps require it."""
        context = self.context
        existing = {each.id: each for each in await list_stack_services(context, stack)}
        started = context.clock.monotonic()
        applied = []
        for number, step in enumerate(steps, 1):
            context.output.on_interrupt = _format_interrupted_message(step, (*steps[number:], *pending))
            if not is_app:
                context.output.print_to_stderr(f"{PROGRESS_VERBS[step.verb]} service {step.name}")
            if (service := await apply_service_step(context, step, existing)) is not None:
                applied.append((step, service))
                if not is_app:
                    self._observer.on_service_applied(service)
        for step, service in applied if self.options.wait or pending else ():
            missing = sorted({each.service for each in service.spec.depends_on} & self.failures.keys())
            if missing and any(
                task.status.state is TaskState.NEW for task in await context.client.services.tasks(service.id)
            ):
                reason = f"waits for {', '.join(missing)}, and starts when its dependencies are ready"
                context.output.print_to_stderr(f"{service.name}: {reason}")
                self.failures[service.name] = FailedPrecondition(f"{service.name}: {reason}")
                continue
            options = _with_remaining_timeout(self.options, step, context.clock.monotonic() - started)
            later = [each.name for each in pending]
            await self.wait(service, options, is_app=is_app, rollback=_is_rollback_target(step, service), pending=later)

    async def _roll_back_others(self, stack: str, steps: Sequence[ServiceStep]) -> None:
        """If one service of an application was rolled back, roll back the others, so that all run the same version."""
        existing = {each.id: each for each in await list_stack_services(self.context, stack)}
        updated = [
            (step, existing[step.service_id])
            for step in steps
            if step.verb is PlanAction.UPDATE and step.service_id in existing
        ]
        states = [each.update_status.state for _, each in updated if each.update_status is not None]
        if UpdateState.ROLLBACK_COMPLETED not in states:
            return
        for step, service in updated:
            if service.spec == step.spec and not is_unscheduled_job(service.spec):
                self.context.output.print_to_stderr(f"also rolling back {service.name}")
                service = await self.context.client.services.rollback(service.id)
                await self.wait(service, self.options, is_app=True, rollback=True)

    async def _prune_resource(self, step: ObjectDeployStep) -> ObjectDeployStep:
        """Apply a step if it removes a network, secret, or config, and return the step as it was applied."""
        if step.verb == "remove":
            try:
                await remove_stack_resource(self.context, step.noun, step.name)
            except SwarmError as error:
                self.context.output.print_to_stderr(f"leaving {step.noun} {step.name} for now: {error}")
                return replace(step, verb="leave")
        return step


def _is_rollback_target(step: ServiceStep, service: Service) -> bool:
    """Return whether the service is being or was rolled back to the spec that is in the stack file.

    Such a rollback counts as success. Any other rollback, such as that of a secret rotation or of an update in
    progress, leaves the service different from the file.
    """
    status = service.update_status
    is_back = status is not None and status.state in {UpdateState.ROLLBACK_STARTED, UpdateState.ROLLBACK_COMPLETED}
    return is_back and step.verb is PlanAction.LEAVE and service.spec == step.spec


def _with_remaining_timeout(options: DeployOptions, step: ServiceStep, waited_s: float) -> DeployOptions:
    """Return the wait options for one service, reduced by the ``waited_s`` seconds that the deployment has already
    taken.

    ``stable_s`` is reduced only for an unchanged service, and ``idle_s`` only for a service without dependencies.
    """
    if step.verb is PlanAction.LEAVE:
        options = replace(options, stable_s=max(0.0, options.stable_s - waited_s))
    if step.spec is not None and not step.spec.depends_on:
        options = replace(options, idle_s=max(0.0, options.idle_s - waited_s))
    return options


def _format_interrupted_message(step: ServiceStep, left: Iterable[ServiceStep]) -> str:
    later = ", ".join(each.name for each in left)
    unchanged = later and f", and these services are unchanged: {later}"
    return f"interrupted: service {step.name} may have changed{unchanged}. Deploy again to continue"
