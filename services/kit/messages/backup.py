"""Messages that export a consistent snapshot of all user-created cluster objects, and restore that snapshot.

The output contains secrets in plaintext. It is meant for operators on the control socket, who encrypt it before writing
it to disk.
"""

from __future__ import annotations

from swarmbus.kit.messages.method import MANAGERS, Owner, declare_leader_call, declare_leader_stream
from swarmbus.kit.model.ids import ClusterId
from swarmbus.kit.model.value import Value

ITEM_BYTES_MAX = 640 << 10
"""The maximum total size of the objects in one item or request, unless a single object is larger."""
ITEM_OBJECTS_MAX = 500
GROUP_BYTES_MAX = 1_400_000
"""The maximum size of a backup item that holds a group of objects that must be restored together."""


class StoredObject(Value):
    """One object in its stored form."""

    table: str
    object: bytes
    """The encoded object. ``kit.state.tables`` decodes it based on ``table``."""


class BackupRequest(Value):
    """Request all objects except running tasks."""


class BackupItem(Value):
    """One part of a backup, which can be restored with one request.

    All parts have the same store ``version``. ``total`` is the number of objects in the whole backup.
    """

    version: int
    cluster_id: ClusterId
    at: float
    """The time of the backup, by the leader's clock."""
    total: int
    objects: tuple[StoredObject, ...] = ()
    has_local_volumes: bool = False
    """Whether the backup records where local volumes are. Backups from earlier releases don't."""


class RestoreRequest(Value):
    """Restore objects in one transaction. Existing objects are left unchanged, so a part can be sent again."""

    objects: tuple[StoredObject, ...]
    at: float = 0.0
    """The time of the backup, or 0 if the client doesn't send it."""
    has_local_volumes: bool = False
    """See ``BackupItem``."""
    is_recovery: bool = False
    """Whether the backup's hosts are lost, and the caller has adapted the objects to this cluster.

    Users are then restored too, and a service waits only for the volumes that have a pin.
    """


class RestoreReply(Value):
    """The number of objects that were created or changed. The other objects already exist or can't be restored."""

    written: int


BACKUP = declare_leader_stream("control.backup", BackupRequest, BackupItem, MANAGERS)
RESTORE = declare_leader_call(
    "control.restore", RestoreRequest, RestoreReply, Owner.DISPATCHER, MANAGERS, timeout_s=30.0
)
