"""Defines the record from which the leader derives a backup job, and the requests that read and change it."""

from __future__ import annotations

from typing import Final

import msgspec

from swarmbus.features.volume_backups.records import KEY, JobSettings
from swarmbus.kit.messages.control import ServiceReply
from swarmbus.kit.messages.idempotency import Order
from swarmbus.kit.messages.method import Empty, declare_user_list, declare_user_write
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import CronSchedule, ReplicatedJob, VolumeCopy
from swarmbus.kit.model.storage.local_volumes import VolumeKey, get_volume_key
from swarmbus.kit.model.value import Value


class JobOverrides(Value):
    """The settings of a cluster job that an admin has chosen. None selects the default.

    A recovery passes them to the new cluster. They have no location or secret, so it can't write to the lost cluster's.
    """

    hooks: VolumeCopy | None = None
    schedule: ReplicatedJob | None = None
    keep: tuple[str, ...] | None = None


class BackupPolicy(JobSettings):
    """How one volume is backed up to one repository."""

    copy: VolumeCopy
    """The volume, and its hooks or whether its tasks stop."""
    repository: str
    destination: tuple[str, ...] = ()
    """The destination as the user wrote it, followed by the backup store's port if it is a directory on a node."""
    secrets: dict[str, str] = {}
    """The names of the secrets with the destination's credentials, by variable."""
    keys: dict[str, str] = msgspec.field(default_factory=lambda: {KEY: KEY})
    """The names of the secrets that open the repository, by file. No option changes them."""
    schedule: CronSchedule | None = None
    keep: tuple[str, ...] = ()
    """Retention flags for restic, such as ``--keep-daily=7``."""
    image: str = ""
    """The runtime with restic, or empty for the restic of the node."""
    is_cluster: bool = False
    """Whether the leader derives this policy from the cluster's destination, except for ``overrides`` and ``run``."""
    overrides: JobOverrides = JobOverrides()

    @property
    def volume(self) -> VolumeKey:
        return get_volume_key(self.copy)

    @property
    def to(self) -> str:
        return next(iter(self.destination), "")


class StoredPolicy(Value):
    job: Service
    policy: BackupPolicy


class PolicyList(Value):
    policies: tuple[StoredPolicy, ...] = ()


class UpdatePolicyRequest(Order, frozen=True, kw_only=True):
    """Create or change a policy, together with its job. Its secrets must exist."""

    name: str
    """The name of the job."""
    policy: BackupPolicy
    base: BackupPolicy | None = None
    """The stored policy, or None for a new one. The request fails with Conflict if it is outdated."""
    starts_run: bool = False
    restore_test: str = ""
    """The result of a restore test, to record for the policy's repository."""


LIST_POLICIES: Final = declare_user_list("backup_policies.list", Empty, PolicyList)
UPDATE_POLICY: Final = declare_user_write("backup_policies.update", UpdatePolicyRequest, ServiceReply)
