"""Moves a stack's services between Docker Swarm and this cluster, following a plan of ``core/``.

Invariant: a service starts in one cluster only after its tasks have exited in the other. An interruption at any point
leaves it running in at most one. That also holds if a migration and a rollback run concurrently: each one writes the
specs of both clusters before it waits, and afterward starts a service only if its spec is still the one that it wrote.

Another client can deploy a writer at any time, so the check for other writers is repeated before and after the start.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from swarmbus.features.swarm_migration.core import responses, standby
from swarmbus.features.swarm_migration.core.data_locations import list_written
from swarmbus.features.swarm_migration.core.docker_objects import DockerSwarmState
from swarmbus.features.swarm_migration.core.docker_specs import DockerSpec
from swarmbus.features.swarm_migration.core.responses import (
    PortCheck,
    is_failure,
    list_docker_checks,
    list_swarmbus_checks,
)
from swarmbus.features.swarm_migration.core.standby import OldService, Record, list_old_services
from swarmbus.features.swarm_migration.core.steps import Action, ImportStep
from swarmbus.features.swarm_migration.core.tasks import (
    find_running_tasks,
    has_finished,
    list_live_tasks,
    list_running_services,
    list_unstopped,
)
from swarmbus.features.swarm_migration.core.writers import check_sole_writers
from swarmbus.features.swarm_migration.workflows.clusters import fetch_clusters
from swarmbus.features.swarm_migration.workflows.probes import send_checks, wait_for_responses
from swarmbus.features.swarm_migration.workflows.reporting import CheckSkipped, ImportObserver, VerificationFailed
from swarmbus.features.swarm_migration.workflows.source import DockerSwarm, EngineRejection
from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition, NotFound, SwarmError
from swarmbus.kit.messages.deployments import CheckDeploymentRequest
from swarmbus.kit.messages.quotas import PlannedService
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.port_responses import BASELINE_TIMEOUT_S, RESPONSE_TIMEOUT_S, Reach
from swarmbus.kit.model.releases.records import ReleasePlan
from swarmbus.kit.model.security.control_chars import replace_control_chars
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.progress import Progress
from swarmbus.kit.model.workloads.completion import Completion, get_permitted_completion
from swarmbus.kit.model.workloads.constraints import has_returned, is_on_standby
from swarmbus.kit.model.workloads.spec_equivalence import with_secret_versions_of
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.kit.runtime.polling import Poll
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_stack_services
from swarmbus.releases.core.rollout.limits import WATCH_S
from swarmbus.releases.workflows.rollout.adoption import roll_out_specs
from swarmbus.releases.workflows.rollout.failure_reports import describe_exit
from swarmbus.releases.workflows.rollout.observer import DeploymentObserver

POLL_S: Final = 0.25
WAIT_S: Final = 300.0
"""How long tasks have to exit after their stop grace period, or to run again in Docker Swarm."""


class Cutover(DeploymentObserver):
    """One move of a stack, and the move back if it fails.

    Every failure is an exception. A SwarmError aborts the move, and can leave the stack stopped. VerificationFailed and
    CheckSkipped leave it running in one cluster.
    """

    def __init__(self, context: Context, observer: ImportObserver, docker: DockerSwarm, plan: ReleasePlan) -> None:
        """``plan`` has the stack's name and the options for verifying it."""
        self._fetch_clusters = partial(fetch_clusters, context, docker)
        self._observer = observer
        self._context = context
        self._docker = docker
        self._plan = plan
        self._note = context.output.print_to_stderr
        self._prepared: list[tuple[Service, ServiceSpec | None]] = []
        """The services that ``prepare`` wrote, each with the spec that it had before, if it existed."""
        self.stopped: dict[str, Service] = {}
        """The services that a return has stopped in this cluster, as they were before."""
        self._returned: dict[str, Record] = {}
        self._baseline: dict[tuple[str, int], Reach] = {}
        """The results of the ports that worked in this cluster just before a return."""
        self._stopped_at = 0.0
        self._running_at: dict[str, float] = {}

    def on_service_failed(self, name: str, error: SwarmError) -> None:
        self._running_at.pop(name, None)

    def make_progress_callback(self, name: str) -> Callable[[Progress], None]:
        report = self._observer.make_progress_callback()

        def show(progress: Progress) -> None:
            report(progress)
            if progress.done >= progress.desired:
                self._running_at.setdefault(name, self._context.clock.wall())
            else:
                self._running_at.pop(name, None)

        return show

    async def prepare(self, specs: Mapping[str, ServiceSpec], existing: Mapping[str, Service]) -> dict[str, Service]:
        """Create the services on standby, and raise the error with which the cluster would reject their start."""
        services, prepared = self._context.client.services, {}
        for name, spec in specs.items():
            if (found := existing.get(name)) is None:
                prepared[name] = await services.create(standby.to_standby(spec, 0))
            else:
                stopped = standby.to_standby(spec, found.spec.task.force_update + 1)
                prepared[name] = await services.put(found.id, found.meta.version, stopped)
            self._prepared.append((prepared[name], None if found is None else found.spec))
        planned = tuple(PlannedService(name=name, spec=spec) for name, spec in specs.items())
        await services.check_deployment(CheckDeploymentRequest(stack=self._plan.stack, services=planned))
        return prepared

    async def undo_preparation(self) -> None:
        """Remove or restore the standby services. A later run would trust the objects that they refer to."""
        services = self._context.client.services
        for service, before in self._prepared:
            try:
                if before is None:
                    await services.remove(service.id)
                else:
                    await services.put(service.id, (await services.get(service.id)).meta.version, before)
            except SwarmError as error:
                self._note(f"warning: run `swarmctl service rm {service.name}` before you try again: {error}")

    async def migrate(
        self, specs: Mapping[str, ServiceSpec], services: Mapping[str, Service], diverged: Collection[str]
    ) -> None:
        """Stop the old services, give the prepared ones their ``specs``, and verify all ``services``.

        ``diverged`` has the IDs of the secrets whose values Docker Swarm may lack. Raises CheckSkipped if only
        the last check for other writers could not run.
        """
        notes = await self._describe_old_services(specs, diverged)
        self._stopped_at = self._context.clock.wall()
        olds = self._stop_in_docker(specs, notes)
        await self._wait_until_stopped(olds, {})
        await self._check_writers(olds, is_rollback=False)
        try:
            await roll_out_specs(self._context, self._plan, self, specs, services)
            await self._check_not_finished(services)
            await self._check_host_ports(olds)
            await self._check_writers_after_start(olds)
        except SwarmError:
            # The return that follows stops only the services that Docker Swarm still has, and it can be rejected.
            self._context.output.on_interrupt = ""
            await self._stop_in_swarmbus(specs)
            raise
        except CheckSkipped:
            if olds:
                self._report_downtime(self._get_running_at())
            raise
        if olds:
            self._report_downtime(self._get_running_at())

    async def _describe_old_services(
        self, specs: Mapping[str, ServiceSpec], diverged: Collection[str]
    ) -> dict[str, Record]:
        """Return the records with which a return can compare each service. One on standby already has its record."""
        # Only the published ports count, because a return expects them to respond in the same way.
        docker, host = self._docker.read_state(), replace(self._docker.read_host(), containers={})
        olds = [x for x in list_old_services(docker, self._plan.stack) if x.name in specs and not x.is_standby]
        checks = (*list_docker_checks(old, None, docker, host, self._plan) for old in olds)
        results = [x for x in await send_checks(self._context.client, checks, BASELINE_TIMEOUT_S) if x[1].is_conclusive]
        return {
            old.name: replace(
                old.record,
                secrets={
                    each.secret_name: "" if each.secret_id in diverged else each.secret_id
                    for each in specs[old.name].task.container.secrets
                },
                responses={
                    x.address.port.published_port: got.reach for x, got in results if x.address.service == old.name
                },
            )
            for old in olds
        }

    async def _check_host_ports(self, olds: Sequence[OldService]) -> None:
        """Raise an error if a port in host mode works worse than in Docker Swarm. A release checks only other ports."""

        async def list_checks() -> list[PortCheck]:
            _, cluster = await self._fetch_clusters()
            present = (each for each in olds if each.name in cluster.services)
            return [x for old in present for x in list_swarmbus_checks(old, cluster, self._plan) if x.is_host_port]

        if not any(old.record.has_host_port for old in olds):
            return
        try:
            await wait_for_responses(self._context, list_checks, "swarmbus")
        except VerificationFailed as failure:
            raise failure.error from None  # The migration is aborted, so that the stack returns to Docker Swarm.
        except SwarmError as error:
            self._note(f"warning: the ports in host mode were not checked: {error}")

    async def _check_not_finished(self, names: Collection[str]) -> None:
        """Raise an error if a task has exited with code 0. A release accepts that if the service may run only once."""
        services = self._context.client.services
        for service in await services.list():
            if service.name not in names or get_permitted_completion(service.spec) is not Completion.ONCE:
                continue
            for task in await services.tasks(service.id):
                if task.status.state is TaskState.COMPLETE and task.spec_version == service.spec_version:
                    raise await describe_exit(self._context, service, task)

    async def _check_writers(self, olds: Sequence[OldService], *, is_rollback: bool) -> None:
        docker, cluster = await self._fetch_clusters()
        check_sole_writers(docker, cluster, self._plan.stack, olds, is_rollback=is_rollback)

    async def _check_writers_after_start(self, olds: Sequence[OldService]) -> None:
        """Raise a SwarmError only for another writer, and CheckSkipped if a cluster can't be read."""
        try:
            docker, cluster = await self._fetch_clusters()
        except SwarmError as error:
            raise CheckSkipped(str(error)) from error
        check_sole_writers(docker, cluster, self._plan.stack, olds, is_rollback=False)

    async def list_working_services(self) -> set[str]:
        """Return the stack's services that are running or asleep in this cluster, and whose ports have no errors.

        A return that follows expects the same results from those ports.
        """
        docker, cluster = await self._fetch_clusters()
        running = list_running_services(cluster)
        olds = [each for each in list_old_services(docker, self._plan.stack) if each.name in running]
        checks = (*list_swarmbus_checks(old, cluster, self._plan) for old in olds)
        results = await send_checks(self._context.client, checks, RESPONSE_TIMEOUT_S)
        self._baseline = responses.build_baseline(results)
        broken = {
            check.address.service for check, result in results if result.is_server_error or is_failure(check, result)
        }
        return {each.name for each in olds} - broken

    async def resume(self) -> None:
        """Undo a failed return. Raises VerificationFailed if the services don't work, after which they keep running."""
        await self._stop_in_swarmbus(self.stopped)
        services = {each.name: each for each in await self._context.client.services.list() if each.name in self.stopped}
        specs = {name: with_secret_versions_of(self.stopped[name].spec, each.spec) for name, each in services.items()}
        olds = self._stop_in_docker(self._returned, self._returned)
        await self._wait_until_stopped(olds, {})
        await self._check_writers(olds, is_rollback=False)
        failure = None
        try:
            await roll_out_specs(self._context, self._plan, self, specs, services)
        except SwarmError as error:
            failure = VerificationFailed(specs, error)
        try:
            with suppress(CheckSkipped):
                await self._check_writers_after_start(olds)
        except SwarmError:
            await self._stop_in_swarmbus(specs)
            raise
        if failure is not None:
            raise failure
        self._report_downtime(self._get_running_at())

    async def roll_back(self, steps: Sequence[ImportStep]) -> None:
        """Stop the new services, and restore the old ones. Raises VerificationFailed if the stack doesn't work."""
        specs = {step.name: step.get_service() for step in steps if step.action is Action.RESTORE}
        self._stopped_at = self._stopped_at or self._context.clock.wall()
        olds = self._stop_in_docker(specs, {}, is_rollback=True)
        self._returned = {each.name: each.record for each in olds}
        with_data = [each for each in olds if list_written(each.convert())]
        self.stopped = await self._stop_in_swarmbus(specs)
        await self._wait_until_stopped(with_data, self.stopped)
        await self._check_writers(with_data, is_rollback=True)
        for old in olds:
            self._note(f"starting {old.name} in Docker Swarm")
            try:
                self._update_in_docker(old, specs[old.name])
            except EngineRejection as error:
                raise VerificationFailed(specs, error) from None
        await self._verify_return(specs, olds, with_data)

    async def _verify_return(
        self, restored: Collection[str], olds: Sequence[OldService], with_data: Sequence[OldService]
    ) -> None:
        """Check that the restored services keep running and respond. Stop them again if another writer appears."""

        async def fetch_checked_state() -> DockerSwarmState:
            docker, cluster = await self._fetch_clusters()
            try:
                check_sole_writers(docker, cluster, self._plan.stack, with_data, is_rollback=True)
            except FailedPrecondition:
                for old in olds:
                    self._note(
                        f"stopping {old.name} in Docker Swarm again, because both clusters may write to its stack's data"
                    )
                    self._docker.update_service(self._docker.read_service(old.id), standby.to_docker_standby(old))
                await self._wait_until_stopped(olds, {})
                raise
            return docker

        # An interrupted run may have restored the other services without verifying them.
        docker = self._docker.read_state()
        others = (each for each in list_old_services(docker, self._plan.stack) if each.name not in restored)
        watched = [*olds, *(each for each in others if not has_finished(docker, each))]
        failure, running_at, unstable = None, 0.0, frozenset[str]()
        try:
            running_at = await self._wait_until_stable(watched, fetch_checked_state)
        except VerificationFailed as crashed:
            failure, unstable = crashed, crashed.services
        watched = [each for each in watched if each.name not in unstable]
        current = {each.name: each for each in await self._context.client.services.list()}

        async def list_checks() -> list[PortCheck]:
            state, host = await fetch_checked_state(), self._docker.read_host()
            checks = (*list_docker_checks(old, current.get(old.name), state, host, self._plan) for old in watched)
            return [responses.with_baseline(each, self._baseline) for each in checks]

        try:
            await wait_for_responses(self._context, list_checks, "Docker Swarm")
        except VerificationFailed as broken:
            if failure is None:
                failure = broken
            else:
                failure.error.add_note(str(broken.error))
                failure = VerificationFailed(unstable | broken.services, failure.error)
        await self._mark_returned(unstable)
        if failure is not None:
            raise failure
        if olds:
            self._report_downtime(running_at)

    async def _mark_returned(self, unstable: Collection[str]) -> None:
        """Label the standby services that run in Docker Swarm, so that the nodes with their data can be removed."""
        services, stack = self._context.client.services, self._plan.stack
        try:
            # Read these first, so that a migration that starts in between causes a conflict.
            found = await list_stack_services(self._context, stack)
            olds = list_old_services(self._docker.read_state(), stack)
            restored = {each.name for each in olds if not each.is_standby and each.name not in unstable}
            for each in found:
                if each.name in restored and is_on_standby(each.spec) and not has_returned(each.spec):
                    await services.put(each.id, each.meta.version, standby.to_returned(each.spec))
        except SwarmError as error:
            self._note(f"warning: before you remove a node with this stack's data, repeat this command: {error}")

    async def _wait_until_stable(
        self, olds: Sequence[OldService], fetch: Callable[[], Awaitable[DockerSwarmState]]
    ) -> float:
        """Wait until the same tasks have run for the watch period, and return the wall time when all of them ran.

        A crash only restarts the period, because services often crash until their database is ready. Raises
        VerificationFailed after the deadline.
        """
        clock, watch_s = self._context.clock, WATCH_S if self._plan.watch_s is None else self._plan.watch_s
        names, reported = {each.id: each.name for each in olds}, set[str]()
        running: dict[str, tuple[set[str], float]] = {}

        async def list_unstable() -> Collection[str]:
            docker = await fetch()
            for task in docker.tasks:
                if task.error and task.service_id in names and task.id not in reported:
                    reported.add(task.id)
                    name = names[task.service_id]
                    self._note(replace_control_chars(f"{name}: task {task.id} in Docker Swarm: {task.error}"))
            for old in olds:
                if (ids := find_running_tasks(docker, old)) is None:
                    running.pop(old.name, None)
                elif old.name not in running or running[old.name][0] != ids:
                    running[old.name] = ids, clock.monotonic()
            stable = {name for name, (_, since) in running.items() if clock.monotonic() - since >= watch_s}
            return {*names.values()} - stable

        self._note(f"waiting until the tasks in Docker Swarm have run for {watch_s:g} s")
        if unstable := await self._poll(list_unstable, WAIT_S + watch_s):
            raise VerificationFailed(
                unstable, _build_timeout(unstable, "keep running in Docker Swarm", WAIT_S + watch_s)
            )
        return clock.wall() - min((clock.monotonic() - since for _, since in running.values()), default=0.0)

    def _get_running_at(self) -> float:
        """Return the wall time since which all tasks have run in this cluster."""
        return max(self._running_at.values(), default=self._context.clock.wall())

    def _report_downtime(self, running_at: float) -> None:
        span = "from this command's first stop until all tasks ran again; clients may take longer to reconnect"
        self._observer.on_result(f"downtime: {running_at - self._stopped_at:.1f} s, {span}")

    async def _stop_in_swarmbus(self, names: Collection[str]) -> dict[str, Service]:
        """Put services on standby, even if they already are, and return them."""
        services = self._context.client.services
        found = {each.name: each for each in await services.list() if each.name in names}
        for name, service in found.items():
            if not is_on_standby(service.spec):
                self._note(f"stopping {name} in swarmbus")
            with suppress(NotFound):
                await services.update(name, lambda spec: standby.to_standby(spec, spec.task.force_update + 1))
        return found

    def _stop_in_docker(
        self, names: Collection[str], records: Mapping[str, Record], *, is_rollback: bool = False
    ) -> list[OldService]:
        """Put services on standby, even if they already are, and return them as they were written.

        ``records`` supplies the values that Docker Swarm's current state doesn't show.
        """
        written = []
        for old in list_old_services(self._docker.read_state(), self._plan.stack):
            if old.name not in names:
                continue
            if not is_rollback:
                self._note(f"stopping {old.name} in Docker Swarm")
            written.append(standby.with_new_record(old, records.get(old.name, old.record), SystemIds().new("write")))
            self._update_in_docker(old, standby.to_docker_standby(written[-1]))
        return written

    def _update_in_docker(self, expected: OldService, spec: DockerSpec) -> None:
        """Replace a spec, unless another client has stopped, started, or changed the service."""
        service = self._docker.read_service(expected.id)
        current = standby.to_old_service(service)
        if (current.spec, current.record.write_id) != (expected.spec, expected.record.write_id):
            raise FailedPrecondition(f"Docker Swarm service {expected.name} was changed by another client")
        self._docker.update_service(service, spec)

    async def _wait_until_stopped(self, olds: Sequence[OldService], new_services: Mapping[str, Service]) -> None:
        async def list_running() -> Collection[str]:
            docker = self._docker.read_state()
            found = {each.name for each in olds if list_live_tasks(docker, each)}
            return found | await self._list_unstopped(new_services, {each.name for each in olds})

        grace_s = [each.spec.task.container.stop_grace_period_s for each in new_services.values()]
        grace_s += [each.spec.template.stop_grace_period_s for each in olds]
        timeout_s = max(grace_s, default=0.0) + WAIT_S
        if running := await self._poll(list_running, timeout_s):
            raise _build_timeout(running, "exit", timeout_s)

    async def _list_unstopped(self, services: Mapping[str, Service], with_data: Collection[str]) -> set[str]:
        client = self._context.client
        nodes = await client.nodes.list()
        for each in await client.services.list():
            if each.name in services and not is_on_standby(each.spec):
                raise FailedPrecondition(f"service {each.name} was started again in swarmbus by another client")
        tasks = await client.tasks.list()  # A service that was removed in the meantime can still have tasks.
        return list_unstopped(services, tasks, nodes, with_data)

    async def _poll(self, list_pending: Callable[[], Awaitable[Collection[str]]], timeout_s: float) -> Collection[str]:
        """Wait until no service is pending, and return those that still are at the deadline."""
        pending: Collection[str] = ()
        async for _ in Poll(self._context.clock, timeout_s, POLL_S):
            if not (pending := await list_pending()):
                break
        return pending


def _build_timeout(services: Iterable[str], goal: str, timeout_s: float) -> DeadlineExceeded:
    return DeadlineExceeded(f"the tasks of {', '.join(sorted(services))} did not {goal} in {timeout_s:g} s")
