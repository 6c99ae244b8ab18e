"""Accesses one restic repository.

restic stores a snapshot even if it couldn't read some files. Each new snapshot therefore has the tag ``PENDING``, which
is removed when this module accepts the snapshot as complete.

A marker is an empty snapshot whose tag stores state that all nodes can read: that a pending snapshot was accepted,
that the repository is damaged, or that a prune has started. Unlike changing a tag, adding a marker doesn't need an
exclusive repository lock.

Invariants:

- Only accepted snapshots are treated as backups (``Repository.snapshots``). Snapshots from releases that don't use
  ``PENDING`` are treated as accepted.
- A repository is created at a destination where one existed before only on request (``BackupRun.upload``).
- At the cluster's destination, listing, verifying, and restoring write nothing to the destination, and ignore its locks.
"""

from __future__ import annotations

import hashlib
import hmac
import os
import posixpath
import re
import shlex
import socket
import subprocess
import weakref
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO, Final
from urllib.parse import unquote

import msgspec
from msgspec import Struct

from swarmbus.features.volume_backups import records
from swarmbus.features.volume_backups.core.branches import (
    TOKEN_LENGTH,
    Snapshot,
    find_tag_value,
)
from swarmbus.features.volume_backups.core.listings import Listing
from swarmbus.features.volume_backups.programs.bookmarks import BookmarkStore
from swarmbus.features.volume_backups.programs.cluster_login import log_in
from swarmbus.features.volume_backups.programs.restic_process import ResticProcess, parse_json_line
from swarmbus.features.volume_backups.programs.unreadable_files import list_unreadable_files
from swarmbus.features.volume_backups.programs.upload_plans import read_job_settings
from swarmbus.features.volume_backups.spec.destinations import (
    BUCKET_HINT,
    NodeDestination,
    S3Destination,
    SftpDestination,
    format_restic_repository,
    hide_destination,
    parse_destination,
    read_as_absolute,
    read_as_bucket,
)
from swarmbus.kit.errors import DataLoss, FailedPrecondition, SwarmError, Unavailable
from swarmbus.kit.model.objects import SavedVolume
from swarmbus.kit.model.storage import volume_copies
from swarmbus.kit.model.text import decode_bytes
from swarmbus.kit.portable import memfd_create
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.files import make_directory, read_text_or_empty, write_atomic
from swarmbus.kit.runtime.host.local_address import LOOPBACK

_CERTIFICATE_DIRECTORIES: Final = ("/etc/ssl/certs", "/etc/pki/tls/certs")
SSH_KEY: Final = "SSH_KEY"
KNOWN_HOSTS: Final = "SSH_KNOWN_HOSTS"
_SSH_IDLE_S: Final = 60
CHECK_SAMPLE_SIZE: Final = "5%"
"""Fraction of the stored data that the weekly integrity check reads."""
STALL_S: Final = 30.0
"""How long to wait for a repository to respond when opening it, and while a service is stopped for the backup."""
PROBE_STALL_S: Final = 10.0
"""Replaces ``STALL_S`` while a user waits for the test of a destination."""
LONG_STALL_FACTOR: Final = 10
"""Multiplies ``STALL_S`` for operations that aren't urgent, so that they survive a short outage."""
ABANDONED_LOCK_S: Final = 360.0
"""A running restic refreshes its lock every five minutes."""
PENDING: Final = "swarmbus-pending"
"""Tag of a snapshot that hasn't been accepted as complete."""
_COMPLETE: Final = "swarmbus-complete-"
"""Tag prefix of a marker snapshot that records a pending snapshot as complete. The pending snapshot's ID follows it.

The marker's verdict on consistency applies to that snapshot.
"""
_DAMAGED: Final = "swarmbus-damaged"
"""Tag of a marker snapshot that records a failed integrity check."""
_PRUNING: Final = "swarmbus-pruning"
"""Tag of a marker snapshot that exists while a repository of the cluster is pruned."""
_MARKER_SUFFIX: Final = ":markers"
_MARKER_TIME: Final = "2000-01-01 00:00:00"
"""Marker snapshots get this old timestamp so that ``restic restore latest`` doesn't select them."""
_INCOMPLETE_CODE: Final = 3
_LIST: Final = ("snapshots", "--json", "-q")
_READ_COMMANDS: Final = frozenset({"cat", "dump", "find", "list", "ls", "restore", "snapshots", "stats"})
CLUSTER_MAINTENANCE_SIZE: Final = "128M"
"""The most data that a prune repacks for a cluster job, because the job's next upload waits for that."""
_READ_ALL: Final = "--read-data"
_SKIPPED_SNAPSHOT: Final = re.compile(r"could not load snapshot|Ignoring ")


class SnapshotListing(Struct, frozen=True):
    """The snapshots of a repository, grouped into backups, leftovers, and damage markers."""

    backups: list[Snapshot]
    """The snapshots that were accepted as complete backups, oldest first."""
    leftovers: list[Snapshot]
    """Snapshots to delete: those from killed or rejected backup runs, and markers that refer to a deleted snapshot."""
    damage_markers: list[Snapshot]
    is_partial: bool
    """Whether restic skipped a snapshot that it couldn't load."""
    prune_markers: tuple[Snapshot, ...] = ()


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
        self.name = self.directory_name = name
        self._secrets = Path(environment.get("SWARMBUS_SECRETS_DIR", "/nonexistent"))
        self._login = log_in(self._secrets / records.ACCESS, where, name)
        key_file = self._secrets / records.RECOVERY_KEY
        self.is_cluster = self._login is not None or key_file.exists()
        """Whether the repository is at the cluster's destination."""
        if self._login is not None:
            self.directory_name = self._login.directory_name
        elif not self.is_cluster:
            key_file = self._secrets / records.KEY
        elif hides_name:
            self.directory_name = name_directory(key_file.read_text().strip(), name)
        settings = read_job_settings(environment)
        self.own_tag, self._extra_tags, self.requests = settings.retention_tag, settings.tags, settings.run
        self.series = find_tag_value(self._extra_tags, records.SERIES_TAG_PREFIX)
        self.destination_id = hashlib.sha256(f"{where}/{self.directory_name}".encode()).hexdigest()[:TOKEN_LENGTH]
        self.is_archive = settings.is_archive
        runtime = environment.get(f"SWARMBUS_RUNTIME_{records.RESTIC_RUNTIME.upper()}")
        self._restic = f"{runtime}/bin/restic" if runtime else "restic"
        self._where = where
        self._cache = Path(environment[volume_copies.CACHE])
        make_directory(self._cache)
        self._ssh_arguments: list[str] = []
        self.environment = {
            **environment,
            **{path.name: _read_credential(path) for path in self._secrets.glob("*") if path.name.isupper()},
            "RESTIC_PASSWORD_FILE": "" if self._login else str(key_file),
            "RESTIC_PASSWORD": self._login.token if self._login else "",
            "RESTIC_CACHE_DIR": str(self._cache),
            "RESTIC_PROGRESS_FPS": "1",
        }
        if runtime:
            # The host's ssh and CA certificates take precedence, because an admin may have configured them.
            self.environment["PATH"] = f"{environment.get('PATH', os.defpath)}:{runtime}/bin"
            if not any(any(Path(each).glob("*")) for each in _CERTIFICATE_DIRECTORIES):
                self.environment.setdefault("SSL_CERT_FILE", f"{runtime}/ssl/cacert.pem")
        self._seen = self._cache / f"{self.directory_name}.repository"
        """A local file that stores the destination at which the repository was last opened, to detect a missing
        repository.
        """
        self.was_opened = self._seen.exists() and self._seen.read_text() == where
        """Whether an earlier command on this node has opened the repository."""
        self._request = self.requests.upload + self.requests.lost_snapshot
        self._request_file = self._cache / f"{self.destination_id}.request"
        self._new_meaning_marker = self._cache / f"{self.destination_id}.bucket"
        self._has_new_meaning = False
        """For an address with two meanings: whether it starts with a bucket, or is relative to the home directory."""
        self._hint = ""
        self._stall_s = stall_s
        self.destination = parse_destination(where)
        self.environment["RESTIC_REPOSITORY"] = self._login.url if self._login else self._build_repository_url(port)
        self._check_record = self._cache / f"{self.directory_name}.check"
        self.upload_record = self._cache / f"{self.destination_id}.upload"

    @property
    def is_requested(self) -> bool:
        """Whether a new cluster job or a user's command has started this run, and it hasn't opened the repository."""
        return self._request not in {"", read_text_or_empty(self._request_file)}

    def _build_repository_url(self, port: int | None) -> str:
        destination = self.destination
        if isinstance(destination, NodeDestination):
            password = (self._secrets / records.BACKUP_SERVER_SECRET).read_text().strip()
            return f"rest:http://{records.BACKUP_SERVER_USER}:{password}@{LOOPBACK}:{port}/{self.directory_name}/"
        if isinstance(destination, SftpDestination):
            self._ssh_arguments = self._build_ssh_arguments(destination)
            self.destination = destination = self._resolve_sftp(destination)
        else:
            self.destination = destination = self._resolve_s3(destination)
        return format_restic_repository(destination, self.directory_name)

    def _resolve_sftp(self, destination: SftpDestination) -> SftpDestination:
        """Use the absolute path of ``/./PATH`` or ``/~/PATH`` if 0.5.0 has created the repository there.

        Raises Unavailable if that is unknown, because a second repository would hide backups.
        """
        if (absolute := read_as_absolute(self._where)) is None:
            return destination
        if self.was_opened:
            self._has_new_meaning = self._new_meaning_marker.exists()
        else:
            self.environment["RESTIC_REPOSITORY"] = format_restic_repository(absolute, self.directory_name)
            process = self._run_with_timeout(self._stall_s, "cat", "config", "--no-lock", "-q")
            if process.code and process.is_repository_unreachable:
                raise self._explain_failure_to_open(process)
            is_denied = any("permission denied" in line for line in process.errors)
            self._has_new_meaning = bool(process.code) and (process.is_repository_missing or is_denied)
        return destination if self._has_new_meaning else absolute

    def _resolve_s3(self, destination: S3Destination) -> S3Destination:
        """Decide whether ``s3://NAME/PATH`` names a host or a bucket. A host of that name takes precedence.

        The decision is final once the repository was opened, so that a DNS failure can't redirect a backup.
        """
        bucket = read_as_bucket(self._where, self.environment)
        host = destination.server.partition("://")[2]
        if self.was_opened:
            self._has_new_meaning = self._new_meaning_marker.exists()
        else:
            self._has_new_meaning = bucket is not None and not _is_known_host(host)
            self._hint = "" if self._has_new_meaning or ":" in host else f"; {BUCKET_HINT}"
        return bucket if bucket is not None and self._has_new_meaning else destination

    def open_bookmarks(self, directory: Path) -> BookmarkStore:
        return BookmarkStore(directory, self._cache)

    def _build_ssh_arguments(self, destination: SftpDestination) -> list[str]:
        """Return the arguments of ssh for an SFTP server.

        Unless a known hosts file is provided, the server's host key is trusted on first use.
        """
        given, own = self._secrets / KNOWN_HOSTS, self._cache / "known_hosts"
        known = (self._prepare_ssh_file(given), "yes") if given.exists() else (own, "accept-new")
        arguments = ["-o", "BatchMode=yes", "-o", f"UserKnownHostsFile={known[0]}"]
        arguments += ["-o", f"StrictHostKeyChecking={known[1]}", "-o", "ServerAliveInterval=30"]
        arguments += ["-o", f"ConnectTimeout={round(STALL_S)}"]
        # Servers limit the rate and the number of logins, so a task's commands share one. A socket's path must be short.
        directory = os.open(".", os.O_RDONLY)
        files = [each.read_bytes() for each in (self._secrets / SSH_KEY, given) if each.exists()]
        identity = msgspec.json.encode((destination.user, destination.host, destination.port, files))
        socket_name = hashlib.sha256(identity).hexdigest()[:32]
        weakref.finalize(self, os.close, directory)
        arguments += ["-o", "ControlMaster=auto", "-o", f"ControlPersist={_SSH_IDLE_S}"]
        arguments += ["-o", f"ControlPath={_format_descriptor_path(directory)}/.ssh-{socket_name}"]
        if (self._secrets / SSH_KEY).exists():
            arguments += ["-i", self._prepare_ssh_file(self._secrets / SSH_KEY), "-o", "IdentitiesOnly=yes"]
        login = f"{destination.user}@{destination.host}" if destination.user else destination.host
        return [*arguments, "-p", str(destination.port), login, "-s", "sftp"]

    def _prepare_ssh_file(self, path: Path) -> str:
        """Return a path to keys that ssh accepts: plain text with a final newline, which others can't read."""
        content = _read_credential(path).encode() + b"\n"
        if content == path.read_bytes() and not path.stat().st_mode & 0o077:
            return str(path)
        descriptor = memfd_create(path.name)  # Keep the corrected copy off the disk.
        weakref.finalize(self, os.close, descriptor)
        os.fchmod(descriptor, 0o600)
        os.write(descriptor, content)
        return _format_descriptor_path(descriptor)

    def fingerprint_settings(self) -> str:
        """Return a hash of the key, the credentials, and the tags."""
        values = [(path.name, path.read_bytes()) for path in sorted(self._secrets.glob("*")) if path.is_file()]
        return hashlib.sha256(msgspec.json.encode((values, self.own_tag, self._extra_tags))).hexdigest()

    def build_ssh_command(self, *options: str) -> tuple[str, ...]:
        """Return a command that opens an SFTP session at the destination."""
        return ("ssh", *options, *self._ssh_arguments)

    def _build_command(self, arguments: Sequence[str], *ssh_options: str) -> tuple[str, ...]:
        unlocked = ("--no-lock",) if self.is_cluster and arguments[0] in _READ_COMMANDS else ()
        ssh = shlex.join(self.build_ssh_command(*ssh_options))
        options = ("-o", f"sftp.command={ssh}") if self._ssh_arguments else ()
        return (self._restic, *options, *unlocked, *arguments)

    def _start(self, arguments: Sequence[str], directory: Path | None = None) -> ResticProcess:
        if not self._ssh_arguments:
            return ResticProcess(self._build_command(arguments), self.environment, directory)
        # restic can exit before it has forwarded the reason that ssh failed, so ssh writes to a file in memory.
        log = os.fdopen(memfd_create("ssh-log"), errors="replace")
        command = self._build_command(arguments, "-E", _format_descriptor_path(log.fileno()))
        return ResticProcess(command, self.environment, directory, log)

    def run(self, *arguments: str, directory: Path | None = None) -> str:
        """Run restic and return its output; raises Unavailable or FailedPrecondition with the cause."""
        process = self._run_until_exit_or_stall(*arguments, directory=directory)
        if process.code:
            raise self._classify_failure(arguments[0], process)
        return "\n".join(process.output)

    def attempt(self, *arguments: str) -> ResticProcess:
        """Run restic, and return its process even if it fails. This doesn't wait for an outage to end."""
        return self._run_until_exit_or_stall(*arguments, is_urgent=True)

    @contextmanager
    def stream_restic_output(self, *arguments: str) -> Iterator[IO[bytes]]:
        """Run restic and yield its binary output; raises FailedPrecondition if restic fails."""
        command = self._build_command(arguments)
        with subprocess.Popen(
            command, env=self.environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE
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
            process = self._start(arguments, directory)
            process.wait(limit_s, may_continue)
            return process

        process = run_once()
        if process.code and process.is_repository_locked:
            # By default, restic removes the lock of another host only after 30 minutes.
            flags = ("--remove-all",) if arguments[0] == "backup" and self._may_break_lock(process) else ()
            self._run_with_timeout(self._stall_s, "unlock", "-q", *flags)
            return run_once()
        return process

    def _may_break_lock(self, blocked: ResticProcess) -> bool:
        """Return whether an upload is safe even if the lock's owner still runs, such as on a partitioned node.

        An exclusive lock means that no other upload is running. Of the commands that take one, only a prune deletes data.
        An admin's prune or repair has no marker, so a lock also remains while its owner refreshes it.
        """
        if not (self.is_cluster and blocked.is_repository_locked_exclusively) or blocked.lock_age_s < ABANDONED_LOCK_S:
            return False
        listing = self.list_all_snapshots()
        return not (listing.prune_markers or listing.is_partial)

    def prune(self, *flags: str) -> None:
        """Delete the data that no snapshot uses; raises a SwarmError."""
        if self._login is not None:
            self._login.request_prune()
            return
        if self.is_cluster and not self.list_all_snapshots().prune_markers:
            self._add_marker_snapshot(_PRUNING)
        self.run("prune", "-q", *flags)
        if self.is_cluster:
            self.delete_snapshots(self.list_all_snapshots().prune_markers)

    def redact_message(self, text: str) -> str:
        """Return a message for a task's status or log, where viewers must not see the cluster's destination."""
        return hide_destination(text, self._where) if self.is_cluster else text

    def _responds(self, limit_s: float) -> bool:
        return not self._run_with_timeout(limit_s, "cat", "config", "--no-lock", "-q").code

    def _run_with_timeout(self, limit_s: float, *arguments: str) -> ResticProcess:
        process = self._start(arguments)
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

    def open(self) -> SnapshotListing:
        """Return the snapshots, and create the repository if there has never been one; raises a SwarmError."""
        process = self._run_until_exit_or_stall(*_LIST, "--no-lock", is_urgent=True)
        listing = SnapshotListing([], [], [], is_partial=False)
        if process.code and process.is_repository_missing:
            if self.was_opened and not (self.is_requested or self.requests.lost_snapshot):
                step = "enable the backups again" if self._request else f"remove {self._seen} on the volume's node"
                raise Unavailable(
                    f"the repository of {self.name} is missing from {self._where}: check that its disk is mounted, or"
                    f" {step} to start a new repository"
                )
            process = self._run_until_exit_or_stall("init", "-q", is_urgent=True)
            if process.code and any("already contains" in each for each in process.errors):
                raise FailedPrecondition(f"the repository has lost its configuration: {self.format_restart_remedy()}")
            if process.code:
                raise self._classify_failure("init", process)
            print(f"created a new repository for {self.name}", flush=True)
        elif process.code:
            raise self._explain_failure_to_open(process)
        else:
            listing = self._parse_listing(process)
        if not self.was_opened:
            if self._has_new_meaning:
                write_atomic(self._new_meaning_marker, b"")
            else:
                self._new_meaning_marker.unlink(missing_ok=True)
            write_atomic(self._seen, self._where.encode())
        if self.is_requested:
            write_atomic(self._request_file, self._request.encode())
        return listing

    def format_restart_remedy(self) -> str:
        return f"to start it again, rename directory {self.directory_name} at the destination"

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
        process = self._start((*_LIST, "--no-lock"))
        limit_s = min(self._stall_s, PROBE_STALL_S)
        process.wait(limit_s, lambda _: not process.is_retrying and self._responds(limit_s))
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

    def list_all_snapshots(self, *flags: str) -> SnapshotListing:
        """Return every snapshot of the volume, including incomplete snapshots and markers; raises a SwarmError."""
        process = self._run_until_exit_or_stall(*_LIST, *flags, is_urgent=True)
        if process.code:
            raise self._classify_failure("snapshots", process)
        return self._parse_listing(process)

    def _parse_listing(self, process: ResticProcess) -> SnapshotListing:
        listed = msgspec.json.decode("".join(process.output), type=list[Snapshot] | None) or []
        return group_snapshots(listed, self.name, is_partial=any(map(_SKIPPED_SNAPSHOT.search, process.errors)))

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
        is_incremental = self.is_cluster or self.read_last_integrity_check().passed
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
            if self.is_cluster and not process.is_repository_unreachable:
                self.open()  # The job may have reused a listing, so this can be its first request.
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

    def mark_snapshot_complete(self, pending_id: str, tag: str) -> tuple[Snapshot, SnapshotListing]:
        """Accept a pending snapshot as a complete backup, and return it with the updated listing; raises a SwarmError."""
        # restic exits with code 0 even if it fails to remove the tag, so list the snapshots to verify the result.
        self._run_until_exit_or_stall("tag", "-q", "--remove", PENDING, "--add", tag, pending_id)
        listing = self.list_all_snapshots("--no-lock")
        accepted = _find_snapshot_by_id_prefix(listing.backups, pending_id)
        if accepted is None and (pending := _find_snapshot_by_id_prefix(listing.leftovers, pending_id)) is not None:
            self._add_marker_snapshot(f"{_COMPLETE}{pending.id},{tag}")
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
        options = ("--force", "--host", self.name + _MARKER_SUFFIX, "--tag", tag, "--time", _MARKER_TIME)
        with TemporaryDirectory() as directory:
            Path(directory, "marker").touch()
            self.run("backup", "-q", *options, "marker", directory=Path(directory))

    def read_last_integrity_check(self) -> _IntegrityCheckRecord:
        with suppress(FileNotFoundError, msgspec.DecodeError):
            record = msgspec.json.decode(self._check_record.read_bytes(), type=_IntegrityCheckRecord)
            if record.where == self._where:
                return record
        return _IntegrityCheckRecord()

    def is_restic_older(self, version: tuple[int, int]) -> bool:
        """Return whether restic's version is lower than ``version``, or unknown."""
        found = re.search(r"(\d+)\.(\d+)", self.run("version"))
        return found is None or (int(found[1]), int(found[2])) < version

    def is_damaged(self, listing: SnapshotListing) -> bool:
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
        process = self._run_until_exit_or_stall(
            "check", "-q", _READ_ALL if read_all else f"--read-data-subset={CHECK_SAMPLE_SIZE}"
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


def group_snapshots(listed: Sequence[Snapshot], name: str, *, is_partial: bool) -> SnapshotListing:
    own = sorted((each for each in listed if each.hostname == name), key=lambda each: each.created_at)
    markers = [(each.tags[0], each) for each in listed if each.hostname == name + _MARKER_SUFFIX and each.tags]
    verdicts = {records.CONSISTENT, records.INCONSISTENT}  # Another tag could change a backup's time or branch.
    recorded = {tag: tuple(verdicts.intersection(each.tags or ())) for tag, each in markers}
    for index, each in enumerate(own):
        if (added := recorded.get(_COMPLETE + each.id)) and PENDING in (each.tags or ()):
            own[index] = msgspec.structs.replace(each, tags=(*(each.tags or ()), *added))
    backups = [each for each in own if PENDING not in (each.tags or ()) or _COMPLETE + each.id in recorded]
    in_use = {_DAMAGED, *(_COMPLETE + each.id for each in backups)}
    unused = [each for tag, each in markers if tag.startswith(_COMPLETE) and tag not in in_use]
    return SnapshotListing(
        backups=backups,
        leftovers=[*(each for each in own if _COMPLETE + each.id not in in_use), *unused],
        damage_markers=[each for tag, each in markers if tag == _DAMAGED],
        is_partial=is_partial,
        prune_markers=tuple(each for tag, each in markers if tag == _PRUNING),
    )


def decode_path(destination: SftpDestination | S3Destination) -> str:
    """Return the directory that restic reads from the URL of ``format_restic_repository``."""
    return re.sub("^//", "/", posixpath.normpath(unquote(destination.path)))


def name_directory(data_key: str, name: str) -> str:
    """Return the directory of one of the cluster's repositories, which doesn't reveal its name."""
    return hmac.digest(data_key.encode(), f"repository:{name}".encode(), "sha256")[:16].hex()


def _format_descriptor_path(descriptor: int) -> str:
    """Return a path at which ssh can open a file of this process. ssh closes the descriptors that it inherits."""
    return f"{Path('/proc/self').resolve()}/fd/{descriptor}"


def _read_credential(path: Path) -> str:
    """Return a secret's text without the byte order mark, line endings, and white space that an editor has added."""
    return decode_bytes(path.read_bytes()).replace("\r\n", "\n").strip()


def _is_known_host(name: str) -> bool:
    try:
        socket.getaddrinfo(name, None)
    except socket.gaierror:  # systemd-resolved reports an unknown name without dots as a temporary failure.
        return False
    return True


def _find_snapshot_by_id_prefix(snapshots: Sequence[Snapshot], prefix: str) -> Snapshot | None:
    return next((each for each in snapshots if (each.original or each.id).startswith(prefix)), None)
