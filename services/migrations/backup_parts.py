"""Converts a cluster backup, or one of its parts, for a restore."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from swarmbus.kit.model.objects import Object, Service, SpecVersion, Task
from swarmbus.kit.model.restored_services import belongs_to_command
from swarmbus.kit.model.specs import Replicated
from swarmbus.kit.model.states import UpdateOrder
from swarmbus.kit.model.workloads.scaling import get_desired_replicas
from swarmbus.migrations.steps import upgrade_objects


def upgrade_backup(objects: Iterable[Object], *, has_local_volumes: bool, is_complete: bool = True) -> list[Object]:
    """Return each object in the current format. ``has_local_volumes`` shows that the backup has at least format 3."""
    return upgrade_objects([x if has_local_volumes else _settle_update(x) for x in objects], is_complete=is_complete)


def upgrade_backup_part(part: Iterable[Object], *, has_local_volumes: bool) -> list[Object]:
    """Return the objects in the current format.

    Releases before 0.5.0 backed up the job of a running command. A restore skips it, so this drops its finished tasks.
    """
    objects = upgrade_backup(part, has_local_volumes=has_local_volumes, is_complete=False)
    skipped = {each.id for each in objects if belongs_to_command(each)}
    return [each for each in objects if not (isinstance(each, Task | SpecVersion) and each.service_id in skipped)]


def _settle_update(stored: Object) -> Object:
    """Assume that a service which replaces its only task stop-first runs the new spec, and may have converted its data.

    Before format 3, a backup had the status of an unfinished update even if no task of the previous spec was left.
    """
    if not isinstance(stored, Service) or stored.update_status is None or stored.update_status.canary is not None:
        return stored
    is_single = isinstance(stored.spec.mode, Replicated) and get_desired_replicas(stored) <= 1
    is_replaced = is_single and stored.spec.update.order is UpdateOrder.STOP_FIRST
    return replace(stored, update_status=None) if is_replaced else stored
