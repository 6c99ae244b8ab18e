"""Applies the steps of a release in order, verifies the result, and rolls back a release that doesn't work.

The leader runs a rollout. A client runs it only if the leader can't, as in a cluster of an earlier version.

Invariants:

- A service isn't changed until the jobs that its step waits for have succeeded.
- A rollout succeeds only if, at its end, the services still have the specs that it gave them. So of two concurrent
  rollouts of different versions, at most one succeeds.
- A service that a newer release supersedes, or that another client changes or removes, leaves the rollout: its failures
  don't count, and it isn't rolled back. The rollout can't succeed, but still verifies and rolls back the others.
- A rollout can be stopped at any point, and another can continue from the last status that it saved.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Container, Iterable, Mapping, Sequence
from contextlib import aclosing
from itertools import product
from typing import Any, Final

from msgspec.structs import replace

from swarmbus.kit.errors import Conflict, DeadlineExceeded, FailedPrecondition, NotFound, SwarmError
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.addresses import PublishedAddress, list_published_addresses
from swarmbus.kit.model.releases.records import (
    PlanAction,
    ReleaseError,
    ReleasePlan,
    ReleaseState,
    ReleaseStatus,
    ReleaseStep,
    concurrent_change_error,
    is_same_deployment,
    is_unscheduled_job,
)
from swarmbus.kit.model.specs import Replicated
from swarmbus.kit.model.states import DependencyCondition, TaskState, UpdateState
from swarmbus.kit.model.status.progress import Progress, Stage
from swarmbus.kit.model.workloads.canary import is_waiting_for_promotion
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.operations.context import Context, fetch_cluster_time
from swarmbus.operations.releases import verification
from swarmbus.operations.releases.http_check import HttpResult, send_http_request
from swarmbus.operations.releases.service_waiter import DeploymentObserver, ServiceWaiter, encode_error, is_transient
from swarmbus.operations.releases.startup_watch import (
    StartupFailed,
    describe_crash,
    describe_http_failure,
)
from swarmbus.operations.releases.steps import (
    PROGRESS_VERBS,
    apply_service_step,
    has_rollback_state,
    has_step_result,
    list_stack_services,
    skip_canary,
)
from swarmbus.operations.releases.undo import is_restorable, may_roll_back, select_undone, undo_release
from swarmbus.operations.releases.verification import list_running_tasks

PROMOTION_POLL_S: Final = 2.0
WATCH_RESTARTS_MAX: Final = 5


class Rollout:
    """One run of a release, until it finishes or awaits a promotion.

    ``superseded`` has the services for which a newer release has another result. It can grow during the run.
    ``find_verified`` returns the services whose version a newer release has verified.
    """

    def __init__(
        self,
        context: Context,
        plan: ReleasePlan,
        observer: DeploymentObserver,
        status: ReleaseStatus,
        save: Callable[[ReleaseStatus], Awaitable[None]],
        superseded: Container[str] = (),
        find_verified: Callable[[], Container[str]] = tuple,
    ) -> None:
        self._waiter = ServiceWaiter(context, plan, observer)
        self._context = context
        self._note = context.output.print_to_stderr
        self._plan = plan
        self._steps = {step.name: step for step in plan.steps}
        self._status = self._saved = status
        self._save = save
        self._superseded = superseded
        self._find_verified = find_verified
        self._changed = plan.changed
        self._conflict: Conflict | None = None
        """The first change by another client, which keeps the release from succeeding."""
        self._applied: dict[str, Service] = {}
        """The services whose steps were applied, except those that another client has changed since."""
        self._converged: dict[str, Progress] = {}
        self._restarts = Counter[str]()
        self._started_at = context.clock.monotonic()
        self._addresses: list[PublishedAddress] = []

    async def run(self, *, verifies: bool = True) -> None:
        """Save the outcome as the status. Raises an error if the cluster doesn't respond."""
        if self._status.state is ReleaseState.AWAITING_PROMOTION:
            await self._wait_for_promotion()
        if self._status.state is ReleaseState.DEPLOYING:
            stopped: list[ReleaseError] = []
            try:
                await self._deploy(verifies=verifies)
            except SwarmError as error:
                if is_transient(error):
                    raise
                stopped.append(encode_error(error))
            await self._conclude(stopped)
        if self._status.state is ReleaseState.ROLLING_BACK:
            state, warnings = await undo_release(self._waiter, self._status, self._superseded)
            await self._update(state=state, warnings=warnings)
        self._context.output.on_interrupt = ""

    async def _update(self, **changes: Any) -> None:
        self._status = replace(self._status, **changes)
        if self._status != self._saved:
            await self._save(self._status)
            self._saved = self._status

    async def _deploy(self, *, verifies: bool) -> None:
        failures, existing = self._waiter.failures, await self._fetch_services()
        if self._status.already_failing is None:
            failing = {name: host async for name, host in self._find_already_failing(existing)} if verifies else {}
            rejecting = tuple(name for name, host in failing.items() if host)
            canaries = tuple(name for name, each in existing.items() if get_canary_status(each) is not None)
            self._status = replace(
                self._status, already_failing=tuple(failing), had_rejected_host=rejecting, had_canary=canaries
            )
            if failing or canaries:
                await self._update()
        self._load_applied(existing)
        is_complete = False
        try:
            is_complete = await self._apply_steps(existing)
        except Conflict as error:
            self._conflict = self._conflict or error
        await self._update()
        if is_complete and verifies:
            self._waiter.observer.on_verifying()
        if is_complete or verifies:
            await self._verify_remaining(verifies=verifies)
        for step in self._plan.all_steps:
            if step.name in self._superseded:
                self._conflict = self._conflict or concurrent_change_error(step.name)
        for step in self._plan.removals:
            if failures or self._conflict or self._waiter.awaiting_promotion:
                reason = "did not succeed" if failures or self._conflict else "is not complete until the promotion"
                self._note(f"{step.name} was not removed, because the deployment {reason}")
            else:
                self._report_step(step)
                await apply_service_step(self._context, step, None)

    async def _verify_remaining(self, *, verifies: bool) -> None:
        """Wait for the applied services and verify them. Start again if one that has left cut the checks short."""
        while self._should_verify():
            count = len(self._applied)
            try:
                if verifies:
                    await self._converge()
                if self._should_verify():
                    await self._verify(checks_tasks=verifies)
            except NotFound:
                await self._drop_replaced(self._applied)
                if len(self._applied) == count:
                    raise
            else:
                if not await self._drop_replaced_failures():
                    return

    def _should_verify(self) -> bool:
        """Return whether further checks can affect the outcome or the rollback of a service."""
        failures = self._waiter.failures
        remaining = [self._steps[name] for name in self._applied if name in self._changed and name not in failures]
        if not failures:
            return self._conflict is None or bool(remaining)
        crashed = {name for name, error in failures.items() if isinstance(error, StartupFailed)} & self._changed
        if self._plan.rolls_back and crashed.difference(self._status.already_failing or ()):
            return False  # All services are rolled back.
        return any(may_roll_back(self._plan, step) for step in remaining)

    def _is_candidate(self, name: str) -> bool:
        """Return whether a service has neither failed nor been changed by another client."""
        return name in self._applied and name not in self._waiter.failures

    async def _conclude(self, stopped: Sequence[ReleaseError]) -> None:
        """Save the outcome, or the decision to roll back. ``stopped`` has the error that stopped it, if any."""
        failures, awaiting = self._waiter.failures, tuple(sorted(self._waiter.awaiting_promotion))
        errors = (*(encode_error(error, name) for name, error in failures.items()), *stopped)
        # The run that follows a promotion detects the conflict again.
        if self._conflict and (errors or not awaiting or self._status.applied < len(self._plan.steps)):
            errors += (encode_error(self._conflict),)
        if not errors:
            state = ReleaseState.AWAITING_PROMOTION if awaiting else ReleaseState.SUCCEEDED
            await self._update(state=state, awaiting_promotion=awaiting, addresses=tuple(self._addresses))
            return
        if self._conflict and not failures:
            # A service that was removed early may lack its replacement. A failure retains the history to restore it.
            done = self._plan.steps[: self._status.applied]
            has_lost_service = len(done) < len(self._plan.steps) and any(step.spec is None for step in done)
            await self._update(
                state=ReleaseState.FAILED if has_lost_service else ReleaseState.SUPERSEDED, errors=errors
            )
            return
        # An error after the last step doesn't show that the new version is broken, so it causes no rollback.
        undone, is_rejected = None, bool(stopped) and self._status.applied < len(self._plan.steps)
        try:
            undone = await select_undone(
                self._waiter, self._status, self._superseded, self._find_verified(), is_rejected=is_rejected
            )
        except SwarmError as error:  # The user may have lost access.
            if is_transient(error):
                raise
        state = ReleaseState.FAILED if undone is None else ReleaseState.ROLLING_BACK
        remaining = tuple(name for name in awaiting if name not in (undone or ()))
        await self._update(state=state, errors=errors, undone=undone or (), awaiting_promotion=remaining)

    async def _fetch_services(self) -> dict[str, Service]:
        return {each.name: each for each in await list_stack_services(self._context, self._plan.stack)}

    # -- applying

    def _load_applied(self, existing: Mapping[str, Service]) -> None:
        """Find the services of the steps that an earlier run applied."""
        for step in self._plan.steps[: self._status.applied]:
            if step.spec is not None and step.name in existing:
                self._applied[step.name] = replace(existing[step.name], spec=step.spec)
            elif step.spec is not None:
                self._conflict = concurrent_change_error(step.name, "removed")

    async def _apply_steps(self, existing: Mapping[str, Service]) -> bool:
        """Apply the remaining steps. Return False if a failure kept a service from being changed."""
        steps = self._plan.steps
        for index in range(self._status.applied, len(steps)):
            step = steps[index]
            if self._conflict:
                return False
            if step.verb is not PlanAction.LEAVE and (step.needs or step.after_backing):
                left = [each.name for each in steps[index:] if each.verb is not PlanAction.LEAVE]
                if not await self._wait_for_prerequisites(step, left):
                    self._report_stop(left)
                    return False
            if step.name in self._superseded and step.verb is not PlanAction.LEAVE:
                raise concurrent_change_error(step.name)
            if step.spec is None and step.name in (existing := await self._fetch_services()):
                self._check_can_apply(steps[index + 1 :], existing)
            self._context.output.on_interrupt = _format_interrupted_message(step, steps[index + 1 :])
            self._report_step(step)
            if (service := await apply_service_step(self._context, step, existing.get(step.name))) is not None:
                is_restored = self._plan.is_rollback and step.spec != step.old
                self._applied[step.name] = await skip_canary(self._context.client, service) if is_restored else service
                if not self._plan.is_app:
                    self._waiter.observer.on_service_applied(service.id)
            self._status = replace(self._status, applied=index + 1)
        return True

    def _check_can_apply(self, steps: Iterable[ReleaseStep], existing: Mapping[str, Service]) -> None:
        """Raise Conflict if a later step would, so that a service isn't removed without its replacement."""
        for step in steps:
            if step.name in self._superseded and step.verb is not PlanAction.LEAVE:
                raise concurrent_change_error(step.name)
            created = existing.get(step.name) if step.service_id is None else None
            if created is not None and step.spec is not None and not is_same_deployment(step.spec, created.spec):
                raise concurrent_change_error(step.name, "created")

    def _report_step(self, step: ReleaseStep) -> None:
        if not self._plan.is_app or (step.spec is None and not self._plan.quiet):
            self._note(f"{PROGRESS_VERBS[step.verb]} service {step.name}")
        elif self._plan.previous_variables is not None and step.verb is PlanAction.UPDATE:
            self._note(f"updating {step.name}")

    async def _wait_for_prerequisites(self, step: ReleaseStep, pending: Sequence[str]) -> bool:
        """Wait until a step can be applied. Return False if a service that it needs has failed."""
        await self._update()
        for need in step.needs:
            if need.service not in self._converged:
                await self._wait(need.service, pending, until_started=need.condition is DependencyCondition.STARTED)
                if self._waiter.failures:
                    return False
                await self._drop_replaced((need.service,))
                if self._conflict:
                    raise self._conflict
            if need.service in self._converged and self._converged[need.service].stage is Stage.AWAITING_PROMOTION:
                error = FailedPrecondition(f"{step.name} needs the new version of {need.service}, which is a canary")
                error.add_note(f"run `swarmctl service promote {need.service}`, and then deploy again")
                self._waiter.record_failure(self._applied[need.service], error)
                return False
        for name in step.after_backing:
            if name not in self._converged and (problem := await self._waiter.try_wait(self._applied[name])):
                self._note(f"warning: running {step.name} although {name} is not ready: {problem}")
        return True

    def _report_stop(self, unchanged: Sequence[str]) -> None:
        failed = next(iter(self._waiter.failures))
        changed = [name for name in self._applied if name != failed and self._steps[name].verb is not PlanAction.LEAVE]
        rotated = self._plan.rotated
        if changed or rotated:
            self._note(f"{failed} failed, so these services were not changed: {', '.join(unchanged)}")
            self._note(f"already changed: {', '.join((*rotated, *changed))}")
        else:
            self._note(f"{failed} failed, so no other services were changed")

    # -- waiting

    async def _wait(self, name: str, pending: Sequence[str] = (), *, until_started: bool = False) -> None:
        if name in self._superseded:
            self._drop(name)
            return
        step, service = self._steps[name], self._applied[name]
        waited_s = self._context.clock.monotonic() - self._started_at
        try:
            progress = await self._waiter.wait(
                service,
                idle_s=get_remaining_idle_time(self._plan, step, waited_s),
                rollback=_is_rollback_target(step, service),
                pending=pending,
                until_started=until_started,
                superseded=self._superseded,
            )
        except NotFound:
            if await self._drop_replaced((name,)):
                raise
            return
        if progress is not None:
            self._converged[name] = progress
        if name in self._superseded:
            self._drop(name)
        await self._drop_replaced_failures()  # The wait follows a service's name, so it also sees later versions.

    async def _wait_for_promotion(self) -> None:
        """Wait until one of the canary releases has left its manual step."""
        while True:
            services = await self._fetch_services()
            if not all(
                name in services
                and name not in self._superseded
                and _needs_promotion(services[name])
                and has_step_result(self._plan, self._steps[name], services[name].spec)
                for name in self._status.awaiting_promotion
            ):
                break
            await asyncio.sleep(PROMOTION_POLL_S)
        await self._update(state=ReleaseState.DEPLOYING, awaiting_promotion=(), watched_at=0.0)

    async def _converge(self) -> None:
        # A service that is being rolled back may have failed, which the wait for it reports.
        current = (each for each in (await self._fetch_services()).values() if not has_rollback_state(each))
        names = {each.name for each in current if not is_unscheduled_job(each.spec)}
        await self._drop_replaced(names | {name for name in self._applied if name in self._superseded})
        await self._find_missed_crash()
        if self._should_verify():
            await self._wait_for_all()
            # A crash during the wait is hidden by the next task. So is one that a node reports after reconnecting.
            await self._find_missed_crash(
                {name for name, each in self._steps.items() if each.verb is PlanAction.UPDATE}
            )

    async def _wait_for_all(self) -> None:
        """Wait for the changed services first. After a failure, wait only if that delays no rollback needlessly."""
        plan, failures = self._plan, self._waiter.failures
        can_roll_back = any(may_roll_back(plan, step) and is_restorable(plan, step) for step in plan.steps)
        # Their dependencies come first too, because nothing ends the wait for a task whose dependency doesn't run.
        first = set(self._changed)
        for name, spec in reversed(plan.specs.items()):
            if name in first:
                first.update(each.service for each in spec.depends_on)
        for name in sorted(filter(self._is_candidate, self._applied), key=lambda name: name not in first):
            service = self._applied[name]
            needed = {each.service for each in service.spec.depends_on} & self._steps.keys()
            missing = sorted(each for each in needed if not self._is_candidate(each))
            if missing and any(
                task.status.state is TaskState.NEW for task in await self._context.client.services.tasks(service.id)
            ):
                reason = f"waits for {', '.join(missing)}, and starts when its dependencies are ready"
                self._waiter.record_failure(service, FailedPrecondition(f"{name}: {reason}"))
            elif name not in self._converged and (self._should_verify() or (failures and not can_roll_back)):
                await self._wait(name)

    # -- verifying

    async def _verify(self, *, checks_tasks: bool) -> None:
        """Record a failure if a converged service doesn't work."""
        context = self._context
        context.output.on_interrupt = "interrupted: the services were deployed, but not verified"
        # Exclude one-time jobs from the check for a concurrent deployment, because changing a job after it has
        # completed doesn't undo its work.
        names = [name for name, each in self._applied.items() if not is_unscheduled_job(each.spec)] or self._applied
        services = await self._drop_replaced(names)
        nodes = await context.client.nodes.list(stale=True)
        self._addresses = [address for each in services for address in list_published_addresses(each, nodes)]
        if not checks_tasks or not self._should_verify():
            return
        await self._update(watched_at=self._status.watched_at or await fetch_cluster_time(context))
        # Check most services after the crash watch period, because they may not be listening yet.
        early = [each.name for each in services if verification.is_checked_early(each.spec)]
        await self._check_http(early)
        await self._watch_for_crash(services)
        await self._check_http([each.name for each in services if each.name not in early])
        for service in () if self._waiter.failures else await self._drop_replaced(names):
            error = await verification.find_unmet_wait(context, service, self._converged[service.name], self._plan)
            if error is not None:
                self._waiter.record_failure(service, error)
        await self._drop_replaced(names)

    async def _drop_replaced(self, names: Collection[str]) -> list[Service]:
        """Stop verifying the services that no longer have the planned spec. Return the others that haven't failed."""
        current, candidates = await self._fetch_services(), sorted(filter(self._is_candidate, names))
        for name in candidates:
            if name not in current or current[name].id != self._applied[name].id:
                self._drop(name, "removed")
            elif name not in self._superseded and self._was_canary_rolled_back(current[name]):
                self._record_canary_failure(current[name])
            elif name in self._superseded or not has_step_result(self._plan, self._steps[name], current[name].spec):
                self._drop(name)
            elif _was_scaled_to_zero(self._steps[name], current[name]):
                self._drop(name, "scaled to zero")
        return [current[name] for name in candidates if self._is_candidate(name)]

    async def _drop_replaced_failures(self) -> bool:
        """Discard the failures of the services that have left the rollout. Return whether there were any."""
        failed = [name for name in self._waiter.failures if name in self._applied]
        current = await self._fetch_services() if failed else {}
        replaced = [
            name
            for name in failed
            if name in self._superseded or name not in current or self._has_other_version(current[name])
        ]
        for name in replaced:
            self._drop(name, "changed" if name in current else "removed")
        return bool(replaced)

    def _has_other_version(self, service: Service) -> bool:
        """Return whether a failed service has a spec that is neither its step's result nor that of its own rollback."""
        if has_rollback_state(service):
            return False
        step = self._steps[service.name]
        known = filter(None, (step.old, self._plan.rollback_targets.get(step.name)))
        is_previous = any(is_same_deployment(spec, service.spec) for spec in known)
        return not is_previous and not has_step_result(self._plan, step, service.spec)

    def _drop(self, name: str, done: str = "changed") -> None:
        """Leave a service to the client that has changed or removed it."""
        self._conflict = self._conflict or concurrent_change_error(name, done)
        self._waiter.awaiting_promotion.discard(name)
        self._waiter.failures.pop(name, None)
        del self._applied[name]

    def _was_canary_rolled_back(self, service: Service) -> bool:
        """Return whether a service was rolled back after the wait for it stopped at a manual canary step."""
        progress = self._converged.get(service.name)
        return (
            _is_rolling_or_rolled_back(service) and progress is not None and progress.stage is Stage.AWAITING_PROMOTION
        )

    def _record_canary_failure(self, service: Service) -> None:
        assert service.update_status is not None, "the service was rolled back"
        error = StartupFailed(f"{service.name}: {service.update_status.message}")
        error.add_note(f"  hint: run `swarmctl why {service.name}` for details")
        self._waiter.record_failure(service, error)

    async def _find_missed_crash(self, updated: Collection[str] = ()) -> None:
        """Record a failure if a task crashed that this run's crash watch won't see."""
        others = [each for each in self._applied.values() if each.name not in self._waiter.failures]
        crash = await verification.find_missed_crash(
            self._context, others, self._plan, self._status.watched_at, updated
        )
        if crash is not None:
            self._waiter.record_failure(crash[0], await describe_crash(self._context, *crash))
            await self._find_missed_crash(updated)

    async def _watch_for_crash(self, services: Sequence[Service]) -> None:
        """Record a failure if a task crashes. If a service's tasks are replaced meanwhile, watch the new ones."""
        while self._should_verify():
            services = [each for each in services if self._is_candidate(each.name)]
            watched = {task: each for each in services for task in list_running_tasks(self._converged[each.name])}
            if (found := await verification.watch_for_crash(self._context, watched, self._plan)) is None:
                return
            service, task = found
            if task is not None:
                self._waiter.record_failure(service, await describe_crash(self._context, service, task))
            else:
                await self._wait_for_replacements(service)

    async def _wait_for_replacements(self, service: Service) -> None:
        """Wait again for a service whose tasks were all stopped before they were verified."""
        self._restarts[service.name] += 1
        if self._restarts[service.name] > WATCH_RESTARTS_MAX:
            error = DeadlineExceeded(f"service {service.name!r} was not verified: its tasks keep being replaced")
            self._waiter.record_failure(service, error)
            return
        if await self._drop_replaced((service.name,)):
            await self._wait(service.name)

    async def _check_http(self, names: Collection[str]) -> None:
        for address in verification.select_checked_addresses(self._addresses, self._plan.built):
            name = address.service
            if name not in names or not self._plan.check_path or not (checked := await self._send_request(address)):
                continue
            task_id, result = checked
            is_silent = not result.status and result.is_conclusive and verification.must_serve_http(address)
            if verification.is_error_response(result, address, self._applied[name], self._plan) or is_silent:
                task = (await self._context.client.tasks.get(task_id)).task
                if task.desired_state > TaskState.RUNNING and not await self._drop_replaced((name,)):
                    continue  # Another deployment has replaced the task.
                error = await (
                    describe_crash(self._context, self._applied[name], task)
                    if task.status.state is TaskState.FAILED
                    else describe_http_failure(self._context, self._applied[name], task.id, result)
                )
                self._waiter.record_failure(self._applied[name], error)
                continue
            if result.status or result.is_conclusive or verification.must_serve_http(address):
                is_http = bool(result.status) or address.port.ingress.http is not None or not result.is_conclusive
                self._addresses[self._addresses.index(address)] = replace(
                    address, is_http=is_http, problem=result.problem
                )
            if result.status or verification.must_serve_http(address):
                self._report_response(address, result)

    async def _send_request(self, address: PublishedAddress) -> tuple[TaskId, HttpResult] | None:
        """Send the HTTP check to a running task. Return None if there is none, or if the release has failed."""
        name = address.service
        while (
            self._is_candidate(name) and self._should_verify() and (tasks := list_running_tasks(self._converged[name]))
        ):
            service = self._applied[name]
            if checked := await verification.check_http_of_any_task(self._context, service, tasks, address, self._plan):
                return checked
            await self._wait_for_replacements(service)
        if self._is_candidate(name) and self._should_verify() and self._applied[name].spec.autoscale is not None:
            self._note(f"warning: {name} got no test request, because autoscaling stopped its tasks")
        return None

    def _report_response(self, address: PublishedAddress, result: HttpResult) -> None:
        self._note(f"{'' if 0 < result.status < 400 else 'warning: '}{address.service}: {result}")
        if result.needs_https:
            self._note(f"warning: {address.service} requires HTTPS, so browsers can't open it on this port")
            self._note("  hint: publish it on port 443 with `x-ingress: {host: NAME, tls: auto}` in a stack file")
        if result.status == 400 or result.rejected_host:
            host = address.host.removeprefix("*")  # Django writes a wildcard as a leading dot.
            self._note(f"  hint: if the application restricts host names (ALLOWED_HOSTS), allow {host}")

    async def _find_already_failing(self, existing: Mapping[str, Service]) -> AsyncIterator[tuple[str, str]]:
        """Yield each service that doesn't work before the release, with the host that it rejects, if any."""
        client, plan = self._context.client, self._plan
        for step in plan.steps:
            service = existing.get(step.name)
            if service is None or not is_restorable(plan, step):
                continue
            if plan.previous_variables is not None:
                async with aclosing(client.services.progress(service.id, ignore_canary=True)) as found:
                    progress = await anext(found)
                if progress.done < progress.desired:
                    yield service.name, ""
                    continue
            if not (service.spec.endpoint.ports and plan.check_path and may_roll_back(plan, step)):
                continue
            addresses = list_published_addresses(service, await client.nodes.list(stale=True))
            tasks = await client.tasks.list(Filters(service_ids=(service.id,)))
            running = [each for each in tasks if each.status.state is each.desired_state is TaskState.RUNNING]
            for task, address in product(running[:1], verification.select_checked_addresses(addresses, plan.built)):
                path = verification.get_check_path(address, plan)
                result = await send_http_request(client, task.id, address, path, verification.GUESS_TIMEOUT_S)
                if verification.is_error_response(result, address, service, plan):
                    yield service.name, result.rejected_host


def _needs_promotion(service: Service) -> bool:
    is_empty = service.spec.mode == Replicated(replicas=0)
    return get_canary_status(service) is not None and (is_empty or is_waiting_for_promotion(service))


def _was_scaled_to_zero(step: ReleaseStep, service: Service) -> bool:
    """Return whether a service can't be verified, because it has none of the replicas that its step specifies."""
    return step.spec is not None and step.spec.mode != service.spec.mode == Replicated(replicas=0)


def _is_rolling_or_rolled_back(service: Service) -> bool:
    states = UpdateState.ROLLBACK_STARTED, UpdateState.ROLLBACK_COMPLETED
    return service.update_status is not None and service.update_status.state in states


def _is_rollback_target(step: ReleaseStep, service: Service) -> bool:
    """Return whether the service is being or was rolled back to the spec that is in the stack file.

    Such a rollback counts as success. Any other rollback, such as that of a secret rotation or of an update in
    progress, leaves the service different from the file.
    """
    return _is_rolling_or_rolled_back(service) and step.verb is PlanAction.LEAVE and service.spec == step.spec


def get_remaining_idle_time(plan: ReleasePlan, step: ReleaseStep, waited_s: float) -> float:
    """Return the seconds that a service may wait for a node. Without dependencies, it has already waited ``waited_s``."""
    has_waited = step.spec is not None and not (step.spec.depends_on or step.needs or step.after_backing)
    return max(0.0, plan.idle_s - waited_s) if has_waited else plan.idle_s


def _format_interrupted_message(step: ReleaseStep, left: Iterable[ReleaseStep]) -> str:
    later = ", ".join(each.name for each in left)
    unchanged = later and f", and these services are unchanged: {later}"
    return f"interrupted: service {step.name} may have changed{unchanged}. Deploy again to continue"
