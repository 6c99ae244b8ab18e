"""Identifies the service and the certificate of the published dashboard."""

from __future__ import annotations

from typing import ClassVar, Final

from swarmbus.kit.model.objects_part import ObjectsPart, SystemSecretType
from swarmbus.kit.model.specs import TaskSpec
from swarmbus.kit.model.task_declarations import SystemTask

SERVE_COMMAND: Final = ("swarmctl", "dashboard", "serve")
CERTIFICATE_PREFIX: Final = "swarmbus-dashboard-certificate-"


class PublishedDashboard(SystemTask, frozen=True, kw_only=True):
    """The service that serves the dashboard on every manager."""

    KIND: ClassVar[str] = "dashboard"
    HAS_EXCLUSIVE_HOSTNAMES: ClassVar[bool] = True


def _read_command(task: TaskSpec) -> SystemTask | None:
    """Recognize the service after an admin's ``service update`` has outdated its declaration."""
    return PublishedDashboard() if task.container.command[: len(SERVE_COMMAND)] == SERVE_COMMAND else None


def is_certificate_name(name: str) -> bool:
    return name.lower().startswith(CERTIFICATE_PREFIX)


PART = ObjectsPart(
    system_tasks=(PublishedDashboard,),
    read_legacy_task=_read_command,
    task_commands=(SERVE_COMMAND,),
    system_secrets=(SystemSecretType(matches_name=is_certificate_name, purpose="is the dashboard's certificate"),),
    reserved_secret_prefixes={CERTIFICATE_PREFIX: "the dashboard's certificate"},
)
