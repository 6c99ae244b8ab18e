"""Checks the ports of each new task while its service is being updated, and detects a version that is clearly broken."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.port_responses import HttpResult, Reach
from swarmbus.kit.model.workloads.traffic_holds import TrafficHold
from swarmbus.releases.core.rollout import limits
from swarmbus.releases.core.rollout.events import Action, Note, Probe
from swarmbus.releases.core.rollout.failures import PortFailure
from swarmbus.releases.core.rollout.ports import PortChecks

TASKS_MAX: Final = 32
"""The number of a service's tasks that are checked concurrently."""
QUIET_S: Final = 5.0
"""How long a task can take to listen before the release reports the wait."""


class ServerErrors:
    """The ports that keep returning an error such as 500, which a server that is only starting doesn't send."""

    def __init__(self) -> None:
        self._found: dict[tuple[TaskId, int], tuple[float | None, PortFailure]] = {}
        """When the errors started, and the latest one, by task and published port."""

    def record(self, now: float, probe: Probe, result: HttpResult) -> None:
        port = probe.address.port
        since, _ = self._found.pop(key := (probe.task_id, port.published_port), (None, None))
        since = now if since is None else since
        if result.is_server_error and not result.may_be_starting:
            self._found[key] = since, PortFailure(probe.task_id, port.target_port, result, now - since)

    def retain(self, tasks: Container[TaskId]) -> None:
        self._found = {key: each for key, each in self._found.items() if key[0] in tasks}

    def restart(self) -> None:
        """Measure each series from its next error."""
        self._found = {key: (None, replace(each, waited_s=0.0)) for key, (_, each) in self._found.items()}

    def find_longest(self, before: Mapping[int, Reach]) -> PortFailure | None:
        """Return the longest series of errors on a port that worked before the release."""
        found = (failure for (_, port), (_, failure) in self._found.items() if before.get(port) is Reach.RESPONDED)
        return max(found, key=lambda each: each.waited_s, default=None)


class TaskChecks:
    """The checks of a service's new tasks. Each task has its own deadline."""

    def __init__(self, hold: TrafficHold | None) -> None:
        self.is_held = hold is not None
        self.passed = set(() if hold is None else hold.passed)
        self.serving: set[TaskId] = set()
        """The tasks whose ports all work. A task also passes if it is no worse than the previous version."""
        self.ports: dict[TaskId, PortChecks] = {}
        """The checks of the running tasks that haven't passed."""
        self.checked_at = 0.0
        self.has_reported_errors = False
        self._started_at: dict[TaskId, float] = {}
        self._notes: dict[TaskId, Note] = {}
        self._has_noted = False

    @property
    def is_waiting(self) -> bool:
        """Whether the update waits for a check."""
        return self.is_held and bool(self.ports)

    def advance(
        self, now: float, tasks: Sequence[TaskId], create: Callable[[], PortChecks], *, is_stack_ready: bool
    ) -> PortFailure | None:
        """Judge the running tasks. Until ``is_stack_ready``, one may fail only because it needs another service's update."""
        unchecked = sorted((each for each in tasks if each not in self.passed), key=lambda each: each not in self.ports)
        self.ports = {each: self.ports.get(each) or create() for each in unchecked[:TASKS_MAX]}
        self.checked_at = now
        for task_id, ports in tuple(self.ports.items()):
            started_at = self._started_at.setdefault(task_id, now)
            if (failure := ports.find_failure(can_retry=True)) is None:
                if ports.is_finished(started_at):
                    self.passed.add(task_id)
                    if ports.is_serving:
                        self.serving.add(task_id)
                    del self.ports[task_id]
            elif failure.result.rejected_host:
                return failure
            elif self.is_held:  # Otherwise, the deadline starts when the service has converged.
                if is_stack_ready or now - started_at >= limits.STALL_S:
                    return failure
                self.ports[task_id] = create()
        return None

    def plan_probes(self, now: float) -> Iterator[Action]:
        for task_id, ports in self.ports.items():
            for action in ports.plan_probes(now, [task_id], None):
                if isinstance(action, Note):
                    self._notes[task_id] = action
                else:
                    yield action
            is_slow = task_id in self._notes and now - self._started_at[task_id] >= QUIET_S
            if is_slow and self.is_held and not self._has_noted:
                self._has_noted = True
                yield self._notes[task_id]
