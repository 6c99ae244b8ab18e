"""Reads the settings, the status, and the keys of cluster backups from the cluster state."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from swarmbus.features.recovery.core.cluster_policies import list_wanted_policies
from swarmbus.features.recovery.messages import KitSecrets
from swarmbus.features.recovery.records import (
    MASTER_KEY_SECRET,
    RECOVERY_KIND,
    STATUS_NAME,
    Mode,
    Settings,
    Status,
    decode_record,
    derive_data_key,
    derive_key_id,
)
from swarmbus.features.volume_backups.core.cluster_location import (
    DATA_KEY_SECRET,
    SETTINGS_NAME,
    ClusterDestination,
)
from swarmbus.features.volume_backups.policies import BackupPolicy
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.objects import Resource
from swarmbus.kit.model.text import decode_bytes
from swarmbus.kit.model.value import Value
from swarmbus.kit.state.view import StoreView


class UploadTarget(Value):
    """The arguments of the job that uploads the state."""

    settings: Settings
    destination: ClusterDestination
    master_key: str


def find_resource(view: StoreView, name: str) -> Resource | None:
    return next((x for x in view.resources.values() if x.spec.kind == RECOVERY_KIND and x.name == name), None)


def find_settings(view: StoreView) -> Settings | None:
    """Return the settings. A cluster restored from a file stays out of the repositories of the original, which may run."""
    settings = decode_record(find_resource(view, SETTINGS_NAME), Settings)
    if settings and settings.mode is Mode.ENABLED and view.cluster and view.cluster.id != settings.cluster_id:
        return replace(settings, mode=Mode.RESTORED)
    return settings


def get_status(view: StoreView, settings: Settings) -> Status:
    """Return the status of the current destination, which is empty before the first upload to it."""
    status, location = decode_record(find_resource(view, STATUS_NAME), Status), settings.format_location()
    if status is None or (status.location, status.enabled_at) != (location, settings.enabled_at):
        return Status(location=location, enabled_at=settings.enabled_at)
    return status


def read_master_key(view: StoreView, settings: Settings) -> str:
    """Return the master key. Raises FailedPrecondition unless the user's kit can open what both keys encrypt."""
    key = read_secret_text(view, MASTER_KEY_SECRET)
    if derive_key_id(key) != settings.key_id or read_secret_text(view, DATA_KEY_SECRET) != derive_data_key(key):
        raise FailedPrecondition("a secret with the key of the backups was removed or replaced")
    return key


def read_destination(view: StoreView, settings: Settings) -> ClusterDestination:
    """Return this cluster's destination. Raises FailedPrecondition if a secret is missing, or a key was replaced."""
    read_master_key(view, settings)
    return settings.build_destination(view.find_secret_by_name)


def plan_jobs(view: StoreView, settings: Settings, destination: ClusterDestination) -> dict[str, BackupPolicy]:
    """Return the policy of each cluster job. Raises FailedPrecondition after a bug, which would otherwise stop every leader."""
    lost = {name: each.snapshot_id for name, each in get_status(view, settings).losses.items()}
    try:
        return list_wanted_policies(view, destination, settings.job_overrides, lost)
    except Exception as error:  # Viewers read the message, so it has only the type.
        raise FailedPrecondition(f"an internal error ({type(error).__name__}) prevents changes to the jobs") from error


def read_kit_secrets(view: StoreView, names: Iterable[str]) -> KitSecrets:
    found = {name: secret.spec for name in names if (secret := view.find_secret_by_name(name)) is not None}
    values = {name: b"" if spec.templating or spec.driver.name else spec.data for name, spec in found.items()}
    return KitSecrets(master_key=read_secret_text(view, MASTER_KEY_SECRET), values=values)


def read_secret_text(view: StoreView, name: str) -> str:
    secret = view.find_secret_by_name(name)
    return "" if secret is None else decode_bytes(secret.spec.data)
