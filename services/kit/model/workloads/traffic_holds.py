"""The hold with which a deployment keeps traffic from a service's new tasks until they pass its check."""

from __future__ import annotations

from swarmbus.kit.model.ids import ServiceId, TaskId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.states import UpdateState
from swarmbus.kit.model.status.reasons import ReasonCode
from swarmbus.kit.model.status.status_reasons import get_update_reason
from swarmbus.kit.model.value import Value


class TrafficHold(Value):
    service_id: ServiceId
    first_version: int
    """The first spec version whose tasks are held."""
    last_version: int | None = None
    """Set when the deployment stops checking tasks, so that a rollback or another client's update isn't held."""
    passed: tuple[TaskId, ...] = ()

    def has_version(self, version: int) -> bool:
        return self.first_version <= version and (self.last_version is None or version <= self.last_version)


def is_paused_by_check(service: Service) -> bool:
    """Return whether a service's previous version keeps running, because its new one didn't pass a deployment's check."""
    update = service.update_status
    if update is None or update.state is not UpdateState.PAUSED:
        return False
    return get_update_reason(update).code is ReasonCode.CHECK_FAILED
