"""Reads a kit and the options of a recovery, and submits the operation."""

from __future__ import annotations

import argparse
import os
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

from msgspec.structs import replace

from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.parser import UsageError
from swarmbus.cli.framework.saved_contexts import SavedContexts
from swarmbus.features.databases.workflows.downloads import parse_restore_time
from swarmbus.features.recovery.cli.recover_report import print_report
from swarmbus.features.recovery.core.progress import Progress, RecoveryRequest, check_same_recovery
from swarmbus.features.recovery.kit_file import KIT_BYTES_MAX, read_kit
from swarmbus.features.recovery.workflows.recover import RECOVERY, RUN_AGAIN, check_new_cluster, fetch_progress
from swarmbus.features.recovery.workflows.settings import (
    fetch_credentials,
    fetch_settings,
    store_kit_secrets,
    write_settings,
)
from swarmbus.features.volume_backups.spec.destinations import NodeDestination, parse_destination
from swarmbus.features.volume_backups.workflows.restic_runtime import ensure_restic_image
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, PermissionDenied, SwarmError
from swarmbus.kit.model.status.remedy import swarmctl
from swarmbus.kit.model.status.transient import is_transient
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.runtime.text_files import format_secret_path, read_text
from swarmbus.operations.reachability import find_public_host
from swarmbus.operations.stored.submission import follow_operation, submit_operation


class RecoverCommand:
    def __init__(self, flags: argparse.Namespace, now: float) -> None:
        """Validate everything that needs no cluster. Raises InvalidArgument or UsageError."""
        self._kit = read_kit(flags.kit)
        self._to = self._kit.to if flags.location is None else flags.location
        if isinstance(parse_destination(self._to, "--from"), NodeDestination):
            raise InvalidArgument.at("--from", "must be an S3 bucket or an SFTP server", self._to)
        self._credentials = dict(_read_credentials(flags))
        self._secrets = dict(
            _split_pair(x, "--backup-secret", "SECRET") for x in vars(flags).get("backup_secret") or ()
        )
        self._request = RecoveryRequest(
            at=None if flags.at is None else _parse_time(flags.at, now),
            at_text=flags.at or "",
            cluster_id=flags.cluster or "",
            is_rehearsal=bool(flags.rehearse),
            replaced=tuple(sorted({*self._credentials, *self._secrets})),
            snapshots=tuple(map(_parse_snapshot_id, flags.snapshot or ())),
        )

    async def run(self, context: Context, flags: argparse.Namespace) -> None:
        if not await context.is_admin():
            raise PermissionDenied("only admins can recover a cluster")
        context.output.on_interrupt = "interrupted: run the same command again to resume"
        await self._store_kit(context)
        if self._request.is_rehearsal:
            _mark_rehearsal(context)
        request = replace(self._request, host=await find_public_host(context))
        operation = await submit_operation(context, RECOVERY, request)
        try:
            await follow_operation(context, operation)
        except SwarmError as error:
            progress = None if is_transient(error) else await fetch_progress(context)
            if progress is None or progress.verification is None or progress.verification.at < operation.started_at:
                raise
        else:
            progress = await fetch_progress(context)
        if progress is None:
            raise FailedPrecondition("the recovery has finished, but its report was removed")
        await print_report(context, progress, is_json=flags.json)
        if any(each.is_failure for each in progress.list_remarks()):
            raise _explain_failure(progress, flags.kit)

    @property
    def _has_replacements(self) -> bool:
        return bool(self._request.replaced) or self._to != self._kit.to

    async def _store_kit(self, context: Context) -> None:
        """Give the leader access to the backups. A repeated command retains the replacements of an earlier one."""
        is_running = any(x.kind == RECOVERY.name and x.state.is_active for x in await context.client.operations.list())
        progress, known = await fetch_progress(context), await fetch_settings(context)
        if progress is None:
            await check_new_cluster(context)
        else:
            check_same_recovery(progress, self._request)
        if known is not None and (progress is not None or is_running):
            if known.key_id != self._kit.key_id:
                raise FailedPrecondition("this cluster has a recovery with another kit: use that kit, or a new cluster")
            if progress is not None and progress.is_restored:
                if not is_running:  # Otherwise, the command follows that operation, and prints all of its steps.
                    context.output.print_to_stderr("the data is already restored, so only the services are verified")
                return
            if not self._has_replacements and known.kit_digest == self._kit.digest:
                return
        credentials = self._kit.credentials | self._credentials | await fetch_credentials(context, self._secrets)
        image = await ensure_restic_image(context)
        settings = await store_kit_secrets(context, replace(self._kit, to=self._to, credentials=credentials))
        if (known := await fetch_settings(context)) is not None:  # A running recovery may have changed the mode.
            settings = replace(known, to=settings.to, key_id=settings.key_id, secrets=settings.secrets)
        await write_settings(context, replace(settings, image=image, kit_digest=self._kit.digest))


def _mark_rehearsal(context: Context) -> None:
    """Keep later commands, and those that this one suggests, from confusing the rehearsal with production."""
    name, contexts = context.context_name, SavedContexts()
    if name not in contexts.addresses:
        return
    context.output.selection = f"-s {shlex.quote(name)}"
    contexts.rehearsals.add(name)
    if contexts.current == name:
        contexts.current = ""
        context.output.print_to_stderr(
            f"{name} is no longer the current context: select one with `swarmctl context use`"
        )
    contexts.save()


def _explain_failure(progress: Progress, kit: str) -> FailedPrecondition:
    request, results = progress.request, (each.result for each in progress.items if each.result is not None)
    flags = [argument for each in results if each.fallback_id for argument in ("--snapshot", each.fallback_id)]
    if not flags:
        return FailedPrecondition(f"the recovery is incomplete: {RUN_AGAIN}")
    flags += ("--at", request.at_text) if request.at_text else ()
    flags += ("--rehearse",) if request.is_rehearsal else ()
    return FailedPrecondition(
        "the recovery is incomplete, because some backups are damaged",
        hint=f"to finish it with the newest intact ones, run {swarmctl('backup recover', kit, *flags)}",
    )


def _parse_snapshot_id(text: str) -> str:
    if not re.fullmatch(r"[0-9a-f]{8,64}", text):
        raise InvalidArgument.at("--snapshot", "must be a snapshot ID of at least 8 characters", text)
    return text


def _parse_time(text: str, now: float) -> float:
    at = parse_restore_time(text, now)
    if at > now + 1:  # A wrong time zone would otherwise recover the damage that the user wants to avoid.
        hint = f"it is now {format_timestamp(now)}; omit --at to recover the newest backups"
        raise InvalidArgument.at("--at", "must be in the past", text, hint)
    return at


def _split_pair(text: str, flag: str, noun: str) -> tuple[str, str]:
    """Split ``VARIABLE=VALUE``. The error omits the text, which may be the credential itself."""
    if (found := re.fullmatch(r"([A-Z][A-Z0-9_]*)=(.+)", text)) is None:
        raise UsageError(f"{flag} must have the form VARIABLE={noun}", f"for example, AWS_SECRET_ACCESS_KEY={noun}")
    return found[1], found[2]


def _read_credentials(flags: argparse.Namespace) -> Iterator[tuple[str, str]]:
    for variable in flags.backup_secret_env or ():
        if not (re.fullmatch(r"[A-Z][A-Z0-9_]*", variable) and os.environ.get(variable)):
            hint = "export the variable, and pass only its name, such as AWS_SECRET_ACCESS_KEY"
            raise UsageError("--backup-secret-env must name an uppercase environment variable that has a value", hint)
        yield variable, os.environ[variable]
    for variable, path in (_split_pair(x, "--backup-secret-file", "FILE") for x in flags.backup_secret_file or ()):
        try:
            value, reason = read_text(Path(os.path.expanduser(path)), KIT_BYTES_MAX), "it is empty"
        except (OSError, UnicodeDecodeError) as error:
            value, reason = "", getattr(error, "strerror", "it is not text")
        if not value.strip():
            raise InvalidArgument(f"cannot read {variable} from {format_secret_path(path)}: {reason}")
        yield variable, value if "\n" in value.strip() else value.strip()  # An ssh key needs its final newline.
