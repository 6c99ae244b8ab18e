"""The queries of permission checks and remedies about a stack's deployments, which a feature records."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence

from msgspec import Struct

from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.model.status.remedy import Remedy
from swarmbus.kit.state.view import StoreView

PortKey = tuple[str, Protocol, int, int]
"""The name, protocol, target, and slot that identify a port of a service."""


class RemovedService(Struct, frozen=True, kw_only=True):
    """A service that an admin's deployment removes, and that its rollback may create again."""

    spec: ServiceSpec
    are_newer_secrets_trusted: Callable[[], bool]
    """Returns whether no operator could have written the current versions of the spec's secrets."""


class StackHistory:
    """The default implementation describes a cluster that records no deployments."""

    def has_stack(self, view: StoreView, stack: str) -> bool:
        """Return whether a deployment of the stack is recorded."""
        return False

    def map_allocated_ports(self, view: StoreView) -> dict[tuple[str, PortKey], int]:
        """Return the numbers that were allocated before recorded deployments, by the service's name and port."""
        return {}

    def list_removed_services(self, view: StoreView) -> Iterable[RemovedService]:
        """Return the services that stay protected while they don't exist, if they are privileged."""
        return ()

    def list_removed_logins(self, view: StoreView, stack: str) -> Sequence[ServiceSpec]:
        """Return specs with the registry logins of the services that an operator's rollback may create again."""
        return ()

    def list_admin_images(self, view: StoreView, stack: str) -> Collection[str]:
        """Return the images of the applications that admins have released in a stack, which its operators can restore."""
        return ()

    def find_rollback_configs(self, view: StoreView, stack: str) -> Collection[str] | None:
        """Return the IDs of the config versions that a running rollback restores, or None if no rollback is running."""
        return None

    def describe_progress(self, view: StoreView, stack: str) -> tuple[str, ...]:
        """Return a note for each deployment that is in progress."""
        return ()

    def describe_update_owner(self, view: StoreView, service: Service) -> str:
        """Describe the deployment that a service's failed update waits for, or return an empty string."""
        return ""

    def format_rollback_command(self, view: StoreView, service: Service) -> Remedy | None:
        """Return the command that undoes a service's last update, or an empty string if no command does.

        Return None if no deployment is responsible for the update.
        """
        return None
