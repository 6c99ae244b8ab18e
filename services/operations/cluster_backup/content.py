"""Decodes a backup's content and checks its consistency before the backup is written, verified, or restored."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import islice

import msgspec
from msgspec.structs import replace

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.backup import BackupItem, StoredObject
from swarmbus.kit.model.extensions import APPS_KIND
from swarmbus.kit.model.objects import Extension, Object, Resource, Service
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.state.tables import TABLE_OF, Table, decode_object, encode_object, get_unique_name
from swarmbus.migrations.backup_parts import upgrade_backup


class BackupContent(FrozenStruct):
    version: int
    cluster_id: str
    at: float
    parts: tuple[BackupItem, ...]
    objects: tuple[Object, ...]
    """The objects of all parts, in the current format."""

    @property
    def object_counts_by_type(self) -> dict[str, int]:
        """Number of objects by table, as ``{"service": 3}``."""
        return dict(Counter(each.table for part in self.parts for each in part.objects))

    @property
    def ids(self) -> frozenset[str]:
        return frozenset(item.id for item in self.objects)


def assemble_backup_content(parts: Sequence[BackupItem]) -> BackupContent:
    """Return the combined content of the parts. Raises FailedPrecondition if they are incomplete or inconsistent."""
    first = parts[0]
    stored = tuple(*part.objects for part in parts)
    if len(stored) != first.total or any(part.version != first.version for part in parts):
        raise FailedPrecondition(f"the backup has {len(stored)} of {first.total} objects, or mixes several versions")
    try:
        decoded = [decode_object(Table(each.table), each.object) for each in stored]
    except (ValueError, msgspec.MsgspecError) as error:
        raise FailedPrecondition(f"the backup contains an invalid cluster object: {error}") from None
    objects = tuple(upgrade_backup(decoded, has_local_volumes=first.has_local_volumes))
    # The leader gets one part at a time, so its own conversion can't read the objects in the other parts.
    converted = (
        each if new is old else StoredObject(table=TABLE_OF[type(new)], object=encode_object(new))
        for each, old, new in zip(stored, decoded, objects, strict=True)
    )
    parts = [replace(part, objects=tuple(islice(converted, len(part.objects)))) for part in parts]
    content = BackupContent(
        version=first.version, cluster_id=first.cluster_id, at=first.at, parts=tuple(parts), objects=objects
    )
    missing = sorted(_find_missing_references(content))
    if missing:
        raise FailedPrecondition(f"the backup is missing referenced objects: {', '.join(missing[:5])}")
    return content


def _find_missing_references(content: BackupContent) -> Iterator[str]:
    ids = content.ids
    kinds = {get_unique_name(item) for item in content.objects if isinstance(item, Extension)} | {APPS_KIND}
    for item in content.objects:
        if isinstance(item, Resource) and item.spec.kind.lower() not in kinds:
            yield f"extension {item.spec.kind} of resource {get_unique_name(item)}"
        if not isinstance(item, Service):
            continue
        container = item.spec.task.container
        references = (
            *((each.secret_id, f"secret {each.secret_name}") for each in container.secrets),
            *((each.config_id, f"config {each.config_name}") for each in container.configs),
            *((each.target, f"network {each.target}") for each in item.spec.task.networks),
        )
        for object_id, description in references:
            if object_id and object_id not in ids:
                yield f"{description} of service {get_unique_name(item)}"
