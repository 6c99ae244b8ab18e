"""Restores an archive into a new data directory. A new server calls this, and so does the archiver's restore test.

PostgreSQL replays the WAL, which it reads from the archive through a shell script.

Invariants:

- The archive is only read, and its archiver may be running.
- A restore succeeds only if PostgreSQL reports that it replayed the planned position.
- The temporary server uses none of the backup's settings, and has only a socket inside its private data directory.
"""

from __future__ import annotations

import os
import shlex
import shutil
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import msgspec

from swarmbus.features.databases.core.archive_coverage import RestorePlan, plan_restore
from swarmbus.features.databases.core.archive_manifest import BaseBackup, History, format_lsn, parse_lsn
from swarmbus.features.databases.core.archive_timelines import format_timeline_history
from swarmbus.features.databases.programs.archive.base_backups import unpack_backup
from swarmbus.features.databases.programs.archive.files import (
    COMPRESSED,
    Archive,
    DamagedSegment,
    list_directory,
    require_free_space,
)
from swarmbus.features.databases.programs.archive.tools import Child, Tools
from swarmbus.features.databases.records import SUPERUSER, ArchiveOrigin
from swarmbus.kit.errors import DataLoss, FailedPrecondition, ResourceExhausted, Unavailable
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.files import make_directory, read_text_or_empty, sync_file_system
from swarmbus.kit.runtime.log import Log

STEP_TIMEOUT_S: Final = 24 * 3600.0
"""Limits each step whose duration grows with the database."""
_POLL_S: Final = 0.1
_ABANDONED_MAX: Final = 1000
"""Limits the work that a stray file with a high timeline causes."""
_FULL_DISK_BYTES: Final = 32 << 20
_SOCKET_DIRECTORY: Final = "/proc/self/cwd"
"""The data directory, for a process that runs in it. Its real path can be too long for a socket."""
_STATUS_LINE: Final = 7
"""The index of the line of postmaster.pid that pg_ctl reads to wait for a server."""
_CLIENT_VARIABLES: Final = {
    "PGHOST": _SOCKET_DIRECTORY,
    "PGPORT": "5432",
    "PGUSER": SUPERUSER,
    "PGDATABASE": "postgres",
    # These override whatever the owner of a database has set with ALTER DATABASE.
    "PGOPTIONS": "-c search_path=pg_catalog,pg_temp -c role=none -c default_transaction_read_only=off"
    " -c statement_timeout=0 -c lock_timeout=0 -c idle_session_timeout=0"
    " -c local_preload_libraries="
    # This disables event triggers.
    " -c session_replication_role=replica",
}
_log = Log("restore")


class DamagedBackup(DataLoss):
    backup_id = ""


class RestoredPosition(Value):
    lsn: str
    """The end of the last WAL record that was replayed."""
    committed_at: float
    """The Unix time of the last transaction that was replayed, or of the base backup if there was none."""


class _Replay(Value):
    is_in_recovery: bool
    lsn: str
    committed_at: float | None


def restore_archive(
    runtime: Path, archive: Path, target: Path, origin: ArchiveOrigin, work_dir: Path
) -> RestoredPosition:
    """Fill ``target``, which must be empty or absent, with a promoted data directory that was shut down cleanly.

    Raises Unavailable, ResourceExhausted, or OSError if another attempt may succeed, and any other SwarmError if not.
    A failure leaves ``target`` empty. A kill doesn't, so the caller must record the success before it uses the data.
    """
    tools = Tools(runtime)
    restore = Restore(tools, Archive(archive, tools), target, origin)
    make_directory(restore.target)
    if any(restore.target.iterdir()):
        raise FailedPrecondition(f"cannot restore into {target}: the directory is not empty")
    try:
        restore.copy_newest_intact_backup()
        with restore.replay(work_dir, shared_buffers="128MB") as position:
            restore.shut_down()
        for leftover in ("backup_label.old", "tablespace_map.old", "backup_manifest", "postmaster.opts"):
            (restore.target / leftover).unlink(missing_ok=True)
        sync_file_system(restore.target)  # The temporary server ran without fsync.
    except BaseException:
        _empty_directory(restore.target)
        raise
    finally:
        restore.close()
    return position


class Restore:
    """The steps of one restore. The constructor raises if the archive doesn't cover the origin."""

    def __init__(self, tools: Tools, archive: Archive, target: Path, origin: ArchiveOrigin) -> None:
        self._tools = tools
        self._archive = archive
        self.target = target.absolute()
        manifest = archive.read_manifest()
        self.plan: RestorePlan = plan_restore(manifest, archive.survey(manifest), origin)
        assert manifest.history is not None, "an archive with a base backup has a history"
        self._history: History = manifest.history
        self._backup = self.plan.backups[0]
        self._server: Child | None = None
        self._locks = ExitStack()
        self._client_variables = dict(_CLIENT_VARIABLES)
        if manifest.major_version >= 17:
            self._client_variables["PGOPTIONS"] += " -c transaction_timeout=0"
        version = tools.run("postgres", "--version", timeout_s=60).split()[2]
        if version.partition(".")[0] != str(manifest.major_version):
            raise FailedPrecondition(f"cannot restore PostgreSQL {manifest.major_version} with version {version}")

    def close(self) -> None:
        """Let the archiver delete the base backups that this restore has used."""
        self._locks.close()

    def copy_newest_intact_backup(self) -> None:
        for backup in self.plan.backups[:-1]:
            try:
                self.copy_backup(backup)
            except DataLoss as error:
                _log.warning("trying an older base backup", error=str(error))
                _empty_directory(self.target)
            else:
                return
        self.copy_backup(self.plan.backups[-1])

    def copy_backup(self, backup: BaseBackup) -> None:
        """Copy a base backup and verify the checksums of the copy. Raises DamagedBackup."""
        require_free_space(self.target, "the restore", backup.size_bytes)
        self._backup = backup
        try:
            # The copy can fill the archive's disk so far that the archiver deletes history.
            self._locks.enter_context(self._archive.lock_backup(backup))
            self._copy_and_verify(backup)
        except (DataLoss, FileNotFoundError) as cause:
            error = DamagedBackup(f"base backup {backup.id} is damaged or was deleted: {cause}")
            error.backup_id = backup.id
            raise error from None

    def _copy_and_verify(self, backup: BaseBackup) -> None:
        if backup.compressed_bytes:
            unpack_backup(self._tools, self._archive.locate_backup(backup), self.target)
        else:
            _copy_directory(self._archive.locate_backup(backup), self.target)
        with self._tools.start("pg_verifybackup", "--no-parse-wal", "--quiet", "--exit-on-error", self.target) as check:
            if not check.wait(STEP_TIMEOUT_S) or check.process.returncode < 0:
                raise Unavailable(f"the check of base backup {backup.id} was interrupted")
            if check.process.returncode:
                raise DataLoss(check.describe_failure())

    @contextmanager
    def replay(
        self,
        work_dir: Path,
        *,
        shared_buffers: str,
        is_confined: bool = False,
        watch: Callable[[], None] = lambda: None,
    ) -> Iterator[RestoredPosition]:
        """Replay the WAL, verify the position, and keep the promoted server running. ``watch`` can raise to abort.

        A confined server can write only to its data directory.
        """
        work_dir.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(prefix="replay-", dir=work_dir.absolute()) as scratch:
            settings = self._write_settings(Path(scratch), shared_buffers)
            # PostgreSQL reads these two from the data directory, whichever configuration file it is given.
            (self.target / "standby.signal").unlink(missing_ok=True)
            (self.target / "postgresql.auto.conf").write_text("")
            (self.target / "recovery.signal").touch()
            # SIGQUIT stops the server immediately, and unlike SIGKILL lets it release its shared memory.
            with self._tools.start(
                "postgres",
                "-D",
                self.target,
                *settings,
                variables={"PGPASSWORD": ""},
                stop_signal="QUIT",
                writable=self.target if is_confined else None,
            ) as self._server:
                self._wait_for_promotion(self._server, watch)
                yield self._verify_position()

    def run_client(self, program: str, *arguments: str) -> str:
        """Run a client of the temporary server as the superuser."""
        return self._tools.run(
            program, *arguments, timeout_s=STEP_TIMEOUT_S, directory=self.target, variables=self._client_variables
        )

    def query(self, statement: str) -> str:
        return self.run_client("psql", "-AtqXw", "-c", statement).strip()

    def shut_down(self) -> None:
        assert self._server is not None, "only a started server can shut down"
        self._server.process.send_signal(signal.SIGINT)
        if not self._server.wait(STEP_TIMEOUT_S) or self._server.process.returncode:
            raise Unavailable(f"the restored server did not shut down cleanly: {self._server.describe_failure()}")

    def _write_settings(self, scratch: Path, shared_buffers: str) -> list[str]:
        (scratch / "postgresql.conf").touch()
        (scratch / "pg_ident.conf").touch()
        (scratch / "pg_hba.conf").write_text(f"local all {SUPERUSER} trust\n")
        script = self._write_fetch_script(scratch)
        settings = {
            "config_file": scratch / "postgresql.conf",
            "ident_file": scratch / "pg_ident.conf",
            "hba_file": scratch / "pg_hba.conf",
            "listen_addresses": "",
            "port": _CLIENT_VARIABLES["PGPORT"],
            "unix_socket_directories": _SOCKET_DIRECTORY,
            "restore_command": f"/bin/sh {shlex.quote(str(script)).replace('%', '%%')} %f %p",
            "recovery_target_timeline": self._history.timeline if self._history.ancestors else "current",
            "recovery_target_action": "promote",
            "hot_standby": "off",
            "archive_mode": "off",
            "autovacuum": "off",
            "max_logical_replication_workers": "0",
            "shared_preload_libraries": "",
            "synchronous_standby_names": "",
            "logging_collector": "off",
            "log_line_prefix": "",
            "restart_after_crash": "off",
            "dynamic_shared_memory_type": "mmap",
            "shared_buffers": shared_buffers,
            "fsync": "off",
        }
        if self.plan.stop_at is not None:
            settings["recovery_target_time"] = datetime.fromtimestamp(self.plan.stop_at, UTC).isoformat(" ")
        return [f"--{name}={value}" for name, value in settings.items()]

    def _write_fetch_script(self, scratch: Path) -> Path:
        """Write PostgreSQL's ``restore_command``. Exit code 1 means the end of the WAL, and 127 aborts the replay."""
        # The last segment may be unfinished, so it has another name and can still change.
        last = self._history.format_segment(self.plan.last_segment)
        with (
            suppress(DamagedSegment),  # The script then fails, but only if the replay needs the segment.
            self._archive.open_segment(self._history, self.plan.last_segment) as source,
            (scratch / last).open("wb") as copy,
        ):
            shutil.copyfileobj(source, copy)
        if self._history.ancestors:
            (scratch / f"{self._history.timeline:08X}.history").write_text(format_timeline_history(self._history))
        # PostgreSQL gives the restored server the first timeline without a history file, which must not be an abandoned one.
        newest = max((int(path.name[:8], 16) for path in self._archive.list_all_wal_files()), default=0)
        for timeline in range(self._history.timeline + 1, min(newest, self._history.timeline + _ABANDONED_MAX) + 1):
            (scratch / f"{timeline:08X}.history").touch()
        # PostgreSQL tries the timelines from the newest, so it never requests a superseded file if the right one exists.
        after_last = self._history.format_segment(self.plan.last_segment + 1)[8:]
        streaming, wals = shlex.quote(str(self._archive.streaming)), shlex.quote(str(self._archive.wals))
        script = scratch / "fetch-wal"
        script.write_text(
            f"case $1 in ????????{after_last}) exit 1 ;; esac\n"
            f'case $1 in *.history) exec cat {shlex.quote(str(scratch))}/"$1" > "$2" 2> /dev/null ;; esac\n'
            f'for directory in {shlex.quote(str(scratch))} {streaming} {wals}/"${{1%????????}}"; do\n'
            '    [ -e "$directory/$1" ] && cat "$directory/$1" > "$2" && exit 0\n'
            "done\n"
            f'zstd -qdc "$directory/$1{COMPRESSED}" > "$2" && exit 0\n'
            "exit 127\n"
        )
        return script

    def _wait_for_promotion(self, server: Child, watch: Callable[[], None]) -> None:
        clock = SystemClock()
        deadline = clock.monotonic() + STEP_TIMEOUT_S
        while "ready" not in "".join(read_text_or_empty(self.target / "postmaster.pid").splitlines()[_STATUS_LINE:]):
            watch()
            if server.wait(_POLL_S):
                cause = server.describe_failure()
                if shutil.disk_usage(self.target).free < _FULL_DISK_BYTES:
                    raise ResourceExhausted(f"the disk filled up during the restore: {cause}")
                if server.process.returncode < 0:
                    raise Unavailable(f"the restore was killed by signal {-server.process.returncode}")
                raise DataLoss(f"PostgreSQL could not replay the archive's WAL: {cause}")
            if clock.monotonic() > deadline:
                raise Unavailable(f"the replay of the WAL did not finish within {STEP_TIMEOUT_S / 3600:g} hours")

    def _verify_position(self) -> RestoredPosition:
        # With a target time, PostgreSQL promotes the server only after it has read a later commit. Without one, it
        # treats a damaged record as the end of the WAL, which only the position reveals.
        replay = msgspec.json.decode(
            self.query(
                "select json_build_object('is_in_recovery', pg_is_in_recovery(), 'lsn', pg_last_wal_replay_lsn(),"
                " 'committed_at', extract(epoch from pg_last_xact_replay_timestamp()))"
            ),
            type=_Replay,
        )
        if replay.is_in_recovery:
            raise Unavailable("the restored server is still in recovery")
        if parse_lsn(replay.lsn) < self.plan.min_lsn:
            raise DataLoss(
                f"the restore stopped at WAL position {replay.lsn}, but it must reach {format_lsn(self.plan.min_lsn)}"
            )
        return RestoredPosition(lsn=replay.lsn, committed_at=replay.committed_at or self._backup.finished_at)


def _copy_directory(source: Path, target: Path) -> None:
    """Copy the files of a base backup with private modes, whichever modes they have in the archive."""
    for entry in list(os.scandir(source)):
        path = target / entry.name
        if entry.is_dir(follow_symlinks=False):
            path.mkdir(mode=0o700)
            _copy_directory(Path(entry.path), path)
        elif entry.is_file(follow_symlinks=False):
            shutil.copyfile(entry.path, path)
            path.chmod(0o600)
        else:
            raise DataLoss(f"{entry.path} is neither a file nor a directory")


def _empty_directory(directory: Path) -> None:
    for entry in list_directory(directory):
        if entry.is_dir(follow_symlinks=False):
            shutil.rmtree(entry.path, ignore_errors=True)
        else:
            Path(entry.path).unlink(missing_ok=True)
