"""The objects that are admin-only after a deployment. ``operations/admin_only.py`` fetches the inputs."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple

from swarmbus.kit.model.security.host_access import task_host_access
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.workloads.app_variables import is_app_process


def describe_host_access(setting: str, spec: ServiceSpec) -> str:
    """Return the phrase for a setting that gives host access. An application's user never chose a driver."""
    is_implicit = setting == "driver process" and is_app_process(spec)
    return f"host access ({'runs without a container' if is_implicit else setting})"


class AdminOnly(NamedTuple):
    system_secrets: Collection[str] = ()
    trusted: Collection[tuple[str, str]] = ()
    """The type and lowercase name of each object that an admin-only service trusts after the deployment."""
    newly_trusted: Collection[tuple[str, str]] = ()

    def describe(self, spec: ServiceSpec, *, is_current: bool = False) -> str:
        """Return the reason that a planned or current spec is admin-only, or an empty string."""
        if access := task_host_access(spec.task):
            return f"has {describe_host_access(access, spec)}"
        key = "service", spec.annotations.name.lower()
        if key in self.trusted and not (is_current and key in self.newly_trusted):
            return "is the login service of an admin-only service"
        names = (each.secret_name for each in spec.task.container.secrets)
        return next((f"uses the system secret {name}" for name in names if name.lower() in self.system_secrets), "")

    def find_promoted(self, specs: Iterable[ServiceSpec], existing: Mapping[str, ServiceSpec]) -> set[str]:
        """Return the names of the existing services that become admin-only."""
        names = {each.annotations.name for each in specs if self.describe(each)}
        return {name for name in names & existing.keys() if not self.describe(existing[name], is_current=True)}


HOST_ACCESS_ONLY: Final = AdminOnly()
