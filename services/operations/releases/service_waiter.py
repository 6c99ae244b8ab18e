"""Waits for the services of a deployment, shows their progress, and records those that fail."""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from typing import TextIO

from swarmbus.client.convergence import ATTEMPTS_MAX
from swarmbus.client.waiting import describe_interrupted_wait
from swarmbus.kit import errors
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import ReleaseError, ReleasePlan
from swarmbus.kit.model.specs import GlobalJob, ReplicatedJob
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.legacy_text import has_error_reason
from swarmbus.kit.model.status.progress import Progress, Stage
from swarmbus.operations.context import Context
from swarmbus.operations.releases.startup_watch import (
    FAILURES_MAX,
    ServiceStartupMonitor,
    StartupFailed,
    describe_http_failure,
)
from swarmbus.operations.releases.verification import find_silent_task


class DeploymentObserver:
    """Receives the build output, service progress, and results of a deployment. This base class ignores them."""

    build_log: TextIO | None = None
    """Receives the output of ``docker build``. If None, that output appears only in the error of a failed build."""

    def on_service_applied(self, service_id: str) -> None:
        """Report a service that was created, updated, or left unchanged."""

    def on_verifying(self) -> None:
        """Report that all steps have been applied."""

    def make_progress_callback(self, name: str) -> Callable[[Progress], None]:
        """Return a callback that receives a service's progress."""
        return lambda _: None

    def on_service_failed(self, name: str, error: errors.SwarmError) -> None:
        """Report a service that doesn't work."""


def encode_error(error: errors.SwarmError, service: str = "") -> ReleaseError:
    return ReleaseError(
        service=service,
        code=error.code,
        message=error.message,
        notes=tuple(getattr(error, "__notes__", ())),
        problems=error.details.problems,
        has_output=isinstance(error, StartupFailed),
    )


def decode_error(stored: ReleaseError) -> errors.SwarmError:
    details = errors.Details(problems=stored.problems)
    error = (
        StartupFailed(stored.message) if stored.has_output else errors.from_wire(stored.code, stored.message, details)
    )
    for note in stored.notes:
        error.add_note(note)
    return error


def is_transient(error: errors.SwarmError) -> bool:
    """Return whether the cluster didn't respond. Such an error doesn't fail a release."""
    return (
        isinstance(error, errors.Unavailable | errors.Cancelled)
        or bool(error.details.retry_ms)
        or has_error_reason(error, errors.ErrorReason.TIMED_OUT)
    )


class _WaitStopped(Exception):
    """Ends a wait before the service has converged or failed."""


class ServiceWaiter:
    """Waits for services. A failure to converge is recorded in ``failures``; other errors are raised."""

    def __init__(self, context: Context, plan: ReleasePlan, observer: DeploymentObserver) -> None:
        self.context = context
        self.plan = plan
        self.observer = observer
        self.failures: dict[str, errors.SwarmError] = {}
        """The error of each service that failed, by service name, in the order in which they were detected."""
        self.awaiting_promotion: set[str] = set()
        """The names of the services whose wait stopped at a manual canary step, so their update isn't complete."""

    def record_failure(self, service: Service, error: errors.SwarmError) -> None:
        self.failures[service.name] = error
        self.awaiting_promotion.discard(service.name)
        self.observer.on_service_failed(service.name, error)

    async def wait(
        self,
        service: Service,
        *,
        idle_s: float,
        rollback: bool = False,
        pending: Sequence[str] = (),
        until_started: bool = False,
        superseded: Container[str] = (),
    ) -> Progress | None:
        """Wait until a service converges and return its progress, or record its failure.

        With ``rollback``, a completed rollback is success. With ``until_started``, the wait ends without a result as
        soon as the tasks have started. It also ends without a result if the service joins ``superseded``.
        """
        name, converged, mode = service.name, None, service.spec.mode
        if isinstance(mode, ReplicatedJob | GlobalJob) and mode.schedule is not None and not pending:
            # Ignore a run that has failed or is in progress, because the release applies to the next run.
            idle = Progress(
                service_id=service.id,
                name=name,
                stage=Stage.CONVERGED,
                done=0,
                desired=0,
                job=True,
                message="waiting for its next run",
            )
            self.observer.make_progress_callback(name)(idle)
            return idle
        self.context.output.on_interrupt = describe_interrupted_wait(name) + (
            f" Not updated yet: {', '.join(pending)}. Deploy again to continue" if pending else ""
        )
        # A container often fails until its database is ready, because Compose files rarely declare such a dependency.
        failures_max = FAILURES_MAX if self.plan.is_app else ATTEMPTS_MAX
        watch = ServiceStartupMonitor(self.context, service, self.observer.make_progress_callback(name), failures_max)

        def handle_progress(progress: Progress) -> None:
            watch.show(progress)
            if name in superseded or (until_started and not progress.ended and _have_tasks_started(progress)):
                raise _WaitStopped

        try:
            converged = await self.context.client.services.wait(
                service.name,
                timeout_s=self.plan.timeout_s,
                rollback=rollback,
                idle_s=idle_s,
                on_progress=handle_progress,
            )
        except _WaitStopped:
            pass
        except (errors.FailedPrecondition, errors.DeadlineExceeded) as error:
            if is_transient(error):
                raise
            self.record_failure(service, await self._explain_failure(service, watch, error))
        finally:
            watch.close()
        # Don't clear this message in the finally block: that block runs before an interrupt is reported, which needs
        # the message.
        self.context.output.on_interrupt = ""
        self.awaiting_promotion.discard(service.name)
        if converged is not None and converged.stage is Stage.AWAITING_PROMOTION:
            self.awaiting_promotion.add(service.name)
        return converged

    async def _explain_failure(
        self, service: Service, watch: ServiceStartupMonitor, error: errors.SwarmError
    ) -> errors.SwarmError:
        """Return the error for a failed wait. Only a StartupFailed shows that the service itself doesn't work."""
        if watch.failed_task and isinstance(error, errors.FailedPrecondition):
            return await watch.describe_failure()
        # A version that refuses its clients never converges, so the release doesn't reach its HTTP check.
        last = watch.last
        if last and last.is_timed_out and (silent := await find_silent_task(self.context, service, last, self.plan)):
            return await describe_http_failure(self.context, service, *silent)
        return error

    async def try_wait(self, service: Service) -> str:
        """Wait until a service converges or a task fails, and return the problem, if any. No failure is recorded."""
        show = self.observer.make_progress_callback(service.name)
        watch = ServiceStartupMonitor(self.context, service, show, failures_max=1)
        try:
            await self.context.client.services.wait(
                service.name,
                timeout_s=self.plan.timeout_s,
                rollback=True,
                idle_s=self.plan.idle_s,
                on_progress=watch.show,
            )
        except (errors.FailedPrecondition, errors.DeadlineExceeded) as error:
            return str(error)
        finally:
            watch.close()
        return ""


def _have_tasks_started(progress: Progress) -> bool:
    started = (TaskState.STARTING, TaskState.RUNNING)
    return 0 < progress.desired <= sum(slot.current and slot.state in started for slot in progress.slots)
