"""Removes the temporary services of ``swarmctl run``, so that none remains if its client is killed or disconnected.

The loop's work queue is keyed by service IDs.

Invariants:

- A service isn't removed while a command runs in it.
- A service is removed when its last command exits, or if no command starts in time. Exec sessions don't survive a
  leader change, so a new leader treats every service as one in which no command has started.
- A detached service remains until its task has finished, whatever happens to the leader.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.build_tasks import is_build_task
from swarmbus.kit.model.workloads.one_off_tasks import START_TIMEOUT_S, is_detached, is_one_off
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.view import StoreView

CONNECT_TIMEOUT_S: Final = 20.0
"""How long a client can take to start its command after the task has started, or to read why the task failed."""
SCHEDULE_TIMEOUT_S: Final = 90.0
"""How long a task can wait for a node. The client stops waiting earlier, and reports the reason."""
BUILD_STATUS_TIMEOUT_S: Final = 3.5
"""How long a build remains after its last command, so that its client can read which limit stopped the task."""
DETACHED_RESULT_S: Final = 3600.0
"""How long a detached service remains after its task, so that its user can read the exit code."""
CHECK_INTERVAL_S: Final = 2.0
"""How often a service without a command is checked. Polling keeps this loop off the path of every task change."""


class OneOffCleanupLoop:
    name = "one-off tasks"
    tables = frozenset({Table.SERVICE})

    def __init__(self) -> None:
        self._commands: dict[ServiceId, int] = {}
        """The number of running commands in each service that has had one."""
        self._phases: dict[ServiceId, tuple[float, float]] = {}
        """For each service without a running command: the timeout of its task's current phase, and the phase's start."""

    def load(self, view: PlannerView) -> Slices[list[Key]]:
        keys: list[Key] = []
        for services in iter_batches(view.services.values()):
            yield
            keys += [each.id for each in services if is_one_off(each.spec)]
        return keys

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        service = event.object
        assert isinstance(service, Service)
        if service.id not in view.services:
            self._phases.pop(service.id, None)
            self._commands.pop(service.id, None)
        return (service.id,) if is_one_off(service.spec) else ()

    def count_command(self, view: StoreView, service_id: ServiceId, change: int) -> Iterable[Key]:
        """Record that a command started (1) or exited (-1) in a task of any service. Return the keys to process."""
        service = view.services.get(service_id)
        if service is None or not is_one_off(service.spec):
            self._commands.pop(service_id, None)
            return ()
        self._commands[service_id] = max(0, self._commands.get(service_id, 0) + change)
        return (service_id,)

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> ReconcilePlan:
        steps: list[AtomicWriteStep] = []
        wakes: dict[Key, float] = {}
        for key in keys:
            service = view.services.get(ServiceId(str(key)))
            if service is None or not is_one_off(service.spec) or self._commands.get(service.id):
                continue
            if is_detached(service.spec):
                tasks = view.tasks_of_service(service.id).values()
                is_over = bool(tasks) and all(
                    task.status.state.terminal and now >= task.meta.updated_at + DETACHED_RESULT_S for task in tasks
                )
            else:
                has_exited = service.id in self._commands and not is_build_task(service.spec.task)
                is_over = has_exited or self._has_timed_out(view, service, now)
            if is_over:
                steps.append(AtomicWriteStep(key=key, removes=(service,)))
            else:
                wakes[key] = now + CHECK_INTERVAL_S
        return ReconcilePlan(steps=steps, wakes=wakes)

    def _has_timed_out(self, view: PlannerView, service: Service, now: float) -> bool:
        state = max((task.status.state for task in view.tasks_of_service(service.id).values()), default=TaskState.NEW)
        if service.id in self._commands:
            timeout_s = BUILD_STATUS_TIMEOUT_S
        elif state >= TaskState.RUNNING:
            timeout_s = CONNECT_TIMEOUT_S
        else:
            timeout_s = START_TIMEOUT_S if state >= TaskState.ASSIGNED else SCHEDULE_TIMEOUT_S
        if service.id not in self._phases or self._phases[service.id][0] != timeout_s:
            self._phases[service.id] = timeout_s, now
        return now >= self._phases[service.id][1] + timeout_s
