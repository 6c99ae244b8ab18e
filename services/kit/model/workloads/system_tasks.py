"""Identifies system tasks: the internal services that swarmbus creates, such as the image store.

Always use ``classify_system_task`` to identify such a service before trusting, updating, or removing it. Don't rely on
its name or labels, because any operator can set a name.

A template declares its kind (see ``task_declarations.py``), and features supply their kinds through ``ObjectsPart``.

Invariant: a kind counts only in a task template that uses the ``process`` driver without confinement, which only an
admin can create or change (see ``host_access.py``).
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from functools import cache
from typing import ClassVar, Final

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.features import load_parts
from swarmbus.kit.model.ids import SecretId
from swarmbus.kit.model.objects import LocalVolume
from swarmbus.kit.model.objects_part import ObjectsPart, get_data_store_name, has_temporary_label
from swarmbus.kit.model.previous_release.undeclared_tasks import recognize_command
from swarmbus.kit.model.specs import ServiceSpec, TaskSpec, get_argv
from swarmbus.kit.model.storage.local_volumes import VolumeKey, find_local_volume_mounts, get_volume_key
from swarmbus.kit.model.task_declarations import (
    DECLARATION_LABEL,
    RestoreTask,
    SystemTask,
    find_required_node,
    read_declaration,
    update_declaration,
)
from swarmbus.kit.model.workloads.confinement import is_confined

RESTORE_APPLIED_LABEL: Final = "swarmbus.restore-applied"
"""The label that the leader adds to a restore job in the transaction that pins the restored volume."""
_IMAGES_VOLUME: Final = VolumeKey(engine="", name="images")
"""The image store writes to this volume's directory without mounting it."""


class ImageStore(SystemTask):
    """The service that stores pushed images on every node."""

    KIND: ClassVar[str] = "image-store"

    @property
    def own_volume(self) -> VolumeKey:
        return _IMAGES_VOLUME


class StackImageStore(SystemTask):
    """The service that stores the images of stacks on every node."""

    KIND: ClassVar[str] = "stack-image-store"


def classify_system_task(spec: ServiceSpec | TaskSpec) -> SystemTask | None:
    """Return the kind of an internal service or task template, or None if it belongs to a user."""
    task = spec.task if isinstance(spec, ServiceSpec) else spec
    if task.driver != "process" or is_confined(task):
        return None
    kinds = _load_kinds()
    if declared := read_declaration(task, kinds):
        return declared
    name, parameters = recognize_command(task)  # A 0.5.0 leader doesn't declare every template.
    return kinds[name](**parameters) if name in kinds else None


def redeclare_system_task(old: ServiceSpec, new: ServiceSpec) -> ServiceSpec:
    """Return a service's next spec with a valid declaration, if the change has outdated the one that it kept.

    Raises InvalidArgument if the declaration would describe other work than the task does.
    """
    kind = classify_system_task(old) and read_declaration(old.task, _load_kinds())
    if not kind or new.task.container.labels.get(DECLARATION_LABEL) != old.task.container.labels[DECLARATION_LABEL]:
        return new
    fresh = update_declaration(old, new, kind.with_node(find_required_node(new.task)))
    # The parameters of a kind repeat its arguments. Without any, only the name of the swarmctl subcommand matters.
    end = None if kind.__struct_fields__ else 3
    before, after = ((get_argv(x.container)[:end], x.copies) for x in (old.task, new.task))
    if fresh is not new and before != after:
        raise InvalidArgument(
            f"cannot change the command or volume of system service {old.annotations.name}: "
            "use the command that created it, such as `swarmctl volume backup`"
        )
    return fresh


def is_system_service(spec: ServiceSpec) -> bool:
    """Return whether to list a service as internal. This includes the copy of a user's service in a restore test."""
    return classify_system_task(spec) is not None or has_temporary_label(spec.annotations.labels)


def is_supporting_service(spec: ServiceSpec) -> bool:
    """Return whether a status doesn't count a service as one of its stack's, as with a backup job or an archiver."""
    return is_system_service(spec) or get_data_store_name(spec.annotations) not in {"", spec.annotations.name}


def is_temporary_service(spec: ServiceSpec) -> bool:
    """Return whether a service exists only for one move, restore, or restore test."""
    kind = classify_system_task(spec)
    return (kind is not None and kind.IS_TEMPORARY) or has_temporary_label(spec.annotations.labels)


def find_unapplied_restore(spec: ServiceSpec) -> RestoreTask | None:
    """Return the restore that a service performs, if the leader still has to pin its result. It may have failed."""
    is_open = spec.task.copies is not None and RESTORE_APPLIED_LABEL not in spec.annotations.labels
    job = classify_system_task(spec) if is_open else None
    return job if isinstance(job, RestoreTask) and job.replaces is not None else None


def find_system_volume(spec: ServiceSpec) -> VolumeKey | None:
    """Return the volume that belongs to an internal service: the image store's, or a restore test's temporary one."""
    kind = classify_system_task(spec)
    return None if kind is None else kind.own_volume


def list_node_bound_volumes(spec: ServiceSpec) -> list[VolumeKey]:
    """Return the volumes of an internal service that belongs to one node, such as a backup store. They never move."""
    kind = classify_system_task(spec)
    if kind is None or not kind.data_node_id:
        return []
    return [VolumeKey(engine="", name=each.source) for each in find_local_volume_mounts(spec.task)]


def list_own_secret_ids(spec: ServiceSpec) -> list[SecretId]:
    """Return the secrets that were created for the operation that an internal service belongs to."""
    kind = classify_system_task(spec)
    return [] if kind is None else kind.list_own_secret_ids(spec.task)


def is_system_volume(volume: LocalVolume, system_volumes: Container[VolumeKey | None]) -> bool:
    """Return whether a volume has no user data, given the results of ``find_system_volume`` for all services.

    A pinned volume with the image store's name belongs to a user's service, which shares the directory with the store.
    """
    key = get_volume_key(volume.held)
    return key in system_volumes and not (volume.kept and key == _IMAGES_VOLUME)


@cache
def _load_kinds() -> Mapping[str, type[SystemTask]]:
    kinds: list[type[SystemTask]] = [ImageStore, StackImageStore]
    kinds += (*part.system_tasks for part in load_parts(ObjectsPart))
    return {kind.KIND: kind for kind in kinds}
