"""Defines owned services, which the leader derives from a record. A label has the ID of that record.

Invariants:

- A request can restart an owned service, and pause or resume its update. Any other change is made to the record.
- Only the leader sets the label.
- A record is removed together with the last service that it owns.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.ids import ResourceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.objects_part import list_owner_types
from swarmbus.kit.model.spec_edits import replace_task
from swarmbus.kit.model.specs import ServiceSpec

OWNER_LABEL: Final = "swarmbus.owner"


def get_owner_id(spec: ServiceSpec) -> ResourceId:
    """Return the ID of a service's owner, or an empty string. It has the form ``KIND:ID``, with the main service's ID."""
    return ResourceId(spec.annotations.labels.get(OWNER_LABEL, ""))


def get_owner_hint(spec: ServiceSpec) -> str:
    """Return the commands that change an owned service, or an empty string for any other."""
    return next((owner.hint for owner in list_owner_types() if get_owner_id(spec).startswith(f"{owner.kind}:")), "")


def check_direct_edit(old: ServiceSpec | None, new: ServiceSpec) -> None:
    """Raise FailedPrecondition unless a request may store a spec. ``old`` is None for a new service."""
    name, labels = new.annotations.name, new.annotations.labels
    before = {} if old is None else old.annotations.labels
    is_restart = old is not None and replace_task(new, force_update=old.task.force_update) == old
    owner_kind = before.get(OWNER_LABEL, "").partition(":")[0]
    for owner in list_owner_types():
        if owner.kind == owner_kind and not is_restart:
            raise FailedPrecondition(f"cannot change service {name}, because it is part of {owner.noun}: {owner.hint}")
    for label in (OWNER_LABEL, *(*owner.former_labels for owner in list_owner_types())):
        if label in labels and labels[label] != before.get(label):
            raise FailedPrecondition(
                f"cannot set the label {label} of service {name}, because only the cluster writes it: "
                "remove the label or, if a swarmctl command has set it, upgrade swarmctl"
            )


def list_released_owners(services: Collection[Service], removed: Collection[Service]) -> Iterator[ResourceId]:
    """Yield the IDs of the records that own none of ``services`` once some of those are removed."""
    for owner_id in sorted({get_owner_id(service.spec) for service in removed} - {""}):
        if all(service in removed for service in services if get_owner_id(service.spec) == owner_id):
            yield owner_id
