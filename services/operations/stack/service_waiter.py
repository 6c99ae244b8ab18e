"""Waits for the services of a deployment, shows their progress, and records those that fail."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TextIO

from swarmbus.client.convergence import Progress, Stage
from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition, SwarmError
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.scaling_text import describe_promotion
from swarmbus.operations.context import Context
from swarmbus.operations.stack.options import DeployOptions
from swarmbus.operations.stack.startup_watch import ServiceStartupMonitor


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


class _TasksStarted(Exception):
    """All tasks of the service have started, although they may not be healthy yet."""


class ServiceWaiter:
    """Waits for services. A failure to converge is recorded in ``failures``; other errors are raised."""

    def __init__(self, context: Context, options: DeployOptions, observer: DeploymentObserver) -> None:
        self.context = context
        self.options = options
        self.observer = observer
        self.failures: dict[str, SwarmError] = {}
        """The error of each service that failed, by service name, in the order in which they were detected."""
        self.awaiting_promotion: set[str] = set()
        """The names of the services whose wait stopped at a manual canary step, so their update isn't complete."""

    def record_failure(self, service: Service, error: SwarmError) -> None:
        self.failures[service.name] = error
        self.awaiting_promotion.discard(service.name)
        self.observer.on_service_failed(service, error)

    async def wait(
        self,
        service: Service,
        options: DeployOptions,
        *,
        is_app: bool,
        rollback: bool = False,
        pending: Sequence[str] = (),
        until_started: bool = False,
    ) -> Progress | None:
        """Wait until a service converges and return its progress, or record its failure.

        With ``rollback``, a completed rollback is success. With ``until_started``, the wait ends without a result as
        soon as the tasks have started.
        """
        show = self.observer.make_progress_callback(service, pending)
        watch, converged = ServiceStartupMonitor(self.context, service, show), None

        def handle_progress(progress: Progress) -> None:
            (watch.show if is_app else show)(progress)
            if until_started and not progress.ended and _have_tasks_started(progress):
                raise _TasksStarted

        try:
            converged = await self.context.client.services.wait(
                service.name,
                timeout_s=options.timeout_s,
                stable_s=options.stable_s,
                rollback=rollback,
                idle_s=options.idle_s,
                on_progress=handle_progress,
            )
        except _TasksStarted:
            pass
        except (FailedPrecondition, DeadlineExceeded) as error:
            has_crashed = watch.failed_task and isinstance(error, FailedPrecondition)
            self.record_failure(service, await watch.describe_failure() if has_crashed else error)
        finally:
            watch.close()
        # Don't clear this message in the finally block: that block runs before an interrupt is reported, which needs
        # the message.
        self.context.output.on_interrupt = ""
        self.awaiting_promotion.discard(service.name)
        if converged is not None and converged.stage is Stage.AWAITING_PROMOTION:
            self.awaiting_promotion.add(service.name)
        return converged

    def report_pending_promotions(self) -> None:
        """Print how to complete each update that is at a manual canary step."""
        for name in sorted(self.awaiting_promotion):
            self.context.output.print_to_stderr(describe_promotion(name))

    async def try_wait(self, service: Service, pending: Sequence[str]) -> str:
        """Wait until a service converges or a task fails, and return the problem, if any. No failure is recorded."""
        show = self.observer.make_progress_callback(service, pending)
        watch = ServiceStartupMonitor(self.context, service, show, failures_max=1)
        try:
            await self.context.client.services.wait(
                service.name,
                timeout_s=self.options.timeout_s,
                rollback=True,
                idle_s=self.options.idle_s,
                on_progress=watch.show,
            )
        except (FailedPrecondition, DeadlineExceeded) as error:
            return str(error)
        finally:
            watch.close()
        return ""


def _have_tasks_started(progress: Progress) -> bool:
    started = (TaskState.STARTING, TaskState.RUNNING)
    return 0 < progress.desired <= sum(slot.current and slot.state in started for slot in progress.slots)
