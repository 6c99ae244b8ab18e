"""Defines the stored objects of cluster backups: their settings, the leader's status, and the keys.

Invariants:

- A cluster writes only below ``DESTINATION/CLUSTER_ID``, and only in the mode ``ENABLED``.
- No task mounts the master key. Only the state store gets the data key, from which the master key can't be computed.
"""

from __future__ import annotations

import hmac
from enum import StrEnum
from typing import ClassVar, Final, Protocol

import msgspec

from swarmbus.features.volume_backups.core.cluster_location import (
    ACCESS_SECRET,
    DATA_KEY_SECRET,
    SECRET_PREFIX,
    SETTINGS_NAME,
    ClusterLocation,
)
from swarmbus.features.volume_backups.policies import JobOverrides
from swarmbus.kit.model.extensions import ExtensionSpec, ResourceSpec
from swarmbus.kit.model.objects import Extension, Object, Resource, Secret, Service
from swarmbus.kit.model.security.stored_logins import SYSTEM_SECRET_LABEL
from swarmbus.kit.model.specs import Annotations, SecretSpec
from swarmbus.kit.model.syntax.json_decoding import decode_json_or_none
from swarmbus.kit.model.value import Value

RECOVERY_KIND: Final = "swarmbus-recovery"
"""The kind of the settings and the status. Viewers don't see their payloads."""
RECOVERY_KIND_SPEC: Final = ExtensionSpec(
    annotations=Annotations(name=RECOVERY_KIND), description="cluster backups; see `swarmctl backup status`"
)
STATUS_NAME: Final = "recovery:status"
MASTER_KEY_SECRET: Final = f"{SECRET_PREFIX}master-key"
"""The secret with the kit's key, with which the leader encrypts the cluster state."""
ACCESS_SECRET_SPEC: Final = SecretSpec(
    annotations=Annotations(name=ACCESS_SECRET, labels={SYSTEM_SECRET_LABEL: ""}), data=b"differs on each node"
)


class Mode(StrEnum):
    ENABLED = "enabled"
    DISABLED = "disabled"
    RECOVERING = "recovering"
    REHEARSAL = "rehearsal"
    RESTORED = "restored"
    """Backups were enabled in the cluster whose file ``backup restore`` read. They stay off until a user enables them."""


class Record(Protocol):
    """The payload of a resource of ``RECOVERY_KIND``."""

    NAME: ClassVar[str]


class Settings(ClusterLocation):
    NAME: ClassVar[str] = SETTINGS_NAME
    mode: Mode
    key_id: str
    """Identifies the master key. See ``derive_key_id``."""
    unrestored: dict[str, str] = {}
    """Maps each item that a recovery didn't restore, as ``KIND NAME``, to the ID of the last cluster that had it."""
    job_overrides: dict[str, JobOverrides] = {}
    """The settings of a predecessor's cluster jobs, by repository. The leader removes an entry once its job exists."""
    enabled_at: float = 0.0
    """When backups to this destination last started."""
    retries: int = 0
    """Counts the requests to retry a failed upload. Any change of the settings resets the leader's backoff."""
    kit_digest: str = ""
    """Identifies the destination and credentials in the user's kit. See ``derive_kit_digest``."""


ENABLE_COMMAND: Final = "swarmctl backup enable s3://HOST/BUCKET --kit ~/recovery.kit"
INACTIVE_MODES: Final[dict[str, tuple[str, str]]] = {
    Mode.DISABLED: ("cluster backups are not enabled", f"run `{ENABLE_COMMAND}`"),
    Mode.RECOVERING: ("cluster backups start when `swarmctl backup recover` has finished", ""),
    Mode.REHEARSAL: ("this cluster is a rehearsal, so it writes no backups", ""),
    Mode.RESTORED: ("cluster backups are paused after a restore", "run `swarmctl backup enable --kit FILE`"),
}
"""The reason and the remedy for each mode that writes no backups."""


class UploadStatus(Value):
    as_of: float = 0.0
    """The time of the content of the last upload, or 0 before the first. It counts as current unless it is failing."""
    digest: str = ""
    """Identifies that content, so that a new leader doesn't upload it again."""
    pending_since: float = 0.0
    """When the leader found a change that it hasn't uploaded yet, or 0. Until it has, the copy is only of ``as_of``."""
    error: str = ""
    """The reason that the last attempt failed. Empty if it succeeded."""
    failing_since: float = 0.0
    is_unreachable: bool = False
    """Whether the error is about the destination as a whole: its address or its credentials."""


class Loss(Value):
    """A copy that the destination can no longer restore."""

    snapshot_id: str = ""
    """The snapshot of a volume or a database."""
    as_of: float = 0.0
    """The time of the state or the images."""
    problem: str
    """Completes a sentence that starts with the copy."""


class Status(Value):
    """The outcome of the leader's uploads. Only the leader writes it."""

    NAME: ClassVar[str] = STATUS_NAME

    location: str = ""
    """The ``Settings.format_location`` that this describes. The status of another location doesn't count."""
    enabled_at: float = 0.0
    """As in the settings. An earlier status doesn't count, because the destination may have been emptied since."""
    state: UploadStatus = UploadStatus()
    images: UploadStatus = UploadStatus()
    missing_images: tuple[str, ...] = ()
    """The needed images that no image store has."""
    pruning: UploadStatus = UploadStatus()
    """The deletion of expired data. Its digest is that of the state at the time."""
    unavailable: tuple[str, ...] = ()
    """The services that the last state records as unavailable."""
    poll: UploadStatus = UploadStatus()
    """The last listing of the states, which shows that the destination responds and wasn't emptied."""
    verification: UploadStatus = UploadStatus()
    """The last check of all copies."""
    checked_at: float = 0.0
    """The start of the last poll and verification that a user requested, even if they failed."""
    losses: dict[str, Loss] = {}
    """By repository. An entry remains until a later upload has been verified."""
    recovered_by: str = ""
    """The ID of another cluster that was recovered from this one's backups."""


def encode_record(record: Record) -> ResourceSpec:
    annotations = Annotations(name=record.NAME)
    return ResourceSpec(annotations=annotations, kind=RECOVERY_KIND, payload=msgspec.json.encode(record))


def decode_record[RecordT: Record](obj: Object | None, kind: type[RecordT]) -> RecordT | None:
    """Return the record that an object stores, or None if it is another object or can't be decoded."""
    if not isinstance(obj, Resource) or (obj.spec.kind, obj.name) != (RECOVERY_KIND, kind.NAME):
        return None
    return decode_json_or_none(obj.spec.payload, kind)


def format_credential_secret_name(variable: str) -> str:
    """Return the name of the secret in which a recovery stores one of the kit's credentials."""
    return f"{SECRET_PREFIX}env-{variable.lower()}"


def is_recovery_secret_name(name: str) -> bool:
    return name.lower().startswith(SECRET_PREFIX)


def is_recovery_object(obj: Object) -> bool:
    """Return whether each cluster creates an object for its own backups, so that a recovery must not restore it."""
    match obj:
        case Secret():
            return is_recovery_secret_name(obj.name)
        case Resource():
            return obj.spec.kind == RECOVERY_KIND
        case Extension():
            return obj.name == RECOVERY_KIND
        case Service():
            return any(each.secret_name in {DATA_KEY_SECRET, ACCESS_SECRET} for each in obj.spec.task.container.secrets)
        case _:
            return False


def derive_data_key(master_key: str) -> str:
    return _derive(master_key, b"swarmbus recovery data key")


def derive_node_token(data_key: str, node_id: str) -> str:
    return _derive(data_key, f"swarmbus recovery access of {node_id}".encode())


def derive_key_id(master_key: str) -> str:
    return _derive(master_key, b"swarmbus recovery key ID")[:16]


def derive_kit_digest(master_key: str, to: str, credentials: dict[str, str]) -> str:
    """Return a digest that changes with a kit's content. Without the key, it doesn't help to guess the credentials."""
    return _derive(master_key, msgspec.json.encode(("swarmbus recovery kit", to, sorted(credentials.items()))))[:16]


def _derive(master_key: str, purpose: bytes) -> str:
    return hmac.new(master_key.encode(), purpose, "sha256").hexdigest()
