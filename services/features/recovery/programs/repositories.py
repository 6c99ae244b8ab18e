"""Lists the repositories of the state store, and stores values in the tags of their snapshots.

One listing returns all tags, while each file would take another start of restic.
"""

from __future__ import annotations

import subprocess
import zlib
from base64 import b64decode, b64encode
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

import msgspec

from swarmbus.features.volume_backups.core.branches import Snapshot
from swarmbus.features.volume_backups.core.listings import Listing, ListingFailure
from swarmbus.features.volume_backups.programs.restic import ResticRepository
from swarmbus.features.volume_backups.spec.destinations import S3Destination
from swarmbus.kit.errors import DataLoss, FailedPrecondition, PermissionDenied, Unavailable
from swarmbus.kit.model.text import describe_program_failure
from swarmbus.kit.model.value import Value

CATALOG: Final = "swarmbus-catalog"
FILE_NAME: Final = "content"
"""The only file in each snapshot."""
_TAG_PREFIX: Final = "swarmbus-value-"
_TAG_LENGTH: Final = 60_000
"""Linux limits an argument to 128 KiB."""
_VALUE_BYTES_MAX: Final = 16 << 20


def list_snapshots(repository: ResticRepository) -> Listing:
    """Return a listing, which is empty if there is no repository. Raises Unavailable, PermissionDenied, or DataLoss."""
    listing = repository.read_listing()
    match listing.failure:
        case None | ListingFailure.NO_REPOSITORY:
            return listing
        case ListingFailure.UNREACHABLE:
            raise Unavailable(listing.message)
        case ListingFailure.REJECTED_CREDENTIALS:
            raise PermissionDenied(listing.message)
        case ListingFailure.WRONG_KEY if repository.name == CATALOG:
            raise FailedPrecondition(
                "the destination has the backups of another recovery kit: use that kit, or another destination"
            )
        case _:
            raise (FailedPrecondition if repository.name == CATALOG else DataLoss)(listing.message)


def list_objects(repository: ResticRepository, directory: str) -> dict[str, str] | None:
    """List a directory next to a repository with one request to S3, where restic takes five. Raises OSError.

    Returns None for SFTP, and for credentials whose lookup takes more requests.
    """
    if not isinstance(repository.destination, S3Destination):
        return None
    from swarmbus.features.recovery.programs.s3_storage import S3Storage, has_keys  # noqa: PLC0415 - slow to load

    if not has_keys(repository.environment):
        return None
    with closing(S3Storage(repository.destination, repository.environment)) as storage:
        return storage.list_versions(directory)


def open_for_writing(repository: ResticRepository) -> Listing:
    """Like ``list_snapshots``, but create a missing repository."""
    listing = list_snapshots(repository)
    if listing.failure is not None:
        repository.open()
    return listing


def add_snapshot(repository: ResticRepository, value: Value, *command: str) -> None:
    """Store a command's output, with a value. If the command fails or is killed, restic stores no snapshot."""
    backup = ("backup", "--json", "--force", "--host", repository.name, *_format_tags(value))
    if "--stdin-from-command" in repository.run("backup", "--help"):
        repository.run(*backup, "--stdin-filename", FILE_NAME, "--stdin-from-command", "--", *command)
        return
    # Before version 0.17, restic would store the truncated output of a pipe. A repository has one request at a time,
    # so a fixed name in the task's directory is safe, and a killed request's file is overwritten.
    staged = Path(repository.directory_name, FILE_NAME)
    staged.parent.mkdir(exist_ok=True)
    try:
        with staged.open("wb") as file:
            done = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=file, stderr=subprocess.PIPE, check=False)
        if done.returncode:
            reason = describe_program_failure(done.stderr, done.returncode)
            raise FailedPrecondition(f"cannot write the backup to a temporary file: {reason}")
        repository.run(*backup, FILE_NAME, directory=staged.parent)
    finally:
        staged.unlink(missing_ok=True)


def _format_tags(value: Value) -> Iterator[str]:
    text = b64encode(zlib.compress(msgspec.msgpack.encode(value))).decode()
    for start in range(0, len(text), _TAG_LENGTH):
        yield f"--tag={_TAG_PREFIX}{start:08}={text[start : start + _TAG_LENGTH]}"


def read_value[ValueT: Value](snapshot: Snapshot, kind: type[ValueT]) -> ValueT | None:
    """Return a snapshot's value, or None if it has no valid one."""
    text = "".join(each.partition("=")[2] for each in sorted(snapshot.tags or ()) if each.startswith(_TAG_PREFIX))
    try:
        return msgspec.msgpack.decode(zlib.decompressobj().decompress(b64decode(text), _VALUE_BYTES_MAX), type=kind)
    except ValueError, zlib.error, msgspec.DecodeError:
        return None
