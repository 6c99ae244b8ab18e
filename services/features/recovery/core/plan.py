"""Plans how a recovery stores the objects of a lost cluster in a new one."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from swarmbus.dispatcher.core.control.adapted_services import Note
from swarmbus.kit.messages.backup import StoredObject
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.objects import Object
from swarmbus.kit.model.value import Value

Batches = tuple[tuple[StoredObject, ...], ...]
"""The argument of ``client.backups.recover``."""


class RecoveryPlan(Value, frozen=True, kw_only=True):
    """The stages of a recovery, in order. They contain secrets, so only the notes can go in a checkpoint."""

    foundation: Batches
    """The cluster's settings, node labels, secrets, configs, networks, resources, and image stores."""
    objects: tuple[Object, ...]
    """The saved objects, with the services adapted to this cluster. The stage that restores data uses these."""
    services: Batches
    """The services that aren't claimed. One whose volume isn't pinned in this cluster yet waits for that volume."""
    users: Batches
    started: frozenset[ServiceId]
    """The services of ``services`` that are expected to run. The others are jobs, stopped, or explained by a note."""
    obsolete_nodes: tuple[NodeId, ...]
    """The former nodes to remove, because the volumes that were pinned to them have been restored since."""
    notes: tuple[Note, ...]


def plan_recovery(
    saved: Sequence[Object],
    newest: Sequence[Object],
    current: Sequence[Object],
    *,
    claimed: Collection[str],
    is_rehearsal: bool,
    now: float,
) -> RecoveryPlan:
    """Plan a recovery. Plan again after the data is restored, because services follow their volumes.

    ``saved`` is the selected state, ``newest`` supplies the users, and ``current`` is a backup of this cluster.
    ``claimed`` has the IDs of the services that are restored together with their data.
    """
    raise NotImplementedError
