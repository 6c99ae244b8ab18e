"""Adds the rules of cluster backups to the dispatcher."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from swarmbus.dispatcher.core.base.rules_part import RulesPart
from swarmbus.dispatcher.core.base.stack_history import RecordedImages
from swarmbus.features.recovery.core.access import adapt_access_secret
from swarmbus.features.recovery.core.progress import PROGRESS_NAME, Progress
from swarmbus.features.recovery.core.settings import find_resource, find_settings, read_master_key
from swarmbus.features.recovery.records import MASTER_KEY_SECRET, Mode, decode_record
from swarmbus.features.volume_backups.core.cluster_location import DATA_KEY_SECRET
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.objects import Resource, Secret
from swarmbus.kit.state.view import StoreView


def _protect_keys(view: StoreView, secret: Secret) -> None:
    settings = find_settings(view) if secret.name.lower() in {MASTER_KEY_SECRET, DATA_KEY_SECRET} else None
    if settings is None or settings.mode is not Mode.ENABLED:
        return
    try:
        read_master_key(view, settings)
    except FailedPrecondition:  # ``backup enable`` is repairing the keys.
        return
    raise FailedPrecondition(
        f"cannot change secret {secret.name}, because the recovery kit would not open the later backups: for a new key, "
        f"run `swarmctl backup disable` and `swarmctl secret rm {MASTER_KEY_SECRET}`, and enable a new destination"
    )


def _find_credentials(view: StoreView) -> dict[str, str]:
    """Return the credentials of backups. They can delete the copies even while no job of this cluster mounts them."""
    if (settings := find_settings(view)) is None:
        return {}
    is_reading = settings.mode in {Mode.RECOVERING, Mode.REHEARSAL}
    progress = decode_record(find_resource(view, PROGRESS_NAME), Progress) if is_reading else None
    names = (*settings.secrets.values(), *(progress.system_secrets if progress else ()))
    return {name.lower(): "holds credentials for backups" for name in names}


def _list_held_images(resource: Resource) -> Iterator[RecordedImages]:
    """Keep nodes from freeing the images that a recovery restores before their services."""
    if (progress := decode_record(resource, Progress)) is not None and progress.held_images:
        images = tuple(("", each) for each in progress.held_images)
        yield RecordedImages(is_active=True, has_worked=False, started_at=0.0, images=images, is_rolled_back=False)


def _is_recovering(view: StoreView) -> bool:
    return (settings := find_settings(view)) is not None and settings.mode is Mode.RECOVERING


PART: Final = RulesPart(
    is_restoring=_is_recovering,
    list_recorded_images=_list_held_images,
    check_secret_change=_protect_keys,
    adapt_secret_to_node=adapt_access_secret,
    find_system_secrets=_find_credentials,
)
