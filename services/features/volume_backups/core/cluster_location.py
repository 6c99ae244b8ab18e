"""Defines where a cluster's backups are, so that a command can restore one volume or database from them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from swarmbus.features.volume_backups.records import ACCESS, RECOVERY_KEY
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.objects import Secret
from swarmbus.kit.model.security.system_secrets import build_secret_reference
from swarmbus.kit.model.specs import SecretReference
from swarmbus.kit.model.value import Value

SETTINGS_NAME: Final = "recovery:settings"
"""The resource with the ``ClusterLocation``."""
SECRET_PREFIX: Final = "swarmbus-recovery-"
DATA_KEY_SECRET: Final = f"{SECRET_PREFIX}data-key"
"""The secret with the password of the restic repositories."""
ACCESS_SECRET: Final = f"{SECRET_PREFIX}access"
"""The secret in whose place each node gets its own ``ClusterAccess``."""


class Predecessor(Value):
    """A cluster from whose backups this one was recovered, directly or indirectly."""

    cluster_id: str
    until: float
    """The Unix time up to which that cluster's data counts."""


class ClusterDestination(Value):
    """The location of one cluster's backups, and what a task needs to open them."""

    to: str
    """``DESTINATION/CLUSTER_ID``."""
    secrets: tuple[SecretReference, ...]
    """For the state store: the storage credentials, and the data key as the file ``RECOVERY_KEY``."""
    image: str
    """The runtime with restic."""
    access: SecretReference | None = None
    """The file ``ACCESS``. A cluster has it from when no node runs 0.5.0."""

    @property
    def task_secrets(self) -> tuple[SecretReference, ...]:
        """The secrets of every task other than the state store."""
        return (self.access,) if self.access else self.secrets


class ClusterLocation(Value):
    """The settings of cluster backups that a reader needs. The same record has the other settings."""

    to: str
    """The destination as in the kit, without a cluster ID."""
    cluster_id: str
    secrets: dict[str, str] = {}
    """The names of the secrets with the storage credentials, by variable."""
    image: str = ""
    """The runtime with restic."""
    predecessors: tuple[Predecessor, ...] = ()
    """Newest first."""

    def format_location(self, cluster_id: str = "") -> str:
        """Return the destination of one cluster's repositories. The default is this cluster."""
        return f"{self.to.rstrip('/')}/{cluster_id or self.cluster_id}"

    def build_destination(
        self, find_secret: Callable[[str], Secret | None], cluster_id: str = ""
    ) -> ClusterDestination:
        """Return the destination of a cluster, by default this one. Raises FailedPrecondition if a secret is missing."""
        references = []
        for file, name in (*sorted(self.secrets.items()), (RECOVERY_KEY, DATA_KEY_SECRET)):
            secret = find_secret(name)
            if secret is None:
                raise FailedPrecondition(f"the backups need secret {name}, which does not exist")
            references.append(build_secret_reference(secret, file))
        access = find_secret(ACCESS_SECRET)
        return ClusterDestination(
            to=self.format_location(cluster_id),
            secrets=tuple(references),
            image=self.image,
            access=None if access is None else build_secret_reference(access, ACCESS),
        )
