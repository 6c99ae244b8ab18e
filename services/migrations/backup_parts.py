"""Converts one part of a cluster backup, for a restore."""

from __future__ import annotations

from collections.abc import Iterable

from swarmbus.kit.model.objects import Object, SpecVersion, Task
from swarmbus.kit.model.restored_services import belongs_to_command
from swarmbus.migrations.steps import upgrade_objects


def upgrade_backup_part(part: Iterable[Object]) -> list[Object]:
    """Return the objects in the current format.

    Releases before 0.5.0 backed up the job of a running command. A restore skips it, so this drops its finished tasks.
    """
    objects = upgrade_objects(list(part))
    skipped = {each.id for each in objects if belongs_to_command(each)}
    return [each for each in objects if not (isinstance(each, Task | SpecVersion) and each.service_id in skipped)]
