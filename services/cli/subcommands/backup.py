"""``swarmctl backup``: saves the cluster state to an encrypted file, verifies it, and restores it into a new cluster."""

from __future__ import annotations

import argparse
import os
import sys
from contextlib import suppress
from getpass import getpass
from pathlib import Path

from swarmbus.cli.formatting.json_view import to_json
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.parser import (
    CommandParser,
    UsageError,
    add_json_flag,
    boolean_flag,
)
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.extensions import APPS_KIND, LEADER_KINDS
from swarmbus.kit.model.objects import Config, Extension, LocalVolume, Resource, Secret, Service
from swarmbus.kit.model.restored_services import restores_previous_spec
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.model.text import format_count, format_names
from swarmbus.kit.runtime.files import write_atomic
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.kit.runtime.text_files import format_secret_path, read_text
from swarmbus.kit.state.tables import Table, get_unique_name
from swarmbus.operations.cluster_backup.content import BackupContent, assemble_backup_content
from swarmbus.operations.cluster_backup.file import (
    NONINTERACTIVE_CHARS_MIN,
    PASSPHRASE_VARIABLE,
    SALT_BYTES,
    decrypt_backup,
    encrypt_backup,
    read_backup,
)

BYTE_ORDER_MARK = "\ufeff"
NAMES_MAX = 10
PASSPHRASE_CHARS_MIN = 12
"""The minimum length of a passphrase that is typed for a new backup."""


def _add_backup_file_arguments(parser: CommandParser) -> None:
    parser.add_argument("file", metavar="FILE", help="backup file")
    parser.add_argument(
        "--passphrase-file",
        metavar="FILE",
        help=f"file whose first line is the passphrase (default: ${PASSPHRASE_VARIABLE}, otherwise prompt for it)",
    )


@declare_command(
    "create",
    "save the cluster state to an encrypted file",
    _add_backup_file_arguments,
    boolean_flag("--force", help="overwrite an existing file"),
    preferred="`swarmctl backup enable`",
)
async def _create_backup(context: Context, flags: argparse.Namespace) -> None:
    _check_can_overwrite(flags)
    passphrase, min_length = _read_passphrase(flags, twice=True)
    if len(passphrase) < min_length:
        raise UsageError(f"the passphrase is too short: use at least {PASSPHRASE_CHARS_MIN} characters")
    parts = await context.client.backups.read()
    data = encrypt_backup(parts, passphrase, SystemIds().generate_secret("salt", SALT_BYTES))
    content = assemble_backup_content(decrypt_backup(data, passphrase))
    _write_backup_file(Path(flags.file), data)
    context.output.print_line(flags.file)
    context.output.print_to_stderr(
        f"{_format_backup_summary(content)}; the backup cannot be read without the passphrase"
    )
    if len(passphrase) < PASSPHRASE_CHARS_MIN:
        context.output.print_to_stderr(
            f"warning: the passphrase is short, and it protects all secrets: use at least {PASSPHRASE_CHARS_MIN} "
            "characters"
        )


def _check_can_overwrite(flags: argparse.Namespace) -> None:
    path = Path(flags.file)
    if path.exists() and not flags.force:
        raise FailedPrecondition(f"{path} already exists: choose another file, or use --force to overwrite it")


def _write_backup_file(path: Path, data: bytes) -> None:
    try:
        write_atomic(path, data)
    except OSError as error:
        raise FailedPrecondition(f"cannot write {path}: {error.strerror}") from None


@declare_command(
    "verify",
    "check a backup file's integrity and summarize its contents",
    _add_backup_file_arguments,
    add_json_flag,
    preferred="`swarmctl backup enable` and `swarmctl backup status`",
    needs_node=False,
)
async def _verify_backup(context: Context, flags: argparse.Namespace) -> None:
    content = _read_backup_file(flags)
    if flags.json:
        result = {
            "version": content.version,
            "cluster": content.cluster_id,
            "at": content.at,
            "objects": content.object_counts_by_type,
        }
        context.output.print_line(to_json(result))
    else:
        context.output.print_line(f"backup is valid: {_format_backup_summary(content)}")


@declare_command(
    "restore",
    "restore a backup file into a new cluster",
    _add_backup_file_arguments,
    boolean_flag("--dry-run", help="show what would be restored, without restoring it"),
    preferred="a recovery kit with `swarmctl init --recover`",
)
async def _restore_backup(context: Context, flags: argparse.Namespace) -> None:
    content = _read_backup_file(flags)
    foreign = await _objects_not_in_backup(context, content)
    if foreign:
        raise FailedPrecondition(
            "a backup can only be restored into a new cluster, and this one has objects that are not in the "
            f"backup: {format_names(foreign)}"
        )
    if flags.dry_run:
        context.output.print_line(f"would restore {_format_backup_summary(content)}")
        _report_rolled_back_services(context, content)
        return
    written = await context.client.backups.restore(content.parts)
    context.output.print_line(
        f"restored {written} of {len(content.objects)} objects: {_format_backup_summary(content)}"
    )
    if rest := len(content.objects) - written:
        context.output.print_to_stderr(f"{format_count(rest, 'object')} not restored: already present, or not needed")
    _report_rolled_back_services(context, content)
    await _report_awaited_volumes(context)
    copies = [each for each in content.objects if isinstance(each, LocalVolume)]
    if unpinned := sorted({each.name for each in copies} - {each.name for each in copies if each.kept}):
        context.output.print_to_stderr(
            f"warning: these volumes were not pinned, so their tasks can start with an empty one: {format_names(unpinned, NAMES_MAX)}"
        )
    context.output.print_to_stderr("services start as capacity allows; run `swarmctl service ls` to see their progress")


def _report_rolled_back_services(context: Context, content: BackupContent) -> None:
    for service in (each for each in content.objects if isinstance(each, Service) and restores_previous_spec(each)):
        context.output.print_to_stderr(
            f"{service.name} gets its previous version, because its update was unfinished at the time of the backup"
        )


async def _report_awaited_volumes(context: Context) -> None:
    """Report the volumes that are pinned to hosts that haven't rejoined."""
    former = {
        node.id for node in await context.client.nodes.list(Filters(archived=True)) if node.backed_up_at is not None
    }
    entries = await context.client.volumes.list_local() if former else ()
    if names := sorted(each.volume.name for each in entries if each.volume.kept and each.volume.node_id in former):
        context.output.print_to_stderr(
            f"services that mount these volumes wait until all hosts rejoin, or you pin a copy: {format_names(names, NAMES_MAX)}; "
            "run `swarmctl why` to see what is missing"
        )


async def _objects_not_in_backup(context: Context, content: BackupContent) -> list[str]:
    """Return the names of the cluster's user-created objects that aren't in the backup."""
    client = context.client
    objects: list[Service | Secret | Config | Extension | Resource] = [
        *await client.services.list(),
        *await client.secrets.list(),
        *await client.configs.list(bare=True),
        *(each for each in await client.extensions.list() if each.name not in LEADER_KINDS),
        *(each for each in await client.resources.list(bare=True) if each.spec.kind not in LEADER_KINDS),
        *await client.resources.list(Filters(kinds=(APPS_KIND,)), bare=True),
    ]
    saved = content.ids
    return [get_unique_name(item) or item.id for item in objects if item.id not in saved]


def _read_backup_file(flags: argparse.Namespace) -> BackupContent:
    path = Path(flags.file)
    try:
        with path.open("rb") as file:
            data = read_backup(file)
    except OSError as error:
        raise FailedPrecondition(f"cannot read {path}: {error.strerror}") from None
    passphrase, _ = _read_passphrase(flags, twice=False)
    try:
        return assemble_backup_content(decrypt_backup(data, passphrase))
    except FailedPrecondition:
        # Retry with a byte-order mark before the passphrase. Some backups were encrypted with a passphrase that
        # included the mark from the start of the passphrase file.
        if flags.passphrase_file:
            with suppress(FailedPrecondition):
                return assemble_backup_content(decrypt_backup(data, BYTE_ORDER_MARK + passphrase))
        raise


def _read_passphrase(flags: argparse.Namespace, *, twice: bool) -> tuple[str, int]:
    """Return the passphrase, and the minimum length that applies to its source for a new backup.

    With ``twice``, the user must type an interactive passphrase twice.
    """
    min_length = NONINTERACTIVE_CHARS_MIN
    if flags.passphrase_file:
        text = _read_first_line(Path(flags.passphrase_file))
    elif os.environ.get(PASSPHRASE_VARIABLE):
        text = os.environ[PASSPHRASE_VARIABLE]
    elif sys.stdin.isatty():
        text, min_length = getpass("Passphrase: "), PASSPHRASE_CHARS_MIN
        if twice and getpass("Confirm passphrase:") != text:
            raise UsageError("the passphrases do not match")
    else:
        raise UsageError("a backup needs a passphrase", f"use --passphrase-file, or set ${PASSPHRASE_VARIABLE}")
    if any("\ud800" <= character <= "\udfff" for character in text):
        raise UsageError(
            "the passphrase is not valid UTF-8", f"save it in a UTF-8 file, and unset ${PASSPHRASE_VARIABLE}"
        )
    return text, min_length


def _read_first_line(path: Path) -> str:
    try:
        return read_text(path).replace("\r", "\n").partition("\n")[0]
    except OSError as error:
        raise FailedPrecondition(f"cannot read {format_secret_path(path)}: {error.strerror}") from None
    except UnicodeDecodeError:
        raise UsageError(f"{path} is not encoded in UTF-8 or UTF-16", "save it as UTF-8") from None


def _format_backup_summary(content: BackupContent) -> str:
    nouns = (Table.SERVICE, Table.SECRET, Table.CONFIG, Table.NETWORK, Table.NODE)
    counts = content.object_counts_by_type
    summary = ", ".join(format_count(counts.get(noun, 0), noun) for noun in nouns)
    return f"{summary} from cluster {content.cluster_id} at version {content.version}, {format_timestamp(content.at)}"


COMMANDS = (
    _create_backup,
    _verify_backup,
    _restore_backup,
)
