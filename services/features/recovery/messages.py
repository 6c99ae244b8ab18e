"""Messages for cluster backups."""

from __future__ import annotations

from enum import StrEnum

from swarmbus.features.recovery.records import Status
from swarmbus.kit.messages.method import MANAGERS, Empty, Owner, declare_leader_call
from swarmbus.kit.messages.runner import JobRequest, declare_job_call
from swarmbus.kit.model.status.remedy import SuggestedCommand
from swarmbus.kit.model.value import Value

STATE_KIND, IMAGES_KIND = "state", "images"


class UploadTurn(Value):
    """The version of the store that the upload job must have before it continues."""

    version: int
    check_requested_at: float = 0.0


class SaveUploadStatusRequest(JobRequest):
    """Store the status of cluster backups."""

    status: Status


class KitSecretsRequest(Value):
    """Read the master key, and the secrets with these names."""

    names: tuple[str, ...] = ()


class KitSecrets(Value):
    """The values for a recovery kit."""

    master_key: str = ""
    """Empty if the cluster has none."""
    values: dict[str, bytes] = {}
    """The values of the requested secrets that exist, by name. The value of an external secret is empty."""


class CopyState(StrEnum):
    CURRENT = "current"
    COPYING = "copying"
    HAS_GAP = "has a gap"
    FAILING = "failing"
    NOT_COVERED = "not covered"


class BackedUpItem(Value):
    """The copy of the state, the images, a volume, or a database."""

    kind: str
    name: str
    as_of: float = 0.0
    """The time up to which the copy has the data, or 0 if there is no copy."""
    problem: str = ""
    is_copying: bool = False
    """Whether the first copy, or a change to the state or the images, is still to be uploaded."""
    is_warning: bool = False
    """Whether the copy is current despite the problem, which is then also a gap."""
    is_deferred: bool = False
    """Whether the problem is that the first copy waits for its schedule."""
    remedy: str = ""
    commands: tuple[SuggestedCommand, ...] = ()

    @property
    def is_failing(self) -> bool:
        return bool(self.problem) and not self.is_warning

    @property
    def state(self) -> CopyState:
        """The state while backups are enabled."""
        if self.problem:
            return CopyState.HAS_GAP if self.is_warning else CopyState.FAILING
        return CopyState.COPYING if self.is_copying else CopyState.CURRENT

    @property
    def title(self) -> str:
        return f"the {self.kind}" if self.kind in {STATE_KIND, IMAGES_KIND} else f"{self.kind} {self.name}"


class BackupGap(Value):
    """Something that a recovery may not restore."""

    kind: str
    name: str
    problem: str
    remedy: str = ""
    commands: tuple[SuggestedCommand, ...] = ()


class ReportRequest(Value):
    checked_since: float = 0.0
    """If set, the leader checks the destination, unless it has done that for a request after this time."""


class BackupReport(Value):
    """The coverage of the cluster's backups."""

    mode: str
    at: float
    items: tuple[BackedUpItem, ...] = ()
    gaps: tuple[BackupGap, ...] = ()
    is_checking: bool = False
    """Whether the requested check is unfinished. Repeat the request to get its result."""


GET_REPORT = declare_leader_call("recovery.get_report", ReportRequest, BackupReport, Owner.DISPATCHER, MANAGERS)
READ_KIT_SECRETS = declare_leader_call(
    "recovery.read_kit_secrets", KitSecretsRequest, KitSecrets, Owner.DISPATCHER, MANAGERS
)
"""Only admins may call this. They can also read every secret from a cluster backup."""
CONFIRM_LEADERSHIP = declare_job_call("runner.confirm_leadership", JobRequest, UploadTurn)
WAIT_FOR_INSPECTION = declare_job_call("runner.wait_for_inspection", JobRequest, UploadTurn)
SAVE_STATUS = declare_job_call("runner.save_upload_status", SaveUploadStatusRequest, Empty)
