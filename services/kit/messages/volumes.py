"""The volume methods of the control API, which the leader's dispatcher serves."""

from __future__ import annotations

from typing import Final

from msgspec import field

from swarmbus.kit.messages.control import GetRequest, ListRequest
from swarmbus.kit.messages.idempotency import Order
from swarmbus.kit.messages.method import Empty, declare_user_list, declare_user_query, declare_user_write
from swarmbus.kit.model.ids import NodeId, VolumeId
from swarmbus.kit.model.objects import LocalVolume, Volume
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.status.remedy import SuggestedCommand
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.storage.volumes import VolumeSpec
from swarmbus.kit.model.value import Value

BACKUP_WARNING: Final = "warning"
"""The backup state after a backup that succeeded, but whose integrity check or cleanup didn't finish."""
BACKUP_INCONSISTENT: Final = "inconsistent"
"""The backup state of a job whose last snapshot may mix different moments."""
BACKUP_UNVERIFIED: Final = "restore test failed"
BACKUP_FAILED: Final = "failed"
"""The backup state after a backup that failed or found the repository damaged."""
BACKUP_UNREACHABLE: Final = "unreachable"
BACKUP_LOST: Final = "lost"
"""The backup state of a volume whose backups were stored on a node that has been removed from the cluster."""
BACKUPS_UNUSABLE: Final = frozenset({BACKUP_UNREACHABLE, BACKUP_LOST})
"""The backup states in which none of a volume's backups can be used."""


class VolumeReply(Value):
    """One volume."""

    volume: Volume


class VolumeList(Value):
    """Volumes, sorted by name."""

    volumes: tuple[Volume, ...] = ()


class CreateVolumeRequest(Order):
    """Create a volume. Requests with the same request ID create only one volume."""

    spec: VolumeSpec
    request_id: str = ""


class UpdateVolumeRequest(Order):
    """Update a volume's labels and availability. Other fields are immutable."""

    volume_id: VolumeId
    version: int
    spec: VolumeSpec


class RemoveVolumeRequest(Order):
    """Remove a volume and its data. The request is rejected while a task uses the volume.

    With ``force``, the volume is removed without calling its driver.
    """

    volume_id: VolumeId
    force: bool = False


class LocalVolumeEntry(Value):
    """A local volume, with the services that use it and the state of its backups."""

    volume: LocalVolume
    used_by: tuple[str, ...] = ()
    """For a pinned volume, the slots that use it, such as ``db.1``.

    Otherwise, the services that mount it on its node.
    """
    saved_at: float = 0.0
    """The time of a pinned volume's last backup, or 0 if it has none."""
    restore_test: str = field(default="", name="drilled")
    """The time and result of the volume's last restore test."""
    backup_state: str = ""
    """One of ``warning``, ``restore test failed``, ``failed``, ``unreachable``, or ``lost``. Empty if all is well.

    In the last two states, no backup is usable, so ``saved_at`` and ``restore_test`` are empty.
    """
    backed_up_by: str = ""
    """The service that backs up a pinned volume continuously, such as a database's archiver."""

    @property
    def id(self) -> str:
        return self.volume.id


class LocalVolumeList(Value):
    """Local volumes, sorted by name and then by node."""

    volumes: tuple[LocalVolumeEntry, ...] = ()


class KeepVolumeRequest(Order):
    """Pin a volume name to the copy on one node. Tasks that mount the volume then run on that node.

    With ``force``, the node doesn't need to have the volume, and tasks start there with an empty one.
    """

    name: str
    """The volume name. Use ``docker/NAME`` or ``node/NAME`` if both Docker and the node have a volume with that name."""
    node: str
    """The node's ID, name, or ID prefix."""
    force: bool = False


class OtherCopy(Value):
    """A task that is running with a different copy of the volume than the pinned one."""

    service: str
    slot: int
    node: str
    follows: bool = True
    """Whether the task moves to the pinned copy when it restarts.

    If not, its service doesn't use pinning for this volume.
    """


class KeepVolumeReply(Value):
    """The newly pinned volume, and the tasks that still use another copy."""

    volume: LocalVolume
    others: tuple[OtherCopy, ...] = ()


class RemoveLocalVolumeRequest(Order):
    """Remove a node's volume and its data. The request is rejected while a task uses the volume.

    With ``force``, if the volume is missing or its node is down, the cluster stops tracking the volume without waiting
    for the node.
    """

    name: str
    """The volume name. Use ``docker/NAME`` or ``node/NAME`` if both Docker and the node have a volume with that name."""
    node: str
    force: bool = False
    unless_pinned: bool = False
    """Whether to reject the request if the copy is pinned, because the user confirmed the removal of an unpinned one."""


class VolumeMoveRequest(Value):
    """Check whether a volume can move, and find the volumes that must move with it. Nothing is changed."""

    volume: VolumeKey
    node_id: NodeId | None = None
    """The destination. If None, the leader chooses one."""
    excluded: tuple[NodeId, ...] = ()
    """The nodes that the leader must not choose."""


class VolumeMovePlan(Value):
    """A move that the scheduler accepts."""

    volumes: tuple[LocalVolume, ...]
    """The requested volume, followed by the other pinned volumes on its node that the same tasks need."""
    node_id: NodeId
    """The destination."""
    services: tuple[str, ...] = ()
    """The services that move with the volumes."""


class VolumeNoticesRequest(Value):
    """Request warnings about the volumes of services that are about to be created or updated with these specs."""

    specs: tuple[ServiceSpec, ...]
    removed: tuple[str, ...] = ()
    """The names of the services that are removed in the same deployment."""


class VolumeNotices(Value):
    """Warnings to show to the user."""

    notices: tuple[str, ...] = ()


class VolumeProblem(Value):
    """A volume that is unavailable, or that has several copies and no pinned one."""

    volume: str
    node: str
    """The name of the node that has the volume."""
    what: str
    """A description for the user."""
    remedy: str = field(default="", name="mend")
    commands: tuple[SuggestedCommand, ...] = ()
    """The commands that the remedy shows."""
    service: str = ""
    """The service that uses the volume, or empty if no task is waiting for it."""
    tasks: tuple[str, ...] = ()
    """The tasks that are waiting for the volume, such as ``db.1``."""
    since: float = 0.0
    """The time when the node went down, or 0 if the cause is something else."""
    backup_job: str = ""
    """ID of the backup job that has the problem; empty for other problems."""
    backup_state: str = ""
    """The state of the volume's backups, with the same values as ``LocalVolumeEntry.backup_state``."""


class VolumeProblemsRequest(Value):
    """Request the current volume problems."""

    stale: bool = False


class VolumeProblems(Value):
    """Volume problems. Those that block tasks come first."""

    problems: tuple[VolumeProblem, ...] = field(default=(), name="troubles")


VOLUME_PROBLEMS = declare_user_list("control.volume_troubles", VolumeProblemsRequest, VolumeProblems)
VOLUME_NOTICES = declare_user_query("control.volume_notices", VolumeNoticesRequest, VolumeNotices)
PLAN_VOLUME_MOVE = declare_user_query("control.plan_volume_move", VolumeMoveRequest, VolumeMovePlan)
"""A feature serves this method."""
LIST_LOCAL_VOLUMES = declare_user_list("control.list_local_volumes", ListRequest, LocalVolumeList)
KEEP_VOLUME = declare_user_write("control.keep_volume", KeepVolumeRequest, KeepVolumeReply)
REMOVE_LOCAL_VOLUME = declare_user_write("control.remove_local_volume", RemoveLocalVolumeRequest, Empty)
LIST_VOLUMES = declare_user_list("control.list_volumes", ListRequest, VolumeList)
GET_VOLUME = declare_user_query("control.get_volume", GetRequest, VolumeReply)
CREATE_VOLUME = declare_user_write("control.create_volume", CreateVolumeRequest, VolumeReply)
UPDATE_VOLUME = declare_user_write("control.update_volume", UpdateVolumeRequest, VolumeReply)
REMOVE_VOLUME = declare_user_write("control.remove_volume", RemoveVolumeRequest, Empty)
