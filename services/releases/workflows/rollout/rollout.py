"""Runs a release: performs the requests and actions of its state machine (``core/rollout``), and decides nothing.

The leader runs a rollout. A client runs it only if the leader can't, as in safe mode.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Container
from typing import assert_never

from msgspec import Struct

from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.releases.records import ReleasePlan, ReleaseStatus
from swarmbus.kit.model.status.progress import Progress
from swarmbus.kit.model.status.transient import is_transient
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.operations.apps import store_app_change
from swarmbus.operations.context import Context
from swarmbus.operations.current_data import fetch_current_data
from swarmbus.releases.core.rollout import events
from swarmbus.releases.core.rollout.machine import ReleaseMachine
from swarmbus.releases.core.rollout.precedent import Precedent
from swarmbus.releases.workflows.rollout.backup_steps import apply_backup_jobs
from swarmbus.releases.workflows.rollout.cleanup import prune_objects
from swarmbus.releases.workflows.rollout.failure_reports import describe_failure, describe_held_task
from swarmbus.releases.workflows.rollout.observer import DeploymentObserver
from swarmbus.releases.workflows.rollout.rotations import apply_rotations
from swarmbus.releases.workflows.rollout.server_checks import load_server_checks
from swarmbus.releases.workflows.rollout.snapshots import SnapshotReader
from swarmbus.releases.workflows.rollout.steps import apply_service_step, skip_canary
from swarmbus.releases.workflows.rollout.undo import undo_steps


class OtherReleases(Struct, frozen=True):
    """The leader's knowledge of a stack's other releases."""

    superseded: Container[str] = ()
    """The services for which a newer release has another result. This can grow during the run."""
    find_verified: Callable[[], Awaitable[Collection[str]]] | None = None
    """Returns the services whose version a newer release has verified."""
    precedent: Precedent = Precedent()


class Rollout:
    """One run of a release, until it finishes or awaits a promotion."""

    def __init__(
        self,
        context: Context,
        plan: ReleasePlan,
        observer: DeploymentObserver,
        status: ReleaseStatus,
        save: Callable[[ReleaseStatus], Awaitable[None]],
        others: OtherReleases = OtherReleases(),
    ) -> None:
        self._context = context
        self._plan = plan
        self._observer = observer
        self._status = status
        self._save = save
        self._others = others
        self._show_progress: Callable[[Progress], None] = lambda _: None

    async def run(self, *, verifies: bool = True) -> None:
        """Save the outcome as the status. Raises an error if the cluster doesn't respond."""
        machine = ReleaseMachine(
            self._plan,
            self._status,
            self._others.precedent,
            verifies=verifies,
            has_settings=load_server_checks().has_settings,
            has_allowed_hosts=load_server_checks().has_allowed_hosts,
        )
        names, event = [step.name for step in self._plan.all_steps], None
        async with TaskOwner("probes") as owner:
            reader = SnapshotReader(self._context, self._plan.stack, owner)
            while True:
                machine.set_superseded(name for name in names if name in self._others.superseded)
                actions, request = machine.step(self._context.clock.monotonic(), event)
                for action in actions:
                    await self._perform(action, reader)
                if request is None:
                    return
                try:
                    event = await self._send(request, reader)
                except SwarmError as error:
                    if is_transient(error):
                        raise
                    event = events.Rejected(error)

    async def _perform(self, action: events.Action, reader: SnapshotReader) -> None:
        match action:
            case events.Save():
                await self._save(action.status)
            case events.Note():
                self._context.output.print_to_stderr(action.text)
            case events.SetInterruptText():
                self._context.output.on_interrupt = action.text
            case events.ReportApplied():
                self._observer.on_service_applied(action.service.id)
            case events.ReportVerifying():
                self._observer.on_verifying()
            case events.ShowProgress():
                if action.is_first:
                    self._show_progress = self._observer.make_progress_callback(action.progress.name)
                self._show_progress(action.progress)
            case events.ReportFailure():
                self._observer.on_service_failed(action.name, action.error)
            case events.ReportHeldTask():
                for line in await describe_held_task(self._context, action.service, action.failure, self._plan):
                    self._context.output.print_to_stderr(line)
            case events.Probe():
                reader.start_probe(action)
            case _:
                assert_never(action)

    async def _send(self, request: events.Request, reader: SnapshotReader) -> events.Event:
        context, plan = self._context, self._plan
        match request:
            case events.Observe():
                return await reader.read(request)
            case events.Rotate():
                await apply_rotations(context, plan)
                return events.Written()
            case events.Apply():
                service = await apply_service_step(
                    context, request.step, request.current, drops_protections=plan.drops_protections
                )
                if service is not None and request.skips_canary:
                    service = await skip_canary(context.client, service)
                return events.Written(service)
            case events.StoreVariables():
                assert plan.change is not None, "only a plan with a change requests this"
                await store_app_change(context.client, plan.stack, plan.change)
                return events.Written()
            case events.Resume(service=paused):
                return events.Written(await context.client.services.resume(paused.id, version=paused.meta.version))
            case events.Prune():
                return events.Pruned(await prune_objects(context, plan.pruned))
            case events.ApplyBackups():
                await apply_backup_jobs(context, plan.backups)
                return events.Written()
            case events.Explain():
                return events.Explained(await describe_failure(context, request.service, request.failure, plan))
            case events.CheckSettings():
                return events.Checked(
                    await load_server_checks().check_settings(context, request.targets, plan.hint_scope)
                )
            case events.Inspect():
                data = {each.name: await fetch_current_data(context, each, spec) for each, spec in request.restored}
                find_verified = self._others.find_verified
                return events.Inspected(data, frozenset(await find_verified() if find_verified else ()))
            case events.Undo():
                return events.Undone(*await undo_steps(context, plan, request.status, self._others.superseded))
            case _:
                assert_never(request)
