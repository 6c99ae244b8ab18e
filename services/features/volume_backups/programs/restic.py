"""Implements the task of a backup job: stores a restic snapshot, checks the repository, and applies the retention
policy.

The agent passes the paths of the volume's directory and of a result file in the environment
(``agent/shell/volume_copy_tasks.py``).

restic stores a snapshot even if it couldn't read some files. Each new snapshot therefore has the tag ``PENDING``, which
is removed when this module accepts the snapshot as complete.

A marker is an empty snapshot whose tag stores state that all nodes can read: either that a pending snapshot was
accepted, or that the repository is damaged. Unlike changing a tag, adding a marker doesn't need an exclusive repository
lock.

Invariants:

- Only accepted snapshots are treated as backups (``Repository.snapshots``). Snapshots from releases that don't use
  ``PENDING`` are treated as accepted.
- After an integrity check finds damage, every run fails and deletes no backups until a check of all data passes.
- The retention policy deletes only snapshots of the volume's branch (``core/branches.py``). If the job sets
  ``RETENTION_TAG``, it deletes only the job's own.
- A snapshot with the files of a running database succeeds with a warning, unless the job's hook has just written a
  consistent copy of that database (``database_files.py``).
- A repository is never created at a destination where one existed before.
- With ``RECOVERY_KEY``, listing, verifying, and restoring write nothing to the destination, and ignore its locks.
"""

from __future__ import annotations

import hashlib
import hmac
import os
import re
import secrets
import shlex
import socket
import subprocess
import weakref
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO, Final

import msgspec
from msgspec import Struct

from swarmbus.features.volume_backups import records
from swarmbus.features.volume_backups.core.branches import (
    TOKEN_LENGTH,
    Bookmark,
    Lineage,
    Snapshot,
    find_tag_value,
    group_branches,
    is_restored_from_other_job,
    list_open_branches,
    plan_backup,
)
from swarmbus.features.volume_backups.core.listings import Listing
from swarmbus.features.volume_backups.core.retention import list_expired_snapshots
from swarmbus.features.volume_backups.programs.bookmarks import BookmarkStore
from swarmbus.features.volume_backups.programs.change_detection import (
    UploadRecord,
    fingerprint_tree,
    read_upload_record,
    settle_timestamps,
    write_upload_record,
)
from swarmbus.features.volume_backups.programs.database_files import describe_databases, find_databases
from swarmbus.features.volume_backups.programs.restic_process import ResticProcess, parse_json_line
from swarmbus.features.volume_backups.programs.restic_rest_server import USERNAME
from swarmbus.features.volume_backups.programs.unreadable_files import list_unreadable_files
from swarmbus.features.volume_backups.programs.upload_plans import UploadPlan, plan_upload
from swarmbus.features.volume_backups.records import CONSISTENT, INCONSISTENT
from swarmbus.features.volume_backups.spec.destinations import (
    BUCKET_HINT,
    Destination,
    NodeDestination,
    S3Destination,
    SftpDestination,
    format_restic_repository,
    parse_destination,
    read_as_bucket,
)
from swarmbus.kit.errors import DataLoss, FailedPrecondition, SwarmError, Unavailable
from swarmbus.kit.model.objects import SavedVolume
from swarmbus.kit.model.status.legacy_text import format_branch_conflict, format_inconsistency
from swarmbus.kit.model.storage import volume_copies
from swarmbus.kit.model.syntax.time_format import format_size, format_timestamp
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.files import make_directory, write_atomic
from swarmbus.kit.runtime.host.local_address import LOOPBACK

_CERTIFICATE_DIRECTORIES: Final = ("/etc/ssl/certs", "/etc/pki/tls/certs")
SSH_KEY: Final = "SSH_KEY"
KNOWN_HOSTS: Final = "SSH_KNOWN_HOSTS"
CHECK_SAMPLE_SIZE: Final = "5%"
"""Fraction of the stored data that the weekly integrity check reads."""
STALL_S: Final = 30.0
"""How long to wait for a repository to respond when opening it, and while a service is stopped for the backup."""
PROBE_STALL_S: Final = 10.0
"""Replaces ``STALL_S`` while a user waits for the test of a destination."""
LONG_STALL_FACTOR: Final = 10
"""Multiplies ``STALL_S`` for operations that aren't urgent, so that they survive a short outage."""
PENDING: Final = "swarmbus-pending"
"""Tag of a snapshot that hasn't been accepted as complete."""
UNREAD_LISTED_MAX: Final = 3
_COMPLETE: Final = "swarmbus-complete-"
"""Tag prefix of a marker snapshot that records a pending snapshot as complete. The pending snapshot's ID follows it."""
_DAMAGED: Final = "swarmbus-damaged"
"""Tag of a marker snapshot that records a failed integrity check."""
_MARKER_TIME: Final = "2000-01-01 00:00:00"
"""Marker snapshots get this old timestamp so that ``restic restore latest`` doesn't select them."""
_EXPIRED_SHARE: Final = 0.05
"""To save requests, a frequent job deletes expired snapshots only once they are this share of all snapshots."""
_ABANDONED_S: Final = 7 * 86400.0
"""The age at which the pending snapshot of another writer is deleted."""
_REQUEST_LIFETIME_S: Final = 86400.0
"""How long ``KEEP_CURRENT`` waits for a backup that succeeds."""
_REQUEST_TAG: Final = "swarmbus-kept-"
"""Tag prefix of a snapshot. The value of ``KEEP_CURRENT`` follows, so that the request applies only once."""
_INCOMPLETE_CODE: Final = 3
_LIST: Final = ("snapshots", "--json", "-q")
_READ_COMMANDS: Final = frozenset({"cat", "dump", "find", "list", "ls", "restore", "snapshots", "stats"})
_CLUSTER_MAINTENANCE_SIZE: Final = "128M"
"""The most data that a cluster job checks or repacks in one run, because its next upload waits for that."""
_CLUSTER_PRUNE_INTERVAL: Final = 240
"""A cluster job prunes after this many uploads. Each adds an index file, which a recovery has to download."""
_CLUSTER_EXPIRED_MIN: Final = 10
_READ_ALL: Final = "--read-data"
_SKIPPED_SNAPSHOT: Final = re.compile(r"could not load snapshot|Ignoring ")


class _SnapshotListing(Struct, frozen=True):
    """The snapshots of a repository, grouped into backups, leftovers, and damage markers."""

    backups: list[Snapshot]
    """The snapshots that were accepted as complete backups, oldest first."""
    leftovers: list[Snapshot]
    """Snapshots to delete: those from killed or rejected backup runs, and markers that refer to a deleted snapshot."""
    damage_markers: list[Snapshot]
    is_partial: bool
    """Whether restic skipped a snapshot that it couldn't load."""


class _IntegrityCheckRecord(Struct, frozen=True):
    """The result of this node's last conclusive integrity check.

    It is stored locally, so damage is recorded even if the repository is too damaged to store a marker snapshot.
    """

    where: str = ""
    at: float = 0.0
    passed: bool = True


class ResticRepository:
    """The backups of one volume."""

    def __init__(
        self,
        name: str,
        where: str,
        port: int | None,
        environment: Mapping[str, str],
        stall_s: float = STALL_S,
        *,
        hides_name: bool = True,
    ) -> None:
        """``where`` is the backup destination as the user wrote it.

        If the destination is a directory on a node, ``port`` is the local port that routes to that node's backup
        server. With ``RECOVERY_KEY``, the directory's name is derived from that key, unless ``hides_name`` is false.
        """
        self.name = self._directory_name = name
        self._secrets = Path(environment.get("SWARMBUS_SECRETS_DIR", "/nonexistent"))
        self.is_cluster = (self._secrets / records.RECOVERY_KEY).exists()
        """Whether the repository is at the cluster's destination."""
        key_file = self._secrets / (records.RECOVERY_KEY if self.is_cluster else records.KEY)
        if self.is_cluster and hides_name:
            digest = hmac.digest(key_file.read_bytes().strip(), f"repository:{name}".encode(), "sha256")
            self._directory_name = digest[:16].hex()
        self.own_tag = environment.get(records.RETENTION_TAG, "")
        self._extra_tags = environment.get(records.EXTRA_TAGS, "").split(",")
        self.series = find_tag_value(self._extra_tags, records.SERIES_TAG_PREFIX)
        self.destination_id = hashlib.sha256(f"{where}/{self._directory_name}".encode()).hexdigest()[:TOKEN_LENGTH]
        self.is_archive = records.IS_ARCHIVE in environment
        runtime = environment.get(f"SWARMBUS_RUNTIME_{records.RESTIC_RUNTIME.upper()}")
        self._restic = f"{runtime}/bin/restic" if runtime else "restic"
        self._where = where
        self._cache = Path(environment[volume_copies.CACHE])
        make_directory(self._cache)
        self._options: tuple[str, ...] = ()
        self._environment = {
            **environment,
            **{path.name: path.read_text().strip() for path in self._secrets.glob("*") if path.name.isupper()},
            "RESTIC_PASSWORD_FILE": str(key_file),
            "RESTIC_CACHE_DIR": str(self._cache),
            "RESTIC_PROGRESS_FPS": "1",
        }
        if runtime:
            # The host's ssh and CA certificates take precedence, because an admin may have configured them.
            self._environment["PATH"] = f"{environment.get('PATH', os.defpath)}:{runtime}/bin"
            if not any(any(Path(each).glob("*")) for each in _CERTIFICATE_DIRECTORIES):
                self._environment.setdefault("SSL_CERT_FILE", f"{runtime}/ssl/cacert.pem")
        self._seen = self._cache / f"{self._directory_name}.repository"
        """A local file that stores the destination at which the repository was last opened, to detect a missing
        repository.
        """
        self.was_opened = self._seen.exists() and self._seen.read_text() == where
        """Whether an earlier command on this node has opened the repository."""
        self._bucket_marker = self._cache / f"{self.destination_id}.bucket"
        self._is_bucket = False
        self._hint = ""
        self._environment["RESTIC_REPOSITORY"] = self._build_repository_url(parse_destination(where), port)
        self._check_record = self._cache / f"{self._directory_name}.check"
        self.upload_record = self._cache / f"{self.destination_id}.upload"
        self._marker_host = f"{name}:markers"
        self._stall_s = stall_s

    def _build_repository_url(self, destination: Destination, port: int | None) -> str:
        if isinstance(destination, NodeDestination):
            password = (self._secrets / records.BACKUP_SERVER_SECRET).read_text().strip()
            return f"rest:http://{USERNAME}:{password}@{LOOPBACK}:{port}/{self._directory_name}/"
        if isinstance(destination, SftpDestination):
            self._options = ("-o", f"sftp.command={self._build_ssh_command(destination)}")
        else:
            destination = self._resolve_s3(destination)
        return format_restic_repository(destination, self._directory_name)

    def _resolve_s3(self, destination: S3Destination) -> S3Destination:
        """Decide whether ``s3://NAME/PATH`` names a host or a bucket. A host of that name takes precedence.

        The decision is final once the repository was opened, so that a DNS failure can't redirect a backup.
        """
        bucket = read_as_bucket(self._where, self._environment)
        host = destination.server.partition("://")[2]
        if self.was_opened:
            self._is_bucket = self._bucket_marker.exists()
        else:
            self._is_bucket = bucket is not None and not _is_known_host(host)
            self._hint = "" if self._is_bucket or ":" in host else f"; {BUCKET_HINT}"
        return bucket if bucket is not None and self._is_bucket else destination

    def open_bookmarks(self, directory: Path) -> BookmarkStore:
        return BookmarkStore(directory, self._cache)

    def _build_ssh_command(self, destination: SftpDestination) -> str:
        """Return the ssh command for an SFTP server.

        Unless a known hosts file is provided, the server's host key is trusted on first use.
        """
        given, own = self._secrets / KNOWN_HOSTS, self._cache / "known_hosts"
        known = (given, "yes") if given.exists() else (own, "accept-new")
        arguments = ["ssh", "-o", "BatchMode=yes", "-o", f"UserKnownHostsFile={known[0]}"]
        arguments += ["-o", f"StrictHostKeyChecking={known[1]}", "-o", "ServerAliveInterval=30"]
        arguments += ["-o", f"ConnectTimeout={round(STALL_S)}"]
        if (self._secrets / SSH_KEY).exists():
            arguments += ["-i", self._prepare_ssh_key(), "-o", "IdentitiesOnly=yes"]
        login = f"{destination.user}@{destination.host}" if destination.user else destination.host
        return shlex.join([*arguments, "-p", str(destination.port), login, "-s", "sftp"])

    def _prepare_ssh_key(self) -> str:
        """Return a path to the private key. ssh rejects a file with CRLF, without a final newline, or that others can read."""
        path = self._secrets / SSH_KEY
        given = path.read_bytes()
        key = given.replace(b"\r\n", b"\n").strip() + b"\n"
        if key == given and not path.stat().st_mode & 0o077:
            return str(path)
        descriptor = os.memfd_create(SSH_KEY)  # Keep the corrected copy off the disk.
        weakref.finalize(self, os.close, descriptor)
        os.fchmod(descriptor, 0o600)
        os.write(descriptor, key)
        return f"{Path('/proc/self').resolve()}/fd/{descriptor}"

    def fingerprint_settings(self) -> str:
        """Return a hash of the key, the credentials, and the tags."""
        values = [(path.name, path.read_bytes()) for path in sorted(self._secrets.glob("*")) if path.is_file()]
        return hashlib.sha256(msgspec.json.encode((values, self.own_tag, self._extra_tags))).hexdigest()

    def _build_command(self, arguments: Sequence[str]) -> tuple[str, ...]:
        unlocked = ("--no-lock",) if self.is_cluster and arguments[0] in _READ_COMMANDS else ()
        return (self._restic, *self._options, *unlocked, *arguments)

    def run(self, *arguments: str, directory: Path | None = None) -> str:
        """Run restic and return its output; raises Unavailable or FailedPrecondition with the cause."""
        process = self._run_until_exit_or_stall(*arguments, directory=directory)
        if process.code:
            raise self._classify_failure(arguments[0], process)
        return "\n".join(process.output)

    @contextmanager
    def stream_restic_output(self, *arguments: str) -> Iterator[IO[bytes]]:
        """Run restic and yield its binary output; raises FailedPrecondition if restic fails."""
        command = self._build_command(arguments)
        with subprocess.Popen(
            command, env=self._environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE
        ) as process:
            assert process.stdout is not None, "stdout must be a pipe"
            yield process.stdout
            process.communicate()
        if process.returncode:
            raise FailedPrecondition(f"restic {arguments[0]} failed with exit code {process.returncode}")

    def _run_until_exit_or_stall(
        self, *arguments: str, directory: Path | None = None, is_urgent: bool = False
    ) -> ResticProcess:
        """Run restic until it exits, or until it makes no progress and the repository doesn't respond."""
        limit_s = self._stall_s * (1 if is_urgent else LONG_STALL_FACTOR)

        def may_continue(process: ResticProcess) -> bool:
            if is_urgent and process.is_retrying:
                return False
            return self._responds(limit_s)

        def run_once() -> ResticProcess:
            process = ResticProcess(self._build_command(arguments), self._environment, directory)
            process.wait(limit_s, may_continue)
            return process

        process = run_once()
        if process.code and process.is_repository_locked:
            self._run_with_timeout(self._stall_s, "unlock", "-q")  # `restic unlock` removes only stale locks.
            return run_once()
        return process

    def _responds(self, limit_s: float) -> bool:
        return not self._run_with_timeout(limit_s, "cat", "config", "--no-lock", "-q").code

    def _run_with_timeout(self, limit_s: float, *arguments: str) -> ResticProcess:
        process = ResticProcess(self._build_command(arguments), self._environment, None)
        process.wait(limit_s, lambda _: False)
        return process

    def _classify_failure(self, command: str, process: ResticProcess) -> SwarmError:
        cause = process.summarize_errors()
        if process.is_repository_locked:
            return FailedPrecondition(f"another restic process is using the repository: {cause}")
        if process.is_out_of_space:
            return FailedPrecondition(f"restic {command} ran out of disk space: {cause}")
        if process.is_repository_unreachable:
            return Unavailable(f"cannot reach {self._where}: {cause}")
        return FailedPrecondition(f"restic {command} failed: {cause}")

    def open(self) -> _SnapshotListing:
        """Return the snapshots, and create the repository if there has never been one; raises a SwarmError."""
        process = self._run_until_exit_or_stall(*_LIST, "--no-lock", is_urgent=True)
        listing = _SnapshotListing([], [], [], is_partial=False)
        if process.code and process.is_repository_missing:
            if self.was_opened:
                raise Unavailable(
                    f"the repository of {self.name} is missing from {self._where}: check that its disk is mounted, or"
                    f" remove {self._seen} on the volume's node to start a new repository"
                )
            process = self._run_until_exit_or_stall("init", "-q", is_urgent=True)
            if process.code:
                raise self._classify_failure("init", process)
            print(f"created a new repository for {self.name}", flush=True)
        elif process.code:
            raise self._explain_failure_to_open(process)
        else:
            listing = self._parse_listing(process)
        if not self.was_opened:
            if self._is_bucket:
                write_atomic(self._bucket_marker, b"")
            else:
                self._bucket_marker.unlink(missing_ok=True)
            write_atomic(self._seen, self._where.encode())
        return listing

    def _explain_failure_to_open(self, process: ResticProcess) -> Unavailable:
        hint = self._hint if process.is_repository_unreachable else ""
        return Unavailable(f"cannot open the repository at {self._where}: {process.summarize_errors()}{hint}")

    def probe(self) -> None:
        """Verify that the repository is reachable, writable, and not locked; raises a SwarmError."""
        # Unlike a listing, this takes little time in a repository of any size.
        process = self._run_with_timeout(self._stall_s, "unlock", "-q")
        if process.code and not process.is_repository_missing:
            raise self._explain_failure_to_open(process)
        self.open()
        self.list_all_snapshots("--no-lock=false")  # This listing writes a lock file.

    def read_listing(self) -> Listing:
        """Return the complete backups, or the cause of a failure. Writes nothing, and doesn't wait for an outage to end."""
        process = ResticProcess(self._build_command((*_LIST, "--no-lock")), self._environment, None)
        process.wait(
            min(self._stall_s, PROBE_STALL_S), lambda _: not process.is_retrying and self._responds(self._stall_s)
        )
        if process.code:
            return Listing(
                failure=process.classify_listing_failure(), message=str(self._explain_failure_to_open(process))
            )
        listing = self._parse_listing(process)
        return Listing(snapshots=tuple(listing.backups), is_partial=listing.is_partial)

    def is_snapshot_empty(self, snapshot: Snapshot) -> bool:
        statistics = parse_json_line(self.run("stats", "--json", "-q", snapshot.id))
        return statistics.get("total_file_count") == 1  # restic counts the volume's directory.

    def list_complete_snapshots(self) -> list[Snapshot]:
        """Return the snapshots that were accepted as complete backups, oldest first; raises a SwarmError."""
        return self.list_all_snapshots().backups

    def list_all_snapshots(self, *flags: str) -> _SnapshotListing:
        """Return every snapshot of the volume, including incomplete snapshots and markers; raises a SwarmError."""
        process = self._run_until_exit_or_stall(*_LIST, *flags, is_urgent=True)
        if process.code:
            raise self._classify_failure("snapshots", process)
        return self._parse_listing(process)

    def _parse_listing(self, process: ResticProcess) -> _SnapshotListing:
        listed = msgspec.json.decode("".join(process.output), type=list[Snapshot] | None) or []
        own = sorted((each for each in listed if each.hostname == self.name), key=lambda each: each.created_at)
        markers = [(each.tags[0], each) for each in listed if each.hostname == self._marker_host and each.tags]
        recorded = {tag for tag, _ in markers}
        backups = [each for each in own if PENDING not in (each.tags or ()) or _COMPLETE + each.id in recorded]
        in_use = {_DAMAGED, *(_COMPLETE + each.id for each in backups)}
        unused = [each for tag, each in markers if tag.startswith(_COMPLETE) and tag not in in_use]
        return _SnapshotListing(
            backups=backups,
            leftovers=[*(each for each in own if _COMPLETE + each.id not in in_use), *unused],
            damage_markers=[each for tag, each in markers if tag == _DAMAGED],
            is_partial=any(_SKIPPED_SNAPSHOT.search(line) for line in process.errors),
        )

    def back_up(
        self,
        directory: Path,
        *,
        is_quiesced: bool,
        hook_started_at: float = 0.0,
        tags: Sequence[str] = (),
        parent: str = "",
    ) -> tuple[SavedVolume, list[str]]:
        """Store a snapshot tagged as pending, and return it with the files that couldn't be read; raises a SwarmError."""
        # Without a parent, --force rereads every file. If the last check found damage, no parent is reliable.
        is_incremental = self.read_last_integrity_check().passed
        base = ("--parent", parent) if parent and is_incremental else ("--force",)
        started_at, inode = SystemClock().wall(), directory.stat().st_ino
        started = f"{records.STARTED_TAG_PREFIX}{hook_started_at or started_at}"
        joined = ",".join(filter(None, (PENDING, started, self.own_tag, *self._extra_tags, *tags)))
        arguments = ("backup", "--json", *base, "--host", self.name, "--tag", joined)
        process = self._run_until_exit_or_stall(
            *arguments, "--", directory.name, directory=directory.parent, is_urgent=is_quiesced or self.is_cluster
        )
        summary = next((each for each in map(parse_json_line, process.output) if each.get("snapshot_id")), None)
        if summary is None or process.code not in {0, _INCOMPLETE_CODE}:
            raise self._classify_failure("backup", process)
        unread = list_unreadable_files(process.errors, directory, started_at) if process.code else []
        if not directory.exists() or directory.stat().st_ino != inode:
            unread = [f"{directory}: removed during the backup"]
        pending = SavedVolume(
            id=summary["snapshot_id"],
            at=started_at,
            size_bytes=summary.get("total_bytes_processed", 0),
            stored_bytes=summary.get("data_added_packed", summary.get("data_added", 0)),
        )
        return pending, unread

    def mark_snapshot_complete(self, pending_id: str, tag: str) -> tuple[Snapshot, _SnapshotListing]:
        """Accept a pending snapshot as a complete backup, and return it with the updated listing; raises a SwarmError."""
        # restic exits with code 0 even if it fails to remove the tag, so list the snapshots to verify the result.
        self._run_until_exit_or_stall("tag", "-q", "--remove", PENDING, "--add", tag, pending_id)
        listing = self.list_all_snapshots("--no-lock")
        accepted = _find_snapshot_by_id_prefix(listing.backups, pending_id)
        if accepted is None and (pending := _find_snapshot_by_id_prefix(listing.leftovers, pending_id)) is not None:
            self._add_marker_snapshot(_COMPLETE + pending.id)
            listing = self.list_all_snapshots()
            accepted = _find_snapshot_by_id_prefix(listing.backups, pending_id)
        if accepted is None:
            raise DataLoss(
                f"the backup repository does not have snapshot {pending_id[:8]}, which restic has just stored"
            )
        return accepted, listing

    def delete_snapshots(self, snapshots: Sequence[Snapshot]) -> None:
        if snapshots:
            self.run("forget", "-q", *(each.id for each in snapshots))

    def _add_marker_snapshot(self, tag: str) -> None:
        options = ("--force", "--host", self._marker_host, "--tag", tag, "--time", _MARKER_TIME)
        with TemporaryDirectory() as directory:
            Path(directory, "marker").touch()
            self.run("backup", "-q", *options, "marker", directory=Path(directory))

    def read_last_integrity_check(self) -> _IntegrityCheckRecord:
        with suppress(FileNotFoundError, msgspec.DecodeError):
            record = msgspec.json.decode(self._check_record.read_bytes(), type=_IntegrityCheckRecord)
            if record.where == self._where:
                return record
        return _IntegrityCheckRecord()

    def is_damaged(self, listing: _SnapshotListing) -> bool:
        """Return whether a check on any node found damage, and no check of all data has passed since."""
        return bool(listing.damage_markers) or not self.read_last_integrity_check().passed

    def verify_all_data(self, now: float) -> None:
        """Read all stored data before a restore; raises a SwarmError for damage, or if the check is inconclusive."""
        if self.is_cluster:
            self.run("check", "-q", "--no-lock", _READ_ALL)
        else:
            self.check_integrity(now, read_all=True)

    def check_integrity(self, now: float, *, read_all: bool) -> None:
        """Check the repository's integrity and record the result.

        Only a check with ``read_all`` clears a record of earlier damage, because a check of a sample can miss the
        damage. Raises DataLoss for damage, and another SwarmError if the check is inconclusive.
        """
        sample = _CLUSTER_MAINTENANCE_SIZE if self.is_cluster else CHECK_SAMPLE_SIZE
        process = self._run_until_exit_or_stall(
            "check", "-q", _READ_ALL if read_all else f"--read-data-subset={sample}"
        )
        if process.code and not process.found_corruption:
            raise self._classify_failure("check", process)
        record = _IntegrityCheckRecord(where=self._where, at=now, passed=not process.code)
        write_atomic(self._check_record, msgspec.json.encode(record))
        # Ignore a failure to add or delete the snapshot that marks the repository as damaged, because the credentials
        # may be read-only. If that marker isn't deleted, the only cost is another integrity check.
        with suppress(SwarmError):
            if process.code and not self.list_all_snapshots().damage_markers:
                self._add_marker_snapshot(_DAMAGED)
            elif not process.code and read_all:
                self.delete_snapshots(self.list_all_snapshots().damage_markers)
        if process.code:
            raise DataLoss(f"the backup repository is damaged: {process.summarize_errors()}")


def check_repository_usable(repository: ResticRepository) -> None:
    """Verify that the repository is reachable, writable, and not locked; raises a SwarmError."""
    with _report_errors_to_agent():
        repository.probe()


def back_up_volume(
    repository: ResticRepository, directory: Path, keep: Sequence[str], now: float, *, is_quiesced: bool
) -> SavedVolume | None:
    """Back up a volume, and record the repository's backups for the agent; raises a SwarmError.

    If ``is_quiesced``, the tasks that write to the volume are stopped until it has been read. Returns None if the
    volume's feature skips the upload.
    """
    with suppress(FileNotFoundError):
        print(_task_file_path(volume_copies.HOOK_OUTPUT_FILE).read_text(), end="", flush=True)
    with _report_errors_to_agent():
        plan = plan_upload(directory, os.environ)
        if plan.skip_reason:
            print(f"nothing was uploaded: {plan.skip_reason}", flush=True)
            return None
        if os.environ.get(records.SKIP_UNCHANGED):
            upload = _upload_if_changed(repository, directory, plan, keep, now, is_quiesced=is_quiesced)
        else:
            plan = UploadPlan(tags=plan.tags)
            upload = _upload(repository, directory, plan, keep, now, UploadRecord(), is_quiesced=is_quiesced)
    if upload.warnings:
        write_task_message("; ".join(upload.warnings))
        print(*(f"warning: {each}" for each in upload.warnings), sep="\n", flush=True)
    return upload.saved


def _upload_if_changed(
    repository: ResticRepository,
    directory: Path,
    plan: UploadPlan,
    keep: Sequence[str],
    now: float,
    *,
    is_quiesced: bool,
) -> UploadRecord:
    """Upload a volume, or report the last upload again if that has the same data and settings."""
    last = read_upload_record(repository.upload_record)
    own = (
        each for each in repository.open_bookmarks(directory).read() if each.destination == repository.destination_id
    )
    if (newest := next(own, None)) is None or newest.token != last.token or newest.supersedes:
        last = UploadRecord(read_all_at=last.read_all_at)
    data = fingerprint_tree(directory) if plan.fingerprint is None else plan.fingerprint
    requests = [os.environ.get(each) for each in (records.SKIP_UNCHANGED, records.KEEP_CURRENT)]
    is_unused = _task_file_path(volume_copies.UNUSED_FILE).exists()
    inputs = (data, repository.fingerprint_settings(), requests, keep, is_quiesced, is_unused)
    fingerprint = hashlib.sha256(msgspec.json.encode(inputs)).hexdigest()
    if data and fingerprint == last.fingerprint and last.saved is not None and not last.is_full_read_due(now):
        saved = last.saved if plan.as_of is None else msgspec.structs.replace(last.saved, at=plan.as_of)
        _write_backup_result(last.backups, saved)
        print(f"nothing was uploaded: the data is unchanged since snapshot {saved.id}", flush=True)
        return last
    write_upload_record(repository.upload_record, UploadRecord(read_all_at=last.read_all_at))
    if plan.fingerprint is None and not is_quiesced:
        settle_timestamps(directory)
    upload = _upload(repository, directory, plan, keep, now, last, is_quiesced=is_quiesced)
    write_upload_record(repository.upload_record, msgspec.structs.replace(upload, fingerprint=fingerprint))
    return upload


def _upload(
    repository: ResticRepository,
    directory: Path,
    plan: UploadPlan,
    keep: Sequence[str],
    now: float,
    last: UploadRecord,
    *,
    is_quiesced: bool,
) -> UploadRecord:
    known = last.backups if last.has_recent_listing(now) else repository.open().backups
    earlier = [each for each in known if each.series == repository.series]
    bookmarks = repository.open_bookmarks(directory).read()
    lineage, tags = _record_lineage(repository, directory, earlier, now)
    parent = next((each.id for each in earlier if each.lineage.token == lineage.previous), "")
    if last.is_full_read_due(now) and not (is_quiesced or repository.is_archive):
        parent = ""  # A running writer can change a memory-mapped file without a new modification time.
    hook_marker = _task_file_path(volume_copies.HOOK_STARTED_FILE)
    hook_started_at = hook_marker.stat().st_mtime if hook_marker.exists() else 0.0
    pending, unread = repository.back_up(
        directory, is_quiesced=is_quiesced, hook_started_at=hook_started_at, tags=(*tags, *plan.tags), parent=parent
    )
    _task_file_path(volume_copies.READ_FILE).touch()
    if unread:
        # A failed deletion is harmless: a pending snapshot isn't treated as a backup, and the next successful run
        # deletes it.
        with suppress(SwarmError):
            repository.run("forget", "-q", pending.id)
        more = f"; and {len(unread) - UNREAD_LISTED_MAX} more" if len(unread) > UNREAD_LISTED_MAX else ""
        raise FailedPrecondition(f"the backup cannot read all files: {'; '.join(unread[:UNREAD_LISTED_MAX])}{more}")
    is_consistent = is_quiesced or repository.is_archive
    warnings = [] if is_consistent else list(_check_databases(directory, pending.at, hook_started_at or pending.at))
    snapshot, listing = repository.mark_snapshot_complete(pending.id, INCONSISTENT if warnings else CONSISTENT)
    saved_volume = msgspec.structs.replace(
        pending, id=snapshot.id[:8], at=snapshot.created_at if plan.as_of is None else plan.as_of
    )
    _write_backup_result(listing.backups, saved_volume)
    print(
        f"snapshot {saved_volume.id}: {format_size(saved_volume.size_bytes)}, of which {format_size(saved_volume.stored_bytes)} are new",
        flush=True,
    )
    leftovers = [each for each in listing.leftovers if _is_abandoned(each, bookmarks, now)]
    listing = msgspec.structs.replace(listing, leftovers=leftovers)
    problems = list(_check_and_prune_repository(repository, listing, snapshot, saved_volume, keep, now))
    branches = list_open_branches(each for each in listing.backups if each.series == snapshot.series)
    if others := [each.head for each in branches if snapshot not in each.snapshots]:
        problems.append(format_branch_conflict(others[-1].id[:TOKEN_LENGTH], format_timestamp(others[-1].created_at)))
    return UploadRecord(
        read_all_at=now if last.is_full_read_due(now) else last.read_all_at,
        at=now,
        token="" if problems else lineage.token,  # Only another upload can show that a problem is resolved.
        saved=saved_volume,
        backups=tuple(listing.backups),
        warnings=(*warnings, *problems),
    )


def _record_lineage(
    repository: ResticRepository, directory: Path, earlier: Sequence[Snapshot], now: float
) -> tuple[Lineage, tuple[str, ...]]:
    """Bookmark the next snapshot in the volume, and return its lineage and tags."""
    request = os.environ.get(records.KEEP_CURRENT, "")
    is_requested = bool(request) and now < float(request) + _REQUEST_LIFETIME_S
    is_empty = all(each.name == "lost+found" for each in directory.iterdir())
    legacy = earlier[-1] if earlier and not earlier[-1].lineage.number else None
    # Without a lineage, only the tag of another job shows that a snapshot is from another volume of this name.
    writer = "" if legacy is None or legacy.series else find_tag_value(legacy.tags or (), records.JOB_TAG_PREFIX)
    is_foreign = bool(writer) and records.JOB_TAG_PREFIX + writer != repository.own_tag and not repository.was_opened
    was_empty = is_empty and legacy is not None and repository.is_snapshot_empty(legacy)
    keeps_current = is_requested and all(_REQUEST_TAG + request not in (each.tags or ()) for each in earlier)
    store = repository.open_bookmarks(directory)
    with store.lock():
        bookmarks = store.read()
        lineage, updated = plan_backup(
            group_branches(earlier),
            bookmarks,
            secrets.token_hex(TOKEN_LENGTH // 2),
            now,
            destination=repository.destination_id,
            is_empty=is_empty,
            was_empty=was_empty,
            may_adopt=not is_foreign and all(each.destination != repository.destination_id for each in bookmarks),
            supersedes_all=keeps_current
            or is_restored_from_other_job(earlier, bookmarks, is_cluster=repository.is_cluster),
        )
        store.write(updated)
    return lineage, (*lineage.format_tags(), *([_REQUEST_TAG + request] if is_requested else []))


def _is_abandoned(leftover: Snapshot, bookmarks: Sequence[Bookmark], now: float) -> bool:
    """Return False for a pending snapshot that another writer may be about to accept."""
    lineage = leftover.lineage
    is_own = any(each.token == lineage.token for each in bookmarks)
    return is_own or not lineage.number or now - leftover.created_at > _ABANDONED_S


def _is_known_host(name: str) -> bool:
    try:
        socket.getaddrinfo(name, None)
    except socket.gaierror:  # systemd-resolved reports an unknown name without dots as a temporary failure.
        return False
    return True


def _check_databases(directory: Path, read_since: float, copied_since: float) -> Iterator[str]:
    """Yield a warning if restic has read the files of a running database that has no new consistent copy."""
    is_in_use = not _task_file_path(volume_copies.UNUSED_FILE).exists()
    databases = find_databases(directory, lambda status: status.st_ctime >= read_since, is_in_use=is_in_use)
    if live := [each for each in databases if each.is_live and not each.has_copy_since(copied_since)]:
        yield format_inconsistency(describe_databases(live, directory))


def _check_and_prune_repository(
    repository: ResticRepository,
    listing: _SnapshotListing,
    written: Snapshot,
    saved_volume: SavedVolume,
    keep: Sequence[str],
    now: float,
) -> Iterator[str]:
    """Check the repository if that is due, delete old snapshots, and yield warnings; raises DataLoss.

    Deleted backups are also removed from ``listing``.
    """
    is_damaged = repository.is_damaged(listing)
    has_history = len(listing.backups) > 1
    is_checked = False
    if is_damaged or (
        has_history and _iso_year_and_week(repository.read_last_integrity_check().at) != _iso_year_and_week(now)
    ):
        try:
            repository.check_integrity(now, read_all=is_damaged)
            is_checked = True
        except (FailedPrecondition, Unavailable) as error:
            if is_damaged:
                raise DataLoss(
                    f"the backup repository was found damaged, and cannot be checked again: {error}"
                ) from None
            yield f"the integrity check did not finish: {error}"
    if listing.is_partial:
        # Delete no snapshots if restic couldn't load them all. A snapshot that didn't load may be the marker that
        # records a backup as complete, and without its marker that backup would be deleted as incomplete.
        yield "old snapshots were not deleted: restic cannot load every snapshot"
        return
    try:
        repository.delete_snapshots(listing.leftovers)
        series = [each for each in listing.backups if each.series == written.series]
        expired = list_expired_snapshots(series, written, keep, repository.own_tag)
        is_frequent = sum(each.created_at > now - 3600 for each in series) > 2
        batch = _CLUSTER_EXPIRED_MIN if repository.is_cluster else _EXPIRED_SHARE * len(series)
        if expired and (is_checked or not is_frequent or len(expired) >= batch):
            try:
                repository.delete_snapshots(expired)
            finally:
                listing.backups[:] = repository.list_all_snapshots("--no-lock").backups
                _write_backup_result(listing.backups, saved_volume)
        if keep and repository.is_cluster and (is_checked or not written.lineage.number % _CLUSTER_PRUNE_INTERVAL):
            repository.run("prune", "-q", f"--max-repack-size={_CLUSTER_MAINTENANCE_SIZE}")
        elif keep and is_checked:
            repository.run("prune", "-q")
    except (FailedPrecondition, Unavailable) as error:
        yield f"old snapshots were not deleted: {error}"


def _find_snapshot_by_id_prefix(snapshots: Sequence[Snapshot], prefix: str) -> Snapshot | None:
    return next((each for each in snapshots if (each.original or each.id).startswith(prefix)), None)


def _write_backup_result(backups: Sequence[Snapshot], saved_volume: SavedVolume) -> None:
    """Record the repository's backups for the agent."""
    saved = [
        saved_volume if each.id.startswith(saved_volume.id) else SavedVolume(id=each.id[:8], at=each.created_at)
        for each in backups
    ]
    if saved_volume not in saved:
        raise DataLoss(f"the backup repository does not have snapshot {saved_volume.id}, which restic has just stored")
    saved.sort(key=lambda each: each == saved_volume)  # The last one is the result, even if another branch is newer.
    write_atomic(Path(os.environ[volume_copies.RESULT]), msgspec.json.encode(saved[-records.REPORTED_BACKUPS_MAX :]))


@contextmanager
def _report_errors_to_agent() -> Iterator[None]:
    """Pass the cause of a failure to the agent, which reports it as the task's error."""
    try:
        yield
    except (SwarmError, OSError) as error:
        write_task_message(str(error))
        raise


def write_task_message(message: str) -> None:
    """Pass the cause of a failure, or the warnings after a success, to the agent."""
    with suppress(OSError):  # The write can fail if the node's disk is full. The message is also in the task's log.
        _task_file_path(volume_copies.MESSAGE_FILE).write_text(message, errors="replace")


def _task_file_path(name: str) -> Path:
    return Path(os.environ[volume_copies.RESULT]).with_name(name)


def _iso_year_and_week(at: float) -> tuple[int, int]:
    return datetime.fromtimestamp(at, UTC).isocalendar()[:2]
