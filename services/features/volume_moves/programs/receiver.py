"""The destination side of a volume move: assembles the volume in a staging directory, verifies it, and renames it.

The sender authenticates with a secret that is created for the move.

Invariants:

- A sender without the secret can't change anything.
- The copy is renamed to the volume's path only after it has been synced, read back from disk in full, and found equal
  to what the sender read while the volume's tasks were stopped.
"""

from __future__ import annotations

import errno
import hmac
import os
import secrets
import stat
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import islice
from pathlib import Path
from tempfile import mkdtemp
from typing import BinaryIO, Final

from msgspec import structs

from swarmbus.addons.file_trees import PATH_ONLY, temporarily_add_permissions
from swarmbus.features.volume_moves.programs.protocol import (
    CHUNKS_PER_FRAME,
    HEARTBEAT_INTERVAL_S,
    RECEIVER,
    SALT_BYTES,
    SENDER,
    VERSION,
    Answer,
    Chunk,
    Commit,
    Create,
    Drop,
    File,
    FileEnd,
    Frame,
    Greeting,
    Known,
    Offer,
    PassEnd,
    Present,
    Ready,
    Refused,
    VolumeDirectoryEntry,
    compute_auth_hmac,
    format_version_mismatch,
    read_exactly,
    receive_frame,
    receive_non_heartbeat_frame,
    send_frame,
)
from swarmbus.features.volume_moves.programs.staging import Staging, find_difference, remove_tree
from swarmbus.kit.errors import DataLoss, FailedPrecondition, SwarmError
from swarmbus.kit.model.storage.volume_copies import REMOVED, RESTORING_PREFIX
from swarmbus.kit.runtime.files import make_directory

SPACE_FACTOR: Final = 1.1
"""The destination needs this multiple of the disk space that the volume takes on the source."""


class VolumeReceiver:
    def __init__(self, destination: Path, secret: str, *, replaces: bool) -> None:
        """``destination`` is the volume's final path. If ``replaces`` is true, the volume may replace an existing copy."""
        self._destination = destination
        self._replaces = replaces
        self._old: Path | None = None
        """The directory that holds the node's previous copy of the volume after it has been replaced."""
        self._secret = secret
        self._staging: Staging | None = None
        self.is_done = False

    def create_staging_directory(self) -> None:
        """Create an empty staging directory, removing any files left by an earlier attempt."""
        self._staging = Staging(self._destination.with_name(f"{RESTORING_PREFIX}{self._destination.name}"))

    def remove_staging_and_old_copy(self) -> None:
        """Remove the staging directory, and the node's previous copy of the volume if it was replaced."""
        staging, self._staging = self._staging, None
        if staging is not None:
            staging.remove()
        if self._old is not None:
            remove_tree(self._old)

    def serve(self, stream: BinaryIO) -> None:
        """Receive data from one sender. Raises ConnectionError if the sender disconnects early."""
        greeting = receive_frame(stream)
        if not isinstance(greeting, Greeting):
            return
        salt = secrets.token_bytes(SALT_BYTES)
        _send_and_flush_frame(
            stream,
            Answer(salt=salt, proof=compute_auth_hmac(self._secret, RECEIVER, greeting.salt, salt), version=VERSION),
        )
        offer, proof = receive_frame(stream), compute_auth_hmac(self._secret, SENDER, greeting.salt, salt)
        if not isinstance(offer, Offer) or not hmac.compare_digest(offer.proof, proof):
            return  # Send nothing more to a peer that failed to authenticate.
        if offer.version != VERSION:
            _send_and_flush_frame(stream, Refused(reason := format_version_mismatch("source", offer.version)))
            raise FailedPrecondition(reason)
        try:
            with _send_heartbeats_in_background(stream):
                self._receive_volume(stream, is_last=offer.is_last)
        except (SwarmError, OSError) as error:
            if not isinstance(error, ConnectionError | TimeoutError):
                _send_and_flush_frame(stream, Refused(f"on the destination node: {error}"))
            raise

    def _receive_volume(self, stream: BinaryIO, *, is_last: bool) -> None:
        staging = self._staging
        assert staging is not None, "prepare() must be called first"
        self._check_destination()
        _send_known_file_checksums(stream, staging)
        while True:
            _send_and_flush_frame(stream, Ready())
            entries, needed_bytes = _receive_transfer_pass(stream, staging)
            if is_last:
                break
            if entries:
                self._verify_dry_run(staging, entries, needed_bytes)
            else:
                # Flush now, so that less data remains to be flushed while the volume's tasks are stopped.
                staging.sync()
        if not entries:
            raise DataLoss("cannot verify the moved volume: the final copy pass listed no files or directories")
        staging.sync()
        if difference := find_difference(staging.tree, entries, with_content=True):
            raise DataLoss(f"volume copy verification failed: {difference}")
        _send_and_flush_frame(stream, Ready())
        if not isinstance(frame := receive_non_heartbeat_frame(stream), Commit):
            raise _unexpected_frame_error(frame)
        self._install_staged_copy(staging)
        _send_and_flush_frame(stream, Ready())

    def _check_destination(self) -> None:
        destination = self._destination
        if os.path.ismount(destination):
            raise FailedPrecondition(
                f"cannot replace {destination}, because it is a mount point: unmount it, then retry"
            )
        if self._replaces or not os.path.lexists(destination):
            return
        if not stat.S_ISDIR(destination.lstat().st_mode) or any(destination.iterdir()):
            raise FailedPrecondition(f"volume {destination.name} already exists on the destination node")

    def _verify_dry_run(self, staging: Staging, entries: list[VolumeDirectoryEntry], needed_bytes: int) -> None:
        difference = find_difference(staging.tree, entries, with_content=False)
        staging.remove_tree()
        if difference:
            raise FailedPrecondition(f"the file system cannot store an exact copy of the volume: {difference}")
        needed_bytes, available_bytes = int(needed_bytes * SPACE_FACTOR), staging.available_bytes()
        if needed_bytes > available_bytes:
            hint = "; you can remove the old copy there" if self._replaces else ""
            raise FailedPrecondition(
                f"the volume needs {needed_bytes >> 20} MiB, and {available_bytes >> 20} MiB are free{hint}"
            )

    def _install_staged_copy(self, staging: Staging) -> None:
        """Durably rename the staged copy to the volume's path.

        If that fails, any previous copy remains at that path.
        """
        old = None
        if self._replaces and os.path.lexists(self._destination):
            make_directory(self._destination.parent / REMOVED)
            old = Path(mkdtemp(dir=self._destination.parent / REMOVED), self._destination.name)
            _move_directory(self._destination, old)
        try:
            _move_directory(staging.tree, self._destination)
        except OSError as error:
            if error.errno in {errno.ENOTEMPTY, errno.EEXIST}:
                raise FailedPrecondition(
                    f"another volume {self._destination.name} was created during the move"
                ) from None
            if old is not None:
                _move_directory(old, self._destination)
            raise
        self._old = None if old is None else old.parent
        staging.sync()
        self.is_done = True


def _send_known_file_checksums(stream: BinaryIO, staging: Staging) -> None:
    for file_id, state in staging.files.items():
        sums = iter(state.sums.items())
        for _ in range(len(state.sums) // CHUNKS_PER_FRAME + 1):
            send_frame(stream, Known(file_id, structs.replace(state, sums=dict(islice(sums, CHUNKS_PER_FRAME)))))


def _receive_transfer_pass(stream: BinaryIO, staging: Staging) -> tuple[list[VolumeDirectoryEntry], int]:
    """Receive and apply one transfer pass.

    Returns the directory entries that the pass created, if any, and the number of bytes of disk space that the volume
    needs.
    """
    with staging.build_tree() as builder:
        while True:
            match receive_non_heartbeat_frame(stream):
                case File() as file:
                    _receive_file(stream, staging, file)
                case Drop(file_id):
                    staging.remove_file(file_id)
                case Create() as create:
                    builder.create_entry(create)
                case PassEnd(needed_bytes):
                    return builder.entries, needed_bytes
                case other:
                    raise _unexpected_frame_error(other)


def _receive_file(stream: BinaryIO, staging: Staging, file: File) -> None:
    stamp = ""

    def receive_chunks() -> Iterator[Chunk]:
        nonlocal stamp
        while isinstance(frame := receive_non_heartbeat_frame(stream), Chunk):
            yield frame
        if not isinstance(frame, FileEnd):
            raise _unexpected_frame_error(frame)
        stamp = frame.stamp

    state = staging.write_file(file, receive_chunks(), partial(read_exactly, stream))
    state.stamp = stamp


def _move_directory(source: Path, target: Path) -> None:
    """Move a directory to another parent. Without root, that requires write permission on the directory itself."""
    try:
        source.rename(target)
    except PermissionError:
        if source.is_symlink():
            raise
        descriptor = os.open(source, PATH_ONLY)
        try:
            with temporarily_add_permissions(descriptor, stat.S_IWUSR):
                source.rename(target)
        finally:
            os.close(descriptor)


def _send_and_flush_frame(stream: BinaryIO, frame: Frame) -> None:
    send_frame(stream, frame)
    stream.flush()


def _unexpected_frame_error(frame: Frame) -> DataLoss:
    return DataLoss(f"the volume's source node sent an unexpected {type(frame).__name__} frame")


@contextmanager
def _send_heartbeats_in_background(stream: BinaryIO) -> Iterator[None]:
    """Send heartbeats from a thread, so that the sender can distinguish a slow disk from a broken connection."""
    is_over = threading.Event()

    def send_until_stopped() -> None:
        with suppress(OSError):  # Ignore a broken connection here, because the main thread detects it too.
            while not is_over.wait(HEARTBEAT_INTERVAL_S):
                _send_and_flush_frame(stream, Present())

    thread = threading.Thread(target=send_until_stopped, daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()
