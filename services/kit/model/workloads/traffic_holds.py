"""The hold with which a deployment keeps traffic from a service's new tasks until they pass its check."""

from __future__ import annotations

from swarmbus.kit.model.ids import ServiceId, TaskId
from swarmbus.kit.model.value import Value


class TrafficHold(Value, frozen=True, kw_only=True):
    service_id: ServiceId
    first_version: int
    """The first spec version whose tasks are held."""
    last_version: int | None = None
    """Set when the deployment stops checking tasks, so that a rollback or another client's update isn't held."""
    passed: tuple[TaskId, ...] = ()

    def has_version(self, version: int) -> bool:
        return self.first_version <= version and (self.last_version is None or version <= self.last_version)
