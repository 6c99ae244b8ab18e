"""Identifies the service and the certificate of the published dashboard."""

from __future__ import annotations

from typing import ClassVar, Final

from swarmbus.kit.model.objects_part import ObjectsPart, SystemSecretType
from swarmbus.kit.model.task_declarations import SystemTask

SERVE_COMMAND: Final = ("swarmctl", "dashboard", "serve")
CERTIFICATE_PREFIX: Final = "swarmbus-dashboard-certificate-"


class PublishedDashboard(SystemTask):
    """The service that serves the dashboard on every manager."""

    KIND: ClassVar[str] = "dashboard"
    HAS_EXCLUSIVE_HOSTNAMES: ClassVar[bool] = True


def is_certificate_name(name: str) -> bool:
    return name.lower().startswith(CERTIFICATE_PREFIX)


PART = ObjectsPart(
    system_tasks=(PublishedDashboard,),
    task_commands=(SERVE_COMMAND,),
    system_secrets=(SystemSecretType(matches_name=is_certificate_name, purpose="is the dashboard's certificate"),),
    reserved_secret_prefixes={CERTIFICATE_PREFIX: "the dashboard's certificate"},
)
