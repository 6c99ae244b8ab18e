"""Decides when to report that a service's new version is live. The report has no effect on the release's outcome."""

from __future__ import annotations

from typing import Final

from swarmbus.kit.model.releases.steps import has_rollback_state
from swarmbus.kit.model.states import TaskState
from swarmbus.releases.core.rollout.events import Snapshot
from swarmbus.releases.core.rollout.service import ServiceRelease
from swarmbus.releases.core.rollout.service_states import Converging, Verifying

ROUTE_CHANGE_S: Final = 3.0
"""How long gateways get to apply new routes. An old task that exits earlier shows that they have done so."""


class TrafficSwitches:
    """The services whose new tasks have taken over their published ports."""

    def __init__(self) -> None:
        self.pending: dict[str, float] = {}
        """When each unreported service was first seen serving. Its next snapshots need a diagnosis."""
        self._reported: set[str] = set()

    def has_become_live(self, now: float, snapshot: Snapshot, each: ServiceRelease) -> bool:
        """Return True once for a service, at the first snapshot in which its clients reach only the new version."""
        since = self.pending.pop(each.name, None)
        if each.name in self._reported or each.progress is None or not _is_serving(each):
            return False
        current = {slot.task_id for slot in each.progress.slots}
        old = [x for x in snapshot.tasks[each.name] if x.id not in current and x.status.state is TaskState.RUNNING]
        if any(task.desired_state <= TaskState.RUNNING for task in old):
            return False
        reply = snapshot.diagnoses.get(each.name)
        is_open = reply is not None and not any(x.port or x.certificate for x in reply.findings)
        if since is None or not is_open or (old and now - since < ROUTE_CHANGE_S):
            self.pending[each.name] = now if since is None else since
            return False
        self._reported.add(each.name)
        return True


def _is_serving(each: ServiceRelease) -> bool:
    """Return whether every replica runs the new version, and its published ports work."""
    if not isinstance(each.state, Converging | Verifying) or not each.is_new or each.has_crashed or each.has_canary:
        return False
    service, progress = each.state.version.service, each.state.tasks_progress
    ports = service.spec.endpoint.ports
    if not ports or any(x.ingress.http and x.ingress.http.maintenance for x in ports) or has_rollback_state(service):
        return False
    if progress is None or progress.job:
        return False
    running = {slot.task_id for slot in progress.slots if slot.current and slot.state is TaskState.RUNNING}
    if not 0 < len(running) == len(progress.slots) == progress.desired:
        return False
    if each.task_checks is not None:
        return running <= each.task_checks.serving
    return each.ports is not None and each.ports.is_serving
