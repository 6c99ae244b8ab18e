"""Reads and writes the settings and the secrets of cluster backups. Only admins can, and every function is idempotent."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

from msgspec.structs import replace

from swarmbus.client.client import call_method
from swarmbus.features.recovery.kit_file import Kit
from swarmbus.features.recovery.messages import READ_KIT_SECRETS, KitSecrets, KitSecretsRequest
from swarmbus.features.recovery.records import (
    ACCESS_SECRET_SPEC,
    MASTER_KEY_SECRET,
    RECOVERY_KIND_SPEC,
    Mode,
    Record,
    Settings,
    decode_record,
    derive_data_key,
    encode_record,
    format_credential_secret_name,
)
from swarmbus.features.volume_backups.core.cluster_location import (
    ACCESS_SECRET,
    DATA_KEY_SECRET,
    Predecessor,
)
from swarmbus.features.volume_backups.policies import JobOverrides
from swarmbus.kit.errors import AlreadyExists, FailedPrecondition, InvalidArgument, NotFound
from swarmbus.kit.model.previous_release.nodes import is_outdated
from swarmbus.kit.model.security.stored_logins import SYSTEM_SECRET_LABEL
from swarmbus.kit.model.specs import Annotations, SecretSpec
from swarmbus.kit.model.text import decode_bytes
from swarmbus.operations.context import Context, fetch_cluster_time


async def fetch_record[RecordT: Record](context: Context, kind: type[RecordT]) -> RecordT | None:
    try:
        return decode_record(await context.client.resources.get(kind.NAME), kind)
    except NotFound:
        return None


async def fetch_settings(context: Context) -> Settings | None:
    return await fetch_record(context, Settings)


async def fetch_destination(context: Context) -> str:
    """Return the destination, or an empty string if there is none, or if the user isn't an admin."""
    settings = await fetch_settings(context) if await context.is_admin() else None
    return "" if settings is None else settings.to


async def write_record(context: Context, record: Record) -> None:
    resources, spec = context.client.resources, encode_record(record)
    try:
        await resources.create(spec)
    except AlreadyExists:
        await resources.update(record.NAME, lambda _: spec)


async def write_settings(context: Context, settings: Settings) -> None:
    with suppress(AlreadyExists):
        await context.client.extensions.create(RECOVERY_KIND_SPEC)
    await write_record(context, settings)


async def fetch_master_key(context: Context) -> str:
    """Return the cluster's master key, or an empty string if it has none."""
    return (await _fetch_secrets(context, ())).master_key


async def fetch_credentials(context: Context, secrets: Mapping[str, str]) -> dict[str, str]:
    """Return the credentials for a kit, given the names of their secrets by variable. Raises InvalidArgument."""
    values, credentials = (await _fetch_secrets(context, secrets.values())).values, {}
    for variable, name in secrets.items():
        hint = f"`swarmctl secret create {name} FILE`"
        if name not in values:
            raise InvalidArgument.at("--backup-secret", "refers to a secret that does not exist", name, hint)
        if name.lower() in {MASTER_KEY_SECRET, DATA_KEY_SECRET}:
            raise InvalidArgument.at("--backup-secret", "must not refer to a key of the backups", name)
        with suppress(UnicodeDecodeError):
            credentials[variable] = decode_bytes(values[name], "strict")
        if not credentials.get(variable):
            hint = "the kit needs the value, so store it as text in a secret without a driver or a template"
            raise InvalidArgument.at("--backup-secret", "refers to a secret that a kit cannot contain", name, hint)
    return credentials


async def store_keys(context: Context, master_key: str) -> None:
    """Store both keys. Raises InvalidArgument if a service uses another secret that has the name of one."""
    is_first = await fetch_settings(context) is None
    for node in filter(is_outdated, await context.list_nodes() if is_first else ()):
        raise FailedPrecondition(
            f"cannot set up backups while node {node.name} runs version 0.5.0",
            hint="finish the upgrade with `swarmctl node upgrade`",
        )
    for secret in await context.client.secrets.list():
        # A user can have created and mounted a secret with this name, and a rotation would deliver the key to its tasks.
        is_key = (
            secret.name.lower() in {MASTER_KEY_SECRET, DATA_KEY_SECRET, ACCESS_SECRET} and secret.superseded_by is None
        )
        if is_key and SYSTEM_SECRET_LABEL not in secret.spec.annotations.labels:
            await context.client.secrets.remove(secret.id)
    if is_first:  # Otherwise, the leader creates it once no node runs 0.5.0.
        with suppress(AlreadyExists):
            await context.client.secrets.create(ACCESS_SECRET_SPEC)
    await store_secrets(context, {MASTER_KEY_SECRET: master_key, DATA_KEY_SECRET: derive_data_key(master_key)})


async def store_secrets(context: Context, values: Mapping[str, str]) -> None:
    """Create the secrets with these names, or rotate those that have another value."""
    stored = (await _fetch_secrets(context, values)).values
    for name, value in values.items():
        if name not in stored:
            # `store_keys` removes a key without this label, because it may be a user's.
            labels = {SYSTEM_SECRET_LABEL: ""} if name in {MASTER_KEY_SECRET, DATA_KEY_SECRET} else {}
            await context.client.secrets.create(
                SecretSpec(annotations=Annotations(name=name, labels=labels), data=value.encode())
            )
        elif stored[name] != value.encode():
            await context.client.secrets.rotate(name, value.encode())


async def store_kit_secrets(context: Context, kit: Kit) -> Settings:
    """Store a kit's keys and credentials for a recovery, replacing those of an earlier attempt.

    Return the settings, for the caller to complete with the image and to write. Raises FailedPrecondition if the cluster
    has backups of its own with another key.
    """
    known = await fetch_settings(context)
    if known is not None and known.mode is not Mode.RECOVERING and known.key_id != kit.key_id:
        raise FailedPrecondition("this cluster has backups with another kit: recover onto a new cluster")
    names = {variable: format_credential_secret_name(variable) for variable in kit.credentials}
    await store_keys(context, kit.master_key)
    await store_secrets(context, {names[variable]: value for variable, value in kit.credentials.items()})
    cluster_id = (await context.client.clusters.get()).id
    return Settings(
        mode=Mode.RECOVERING, to=kit.to, cluster_id=cluster_id, key_id=kit.key_id, secrets=names, kit_digest=kit.digest
    )


async def activate(
    context: Context,
    predecessors: Sequence[Predecessor],
    *,
    is_rehearsal: bool,
    secrets: Mapping[str, str],
    job_overrides: dict[str, JobOverrides],
) -> None:
    """Finish a recovery: continue the backups with the same kit, or record that the cluster is a rehearsal.

    ``secrets`` names restored secrets by variable. Each one that has the working value is used from now on, so that
    rotating it has the same effect as in the lost cluster.
    """
    settings = await fetch_settings(context)
    if settings is None:
        raise FailedPrecondition("the settings of the recovery were removed: run `swarmctl backup recover` again")
    names = dict(settings.secrets)
    values = (await _fetch_secrets(context, (*names.values(), *secrets.values()))).values
    for variable, name in secrets.items():
        if variable in names and name in values and values[name] == values.get(names[variable]):
            names[variable] = name
    settings = replace(settings, secrets=names, predecessors=tuple(predecessors), job_overrides=job_overrides)
    mode, now = Mode.REHEARSAL if is_rehearsal else Mode.ENABLED, await fetch_cluster_time(context)
    await write_settings(context, replace(settings, mode=mode, enabled_at=now))


async def _fetch_secrets(context: Context, names: Iterable[str]) -> KitSecrets:
    return await call_method(context.client, READ_KIT_SECRETS, KitSecretsRequest(names=tuple(names)))
