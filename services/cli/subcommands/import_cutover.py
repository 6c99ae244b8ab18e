"""Moves a stack's services between Docker Swarm and this cluster, following a plan of ``import_stack.py``.

Invariant: a service starts in one cluster only after its tasks have exited in the other. An interruption at any point
leaves it running in at most one. That also holds if a migration and a rollback run concurrently: each one writes the
specs of both clusters before it waits, and afterward starts a service only if its spec is still the one that it wrote.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from swarmbus.cli.formatting.progress import create_progress_display
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.subcommands import import_stack
from swarmbus.cli.subcommands.import_plan import ImportStep
from swarmbus.cli.subcommands.import_source import DockerSwarm
from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition, Unimplemented
from swarmbus.kit.messages.deployments import CheckDeploymentRequest
from swarmbus.kit.messages.quotas import PlannedService
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import PlanAction, ReleasePlan, ReleaseStatus, ReleaseStep
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import NodeState, TaskState
from swarmbus.kit.model.status.progress import Progress
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.operations.releases.rollout import Rollout
from swarmbus.operations.releases.service_waiter import DeploymentObserver, decode_error
from swarmbus.spec.json import Json

POLL_S: Final = 0.25
WAIT_S: Final = 300.0
"""How long tasks have to exit after their stop grace period, or to run again in Docker Swarm."""


class Cutover(DeploymentObserver):
    def __init__(self, context: Context, docker: DockerSwarm, plan: ReleasePlan) -> None:
        """``plan`` has the stack's name and the options for verifying it."""
        self._context = context
        self._docker = docker
        self._plan = plan
        self._note = context.output.print_to_stderr
        self._status = ReleaseStatus()
        self._stopped_at = 0.0
        self._running_at: dict[str, float] = {}

    def make_progress_callback(self, name: str) -> Callable[[Progress], None]:
        display = create_progress_display(self._context.output, quiet=False)

        def show(progress: Progress) -> None:
            display.show(progress)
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
                prepared[name] = await services.create(import_stack.to_standby(spec, 0))
            else:
                standby = import_stack.to_standby(spec, found.spec.task.force_update + 1)
                prepared[name] = await services.put(found.id, found.meta.version, standby)
        planned = tuple(PlannedService(name=name, spec=spec) for name, spec in specs.items())
        with suppress(Unimplemented):  # With an earlier leader, a rejected start causes a rollback instead.
            await services.check_deployment(CheckDeploymentRequest(stack=self._plan.stack, services=planned))
        return prepared

    async def migrate(self, specs: Mapping[str, ServiceSpec], services: Mapping[str, Service]) -> None:
        """Stop the old services, give the prepared ones their ``specs``, and verify all ``services``."""
        self._stopped_at = self._context.clock.wall()
        olds = self._stop_in_docker(specs)
        await self._wait_until_stopped(olds, {})
        steps = tuple(
            ReleaseStep(
                verb=PlanAction.UPDATE if name in specs else PlanAction.LEAVE,
                name=name,
                spec=specs.get(name, each.spec),
                service_id=each.id,
                old=each.spec,
            )
            for name, each in sorted(services.items())
        )
        await Rollout(self._context, replace(self._plan, steps=steps), self, self._status, self._save).run()
        if self._status.errors:
            raise decode_error(self._status.errors[0])
        if olds:
            self._report_downtime(self._stopped_at, max(self._running_at.values(), default=self._context.clock.wall()))

    async def _save(self, status: ReleaseStatus) -> None:
        self._status = status

    async def roll_back(self, steps: Sequence[ImportStep]) -> None:
        """Stop the new services, restore the old ones, and wait until they run."""
        specs = {step.name: step.service for step in steps if step.verb == "restore"}
        started_at, olds = self._context.clock.wall(), self._stop_in_docker(specs, is_rollback=True)
        new_services = {}
        for name in [each.name for each in await self._context.client.services.list() if each.name in specs]:
            self._note(f"stopping {name} in swarmbus")
            new_services[name] = await self._context.client.services.update(
                name, lambda spec: import_stack.to_standby(spec, spec.task.force_update + 1)
            )
        await self._wait_until_stopped(
            [each for each in olds if import_stack.list_written(each.convert())], new_services
        )
        for old in olds:
            self._note(f"starting {old.name} in Docker Swarm")
            self._update_in_docker(old, specs[old.name])
        await self._wait(partial(self._list_unstarted, olds), "start in Docker Swarm", WAIT_S)
        if olds:
            self._report_downtime(self._stopped_at or started_at, self._context.clock.wall())

    def _report_downtime(self, start: float, end: float) -> None:
        span = "from this command's first stop until all tasks ran again; clients may take longer to reconnect"
        self._context.output.print_line(f"downtime: {end - start:.1f} s, {span}")

    def _stop_in_docker(self, names: Collection[str], *, is_rollback: bool = False) -> list[import_stack.OldService]:
        """Put services on standby, even if they already are, and return them as they were written."""
        written = []
        for old in import_stack.list_old_services(self._docker.read_state(), self._plan.stack):
            if old.name not in names:
                continue
            if not is_rollback:
                self._note(f"stopping {old.name} in Docker Swarm")
            record = replace(old.record, write_id=SystemIds().new("write"))
            written.append(replace(old, record=record))
            self._update_in_docker(old, import_stack.to_docker_standby(written[-1]))
        return written

    def _update_in_docker(self, expected: import_stack.OldService, spec: Json) -> None:
        """Replace a spec, unless another client has stopped, started, or changed the service."""
        service = self._docker.get(f"/services/{expected.id}")
        current = import_stack.parse_old_service(service, ())
        if (current.spec, current.record.write_id) != (expected.spec, expected.record.write_id):
            raise FailedPrecondition(f"Docker Swarm service {expected.name} was changed by another client")
        self._docker.update_service(service, spec)

    async def _wait_until_stopped(
        self, olds: Sequence[import_stack.OldService], new_services: Mapping[str, Service]
    ) -> None:
        async def list_running() -> Collection[str]:
            docker = self._docker.read_state()
            found = {each.name for each in olds if import_stack.list_live_tasks(docker, each)}
            return found | await self._list_unstopped(new_services, {each.name for each in olds})

        grace_s = [each.spec.task.container.stop_grace_period_s for each in new_services.values()]
        grace_s += [each.spec["TaskTemplate"]["ContainerSpec"].get("StopGracePeriod", 0) / 1e9 for each in olds]
        await self._wait(list_running, "exit", max(grace_s, default=0.0) + WAIT_S)

    async def _list_unstopped(self, services: Mapping[str, Service], with_data: Collection[str]) -> set[str]:
        """Return the services whose tasks may still run. A node that is down counts only if a task there has data."""
        client, found = self._context.client, set()
        down = {each.id for each in await client.nodes.list() if each.status.state is NodeState.DOWN}
        for name, service in services.items():
            for task in await client.services.tasks(service.id):
                may_run = task.status.state <= TaskState.RUNNING or task.status.state is TaskState.ORPHANED
                # A pending task can still be scheduled until the leader has acted on the update.
                is_placeable = task.node_id or task.desired_state <= TaskState.RUNNING
                if may_run and is_placeable and (name in with_data or task.node_id not in down):
                    found.add(name)
        return found

    async def _list_unstarted(self, olds: Sequence[import_stack.OldService]) -> Collection[str]:
        tasks, found = [each for each in self._docker.get("/tasks") if each["DesiredState"] == "running"], []
        for old in olds:
            states = [each["Status"]["State"] for each in tasks if each["ServiceID"] == old.id]
            wanted = max(len(states), len(old.record.slots[:1])) if old.record.replicas is None else old.record.replicas
            found += [old.name] if states.count("running") < wanted else []
        return found

    async def _wait(self, list_pending: Callable[[], Awaitable[Collection[str]]], goal: str, timeout_s: float) -> None:
        deadline = self._context.clock.monotonic() + timeout_s
        while pending := await list_pending():
            if self._context.clock.monotonic() >= deadline:
                raise DeadlineExceeded(f"the tasks of {', '.join(sorted(pending))} did not {goal} in {timeout_s:g} s")
            await asyncio.sleep(POLL_S)
