"""Enables and disables cluster backups.

Invariant: the kit is on disk before anything is uploaded with its key.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from swarmbus.features.recovery.kit_file import Kit, find_existing_kit, format_kit, generate_master_key, write_kit
from swarmbus.features.recovery.messages import IMAGES_KIND, STATE_KIND, BackupReport
from swarmbus.features.recovery.records import (
    MASTER_KEY_SECRET,
    Mode,
    Settings,
    derive_key_id,
    format_credential_secret_name,
)
from swarmbus.features.recovery.workflows.report import fetch_report
from swarmbus.features.recovery.workflows.settings import (
    fetch_credentials,
    fetch_master_key,
    fetch_settings,
    store_keys,
    store_secrets,
    write_settings,
)
from swarmbus.features.recovery.workflows.state_store import DestinationUnreachable, probe
from swarmbus.features.volume_backups.core.cluster_location import ACCESS_SECRET, DATA_KEY_SECRET, Predecessor
from swarmbus.features.volume_backups.spec.destinations import NodeDestination, S3Destination, parse_destination
from swarmbus.features.volume_backups.spec.options import parse_restic_variable_name
from swarmbus.features.volume_backups.workflows.cluster_copies import get_destination
from swarmbus.features.volume_backups.workflows.policies import fetch_policies, start_run
from swarmbus.features.volume_backups.workflows.restic_runtime import ensure_restic_image
from swarmbus.kit.errors import (
    DeadlineExceeded,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    SwarmError,
)
from swarmbus.kit.model.text import format_names
from swarmbus.operations.context import Context, fetch_cluster_time

POLL_S: Final = 1.0
RETRY_WAIT_S: Final = 140.0
"""A failing copy is retried within this time, so a problem that lasts longer isn't from the earlier settings."""
_ACCESS_KEY: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_DESTINATION_HINT: Final = "use s3://HOST/BUCKET, s3://BUCKET/PATH, or sftp://USER@HOST/DIRECTORY"


async def enable_backups(
    context: Context, to: str | None, secrets: Mapping[str, str], kit_path: Path, environment: Mapping[str, str] = {}
) -> None:
    """Test a destination, write the kit, and start or change the backups. Raises a SwarmError.

    Without ``to``, the destination stays. ``secrets`` has the names of the credentials' secrets, by variable. The first
    bucket without any gets those in ``environment``.
    """
    to, existing = None if to is None else _parse_destination(to), find_existing_kit(kit_path)
    known = await _check_cluster(context)
    if to is None:
        if known is None:
            raise InvalidArgument.at("DESTINATION", "is required the first time", hint=_DESTINATION_HINT)
        to = known.to
    # The secrets for exported values have fixed names, so they must not be those of working backups.
    is_first = not secrets and (known is None or (known.to != to and not known.secrets))
    secrets = _merge_secrets(known, to, secrets)
    credentials, before = await fetch_credentials(context, secrets), await fetch_report(context)
    exported = _read_exported_credentials(to, environment) if is_first else {}
    secrets |= {variable: format_credential_secret_name(variable) for variable in exported}
    credentials |= exported
    key = _choose_key(known, await fetch_master_key(context), existing, to)
    if existing is not None and existing.master_key != key:
        raise InvalidArgument.at("--kit", "is the kit of other backups", str(kit_path), "choose another file name")
    kit = Kit(to=to, master_key=key, credentials=credentials)
    format_kit(kit)
    known = known if known is not None and known.key_id == kit.key_id else None
    settings = await _build_settings(context, known, kit, secrets)
    try:
        await store_keys(context, key)
        await store_secrets(context, {secrets[variable]: value for variable, value in exported.items()})
        for variable in exported:
            context.output.print_to_stderr(f"stored {variable} from your environment as secret {secrets[variable]}")
        context.output.print_to_stderr(f"testing {to}")
        clusters = await probe(context, await get_destination(context, settings))
        if clusters and known is None and settings.cluster_id not in clusters:
            # This cluster would become the newest one, which a recovery selects.
            raise FailedPrecondition(
                f"{to} has the backups of another cluster",
                hint=f"to recover it, run `swarmctl backup recover {kit_path}`; or use a new destination and kit",
            )
        if await fetch_master_key(context) != key:
            raise FailedPrecondition("another `swarmctl backup enable` is running: try again")
        write_kit(kit_path, kit)
    except BaseException as failure:
        if isinstance(failure, DestinationUnreachable):
            failure.add_note("check the address, and that the server is running and reachable from the nodes")
        if known is None:
            await _remove_unused_keys(context, key)
        for variable in exported:
            with suppress(SwarmError):
                await context.client.secrets.remove(secrets[variable])
        raise
    await _apply_settings(context, known, settings, before)


async def _apply_settings(context: Context, known: Settings | None, settings: Settings, before: BackupReport) -> None:
    """Store the settings, and retry the uploads that are failing."""
    to = settings.to
    is_running = (
        known is not None and known.mode is Mode.ENABLED and known.format_location() == settings.format_location()
    )
    if not is_running:
        settings = replace(settings, enabled_at=await fetch_cluster_time(context))
    if any(each.is_failing and each.kind in {STATE_KIND, IMAGES_KIND} for each in before.items):
        settings = replace(settings, retries=settings.retries + 1)
    await write_settings(context, settings)
    if is_running and any(each.is_failing for each in before.items):
        await _run_jobs(context)
    if known is not None and known.to != to:
        context.output.print_to_stderr(f"earlier backups remain in {known.to}: recover them with --from {known.to}")


async def wait_for_first_copy(context: Context, timeout_s: float | None) -> BackupReport:
    """Return the report once every item has a copy or a lasting problem. Raises DeadlineExceeded."""
    started_at, printed = await fetch_cluster_time(context), ""
    while True:
        report = await fetch_report(context, checked_since=started_at)
        waited_s = report.at - started_at
        pending = [
            each
            for each in report.items
            if not each.is_deferred
            and (waited_s < RETRY_WAIT_S if each.is_failing else each.is_copying and each.as_of < started_at)
        ]
        if not (pending or report.is_checking) or report.mode != Mode.ENABLED:
            return report
        names = format_names((each.title for each in pending), limit=1, separator=" ")
        text = f"copying {names}" if pending else "checking the destination"
        if timeout_s is not None and waited_s >= timeout_s:
            raise DeadlineExceeded(f"backups are enabled, but are still {text}: see `swarmctl backup status`")
        if text != printed:
            context.output.print_to_stderr(printed := text)
        await asyncio.sleep(POLL_S)


async def disable_backups(context: Context) -> Settings | None:
    """Stop the backups, and return their settings, or None if they weren't enabled. The keys and the copies remain."""
    await context.require_admin("disable cluster backups")
    known = await fetch_settings(context)
    if known is None or known.mode not in {Mode.ENABLED, Mode.RESTORED}:
        return None
    await write_settings(context, replace(known, mode=Mode.DISABLED, unrestored={}))
    return known


def _parse_destination(text: str) -> str:
    if ":" in text.rpartition("://")[2].removeprefix("sftp:").partition("/")[0].rpartition("@")[0]:
        raise InvalidArgument.at("DESTINATION", "must not contain a password", hint="use --backup-secret")
    with suppress(InvalidArgument):
        # A task's arguments are templates.
        if "{{" not in text and not isinstance(parse_destination(text.rstrip("/")), NodeDestination):
            return text.rstrip("/")
    raise InvalidArgument.at("DESTINATION", "must be S3 or SFTP storage outside the cluster", text, _DESTINATION_HINT)


async def _check_cluster(context: Context) -> Settings | None:
    """Return the current settings. Raises a SwarmError if backups can't be enabled."""
    await context.require_admin("enable cluster backups")
    known = await fetch_settings(context)
    if known is not None and known.mode is Mode.RECOVERING:
        raise FailedPrecondition(
            "cannot enable backups during a recovery: finish it with `swarmctl backup recover KIT`"
        )
    if known is not None and known.mode is Mode.REHEARSAL:
        raise FailedPrecondition(
            "cannot enable backups in a rehearsal: they would hide those of the real cluster",
            hint="to replace the real cluster, recover onto a new cluster without --rehearse",
        )
    return known


def _merge_secrets(known: Settings | None, to: str, given: Mapping[str, str]) -> dict[str, str]:
    """Return the credentials. A new destination keeps the earlier ones only if none are given. ``NAME=`` removes one."""
    for variable in given:
        parse_restic_variable_name(variable, "--backup-secret")
    earlier = known.secrets if known is not None and (known.to == to or not given) else {}
    return {variable: name for variable, name in {**earlier, **given}.items() if name}


def _read_exported_credentials(to: str, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the usual variables of S3 clients. Raises InvalidArgument if they are incomplete, or would expire."""
    found = {name: value for name in _ACCESS_KEY if (value := environment.get(name, "").strip("\ufeff \t\r\n"))}
    if not found or not isinstance(parse_destination(to), S3Destination):
        return {}
    for name in sorted({*_ACCESS_KEY} - found.keys()):
        raise InvalidArgument.at(name, f"is not set, although {min(found)} is", hint="export both")
    if environment.get("AWS_SESSION_TOKEN"):
        hint = "export a permanent access key, and unset this variable"
        raise InvalidArgument.at("AWS_SESSION_TOKEN", "is set, so the backups would stop when it expires", hint=hint)
    region = environment.get("AWS_REGION") or environment.get("AWS_DEFAULT_REGION")
    return found | ({"AWS_DEFAULT_REGION": region} if region else {})


def _choose_key(known: Settings | None, stored: str, existing: Kit | None, to: str) -> str:
    if known is None:  # A kit for this destination is from a command that was interrupted, or from another cluster.
        return existing.master_key if existing is not None and existing.to == to else generate_master_key()
    for key in (stored, existing.master_key if existing else ""):
        if derive_key_id(key) == known.key_id:
            return key
    if known.mode is Mode.DISABLED:
        return generate_master_key()
    raise FailedPrecondition(
        "the cluster no longer has the key of its backups: pass your existing kit as --kit",
        hint="to start with a new key, run `swarmctl backup disable`, and then use a new destination",
    )


async def _build_settings(context: Context, known: Settings | None, kit: Kit, secrets: dict[str, str]) -> Settings:
    cluster_id = (await context.client.clusters.get()).id
    old = known or Settings(mode=Mode.DISABLED, to=kit.to, cluster_id=cluster_id, key_id=kit.key_id)
    predecessors = old.predecessors
    if old.cluster_id != cluster_id:
        predecessors = (Predecessor(cluster_id=old.cluster_id, until=await fetch_cluster_time(context)), *predecessors)
    return replace(
        old,
        mode=Mode.ENABLED,
        to=kit.to,
        cluster_id=cluster_id,
        secrets=secrets,
        image=await ensure_restic_image(context, old.image),
        predecessors=predecessors,
        kit_digest=kit.digest,
    )


async def _remove_unused_keys(context: Context, key: str) -> None:
    with suppress(SwarmError):  # The first error matters more, and the next attempt replaces the keys.
        if await fetch_master_key(context) == key:
            for name in (MASTER_KEY_SECRET, DATA_KEY_SECRET, ACCESS_SECRET):
                await context.client.secrets.remove(name)


async def _run_jobs(context: Context) -> None:
    """Upload all volumes now, except those whose jobs stop a service."""
    for stored in await fetch_policies(context):
        if stored.policy.is_cluster and not stored.policy.copy.stop:
            with suppress(NotFound):
                await start_run(context, stored.job)
