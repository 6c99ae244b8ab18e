"""Checks, without I/O, that the templates in a service's mounts select the same data in Docker Swarm and here.

Only the fields that are known to have the same value pass. Each cluster has its own IDs and platform names. A running
task can have used an earlier value of a service label, because a label update doesn't restart it.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from typing import Final

from swarmbus.features.swarm_migration.core.steps import Obstacle
from swarmbus.kit.model.specs import Mount, Replicated, ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.local_volumes import SLOT, find_local_volume_mounts

HOSTNAME: Final = ".Node.Hostname"
_SAME_FIELDS: Final = frozenset({".Service.Name", HOSTNAME, f'index .Service.Labels "{STACK_LABEL}"'})
_ACTION: Final = re.compile(r"\{\{-?(.*?)-?\}\}", re.DOTALL)
SCATTERED_SLOTS: Final = Obstacle(
    "each replica has its own data, and could start on another replica's host; use one service per replica"
)


def list_templates(*mounts: Mount) -> set[str]:
    """Return the sources and volume driver options that contain a template."""
    return {text for each in mounts for text in (each.source, *each.volume_driver_options.values()) if "{{" in text}


def _list_fields(*mounts: Mount) -> set[str]:
    return _parse_fields(list_templates(*mounts))


def _parse_fields(texts: Iterable[str]) -> set[str]:
    return {" ".join(action.split()) for text in texts for action in _ACTION.findall(text)}


def find_changed_identity(spec: ServiceSpec, slots: Collection[int]) -> Obstacle | None:
    """Find a field that survives restarts but not an import, and by which an application may select its data."""
    container = spec.task.container
    fields = _parse_fields((container.hostname, *container.env, *(each.target for each in container.mounts)))
    if SLOT in fields and {*slots} != {*range(1, len(slots) + 1)}:
        field, remedy = SLOT, "replace the template with its value"
        if isinstance(spec.mode, Replicated):
            remedy += ", or scale the service to 0 and back if the slot doesn't matter"
    elif ids := fields & {".Node.ID", ".Service.ID"}:
        field, remedy = min(ids), f"replace the template with its value, or with {{{{{HOSTNAME}}}}} if any value works"
    else:
        return None
    return Obstacle(f"{{{{{field}}}}} gets another value, so the application may not find its data; {remedy}")


def find_differing_fields(spec: ServiceSpec, *mounts: Mount) -> set[str]:
    """Return the template actions whose value can differ. The slot of a global service is a node ID."""
    return _list_fields(*mounts) - _SAME_FIELDS - ({SLOT} if isinstance(spec.mode, Replicated) else set())


def find_differing_template(spec: ServiceSpec) -> Obstacle | None:
    """Find a mount that can select other data in the other cluster."""
    for mount in spec.task.container.mounts:
        if fields := find_differing_fields(spec, mount):
            return Obstacle(
                f"its mount at {mount.target} uses {{{{{min(fields)}}}}}, which can select other data in swarmbus than "
                f"in Docker Swarm; replace the template with its value, or copy the data to a name with {{{{{HOSTNAME}}}}}"
            )
    return None


def count_slots_with_data(spec: ServiceSpec) -> int:
    """Return the number of replicas if each one has its own data, and otherwise 0."""
    has_slot_data = SLOT in _list_fields(*spec.task.container.mounts)
    return spec.mode.replicas if has_slot_data and isinstance(spec.mode, Replicated) else 0


def find_slot_gap(spec: ServiceSpec, slots: Collection[int]) -> Obstacle | None:
    """Check that the slots in use are those that the other cluster would start."""
    count = count_slots_with_data(spec)
    if not count or {*slots} == {*range(1, count + 1)}:
        return None
    used, wanted = ", ".join(map(str, sorted({*slots}))) or "none", "slot 1" if count == 1 else f"slots 1 to {count}"
    return Obstacle(
        f"each replica has its own data, and the other cluster would start {wanted} (slots in use: {used}); "
        f"scale the service to 0, move the data to {wanted}, scale it to {count}, and wait until it runs"
    )


def list_host_fields(spec: ServiceSpec) -> set[str]:
    """Return the template fields with which a task finds its data only on the host where it ran."""
    mounts = spec.task.container.mounts
    local = (*find_local_volume_mounts(spec.task), *(each for each in mounts if each.type is MountType.BIND))
    named_by_host = [each for each in mounts if HOSTNAME in _list_fields(each)]
    return _list_fields(*local, *named_by_host) & {SLOT, HOSTNAME}
