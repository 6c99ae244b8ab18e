"""Explains why the leader can't commit a write.

The possible causes are that an object is too large, an older manager doesn't support it, or the store is full.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from swarmbus.dispatcher.core.base.object_lookup import format_full_task_name
from swarmbus.dispatcher.core.planning.control_loop import Key, PlannerView, get_slot_key
from swarmbus.dispatcher.core.planning.rejected_writes import RejectedWrite
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.objects import Node, Service, Task
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.status.remedy import Remedy, suggest, swarmctl
from swarmbus.kit.state.tables import TABLE_OF, Table

_SHORTEN_SPEC_REMEDY = "shorten the labels, environment variables, and hostnames, or move them to configs"
_REMEDIES: Mapping[Table | None, Remedy | str] = {
    Table.CLUSTER: suggest(
        "shorten the labels and options in the cluster settings, which ", swarmctl("cluster inspect"), " shows"
    ),
    Table.SERVICE: _SHORTEN_SPEC_REMEDY,
    Table.SPEC: _SHORTEN_SPEC_REMEDY,
}


def why_write_rejected(
    view: PlannerView, obj: Service | Task | Node, rejections: Mapping[Key, RejectedWrite]
) -> Iterator[Issue]:
    """Yield a finding for each distinct rejected write to an object.

    For a service, this includes writes to its tasks.
    """
    name = format_full_task_name(view, obj) if isinstance(obj, Task) else obj.name or obj.id
    reported: set[str] = set()
    for key, rejection in rejections.items():
        if rejection.message not in reported and (_key_refers_to(view, key, obj) or rejection.id == obj.id):
            reported.add(rejection.message)
            yield Issue(
                about=f"{TABLE_OF[type(obj)].value} {name}",
                state="cannot be written",
                waits_for=f"the store to accept the change: {rejection.message}",
                **suggest(_REMEDIES.get(rejection.table, "") if rejection.is_too_large else "").fields,
                needs_user=rejection.is_too_large,
            )


def _key_refers_to(view: PlannerView, key: Key, obj: Service | Task | Node) -> bool:
    """Return whether a key in a control loop's work queue refers to the object."""
    if isinstance(key, tuple):
        return obj.id == key[0] or (isinstance(obj, Task) and key == (obj.service_id, get_slot_key(obj)))
    task = view.tasks.get(TaskId(key)) if isinstance(obj, Service) else None
    return obj.id == key or (task is not None and task.service_id == obj.id)
