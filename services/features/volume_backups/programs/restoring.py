"""The task of a restore job: selects a snapshot and restores it into a volume's directory.

Invariants:

- The volume gets the whole snapshot or nothing, and no existing data is overwritten or deleted.
- A database's consistent copy replaces its live files, unless the copy is left over from an earlier backup.
- A damaged or unreadable snapshot causes an error that names the newest intact one, which only the user can choose.
- A snapshot that may mix different moments always causes a warning or an error.
"""

from __future__ import annotations

import os
import stat
import subprocess
import tarfile
from collections.abc import Sequence
from math import inf
from pathlib import Path
from typing import Final

import msgspec

from swarmbus.features.volume_backups.core.branches import (
    TOKEN_LENGTH,
    Bookmark,
    Snapshot,
    bookmark_restore,
    group_branches,
    list_open_branches,
    mark_restore,
)
from swarmbus.features.volume_backups.core.snapshot_selection import (
    SELECTION,
    SET_ASIDE,
    SnapshotSelector,
    describe_fallback,
    list_fallbacks,
)
from swarmbus.features.volume_backups.programs import database_files
from swarmbus.features.volume_backups.programs.extended_attributes import may_lack_attributes, restore_attributes
from swarmbus.features.volume_backups.programs.restic import ResticRepository
from swarmbus.features.volume_backups.programs.restic_process import parse_json_line
from swarmbus.features.volume_backups.programs.uploading import write_task_message
from swarmbus.features.volume_backups.records import CONSISTENT, INCONSISTENT, PREFERS_DUMP, RESTORED_PATHS
from swarmbus.features.volume_backups.system_tasks import TESTED_VOLUME
from swarmbus.features.volume_backups.task_messages import (
    format_branch_choices,
    format_inconsistency,
    format_no_fallback,
)
from swarmbus.kit.errors import FailedPrecondition, NotFound
from swarmbus.kit.model.objects import SavedVolume
from swarmbus.kit.model.storage.volume_copies import RESTORING_PREFIX, RESULT, VOLUME_PATH_VARIABLE
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.runtime.files import make_directory, sync_directory, sync_file_system, write_atomic

_HOOK_MAX_S: Final = 24 * 3600.0
"""How long before a snapshot of an earlier release its ``before`` hook may have started."""
_FRESH_COPY_S: Final = 300.0
"""A copy that was written at most this long before a snapshot of an earlier release is from the same run."""
_FALLBACKS_MAX: Final = 30
"""The number of older snapshots that are read in search of an intact one."""
_CHUNK_BYTES: Final = 1 << 20


def run_restore_task(repository: ResticRepository, now: float, *, verify: bool, read_all: bool, has_dump: bool) -> None:
    """Restore the snapshot that the task's environment selects; raises a SwarmError."""
    wanted = msgspec.json.decode(os.environ[SELECTION], type=SnapshotSelector)
    # A restore test must not pass on a repository that is known to be damaged, so check such a repository first. A
    # regular restore skips that check in order to recover as much data as possible.
    if read_all or (TESTED_VOLUME in os.environ and repository.is_damaged(repository.list_all_snapshots())):
        repository.verify_all_data(now)
    directory = Path(os.environ[VOLUME_PATH_VARIABLE])
    bookmark = restore_snapshot(
        repository,
        directory,
        wanted,
        verify=verify,
        aside=os.environ.get(SET_ASIDE, ""),
        has_dump=has_dump,
        patterns=os.environ.get(RESTORED_PATHS, "").splitlines(),
    )
    # Record that the user has chosen this data, so that the volume's next backup reports no conflict.
    store = repository.open_bookmarks(directory)
    added = (bookmark, mark_restore(now, is_cluster=repository.is_cluster))
    replaced = {each.destination for each in added}
    store.write((*added, *(each for each in store.read() if each.destination not in replaced)))


def find_matching_snapshot(snapshots: Sequence[Snapshot], selection: SnapshotSelector, repository: str) -> Snapshot:
    """Return the snapshot that the user named, or the head of the branch that was open at the selected time.

    Raises NotFound if none matches, and FailedPrecondition with the choices if several do.
    """
    found = [each for each in snapshots if selection.matches_snapshot(each.id, each.created_at)]
    if not found:
        raise NotFound(f"cannot restore {selection}: repository {repository} has no such complete backup")
    if len(named := [each.id[:8] for each in found if selection.names(each.id)]) > 1:
        raise FailedPrecondition(f"the backup ID {selection} could mean {' or '.join(named)}: use the whole ID")
    if not selection.until:
        return found[-1]
    series = (each for each in snapshots if each.series == found[-1].series)
    branches = list_open_branches(series, max(selection.until, found[-1].created_at))
    if len(branches) == 1 and branches[0].head in found:
        return branches[0].head
    choices = (
        f"--at {each.head.id[:TOKEN_LENGTH]} ({'empty, ' if each.head.lineage.is_empty else ''}"
        f"{format_timestamp(each.head.created_at)}, on the branch since {format_timestamp(each.started_at)})"
        for each in branches
    )
    raise FailedPrecondition(format_branch_choices(choices))


def read_snapshot_file(repository: ResticRepository, snapshot_id: str, path: str) -> str:
    """Return a small text file of a snapshot. ``path`` is relative to the volume's root. Raises a SwarmError."""
    entries = map(parse_json_line, repository.run("ls", "--json", "-q", "--no-lock", snapshot_id, "/").splitlines())
    top = next((each["path"] for each in entries if each.get("type") == "dir"), "")
    return repository.run("dump", "-q", "--no-lock", snapshot_id, f"{top}/{path}")


def restore_snapshot(
    repository: ResticRepository,
    directory: Path,
    selection: SnapshotSelector,
    *,
    verify: bool,
    aside: str = "",
    has_dump: bool = False,
    patterns: Sequence[str] = (),
) -> Bookmark:
    """Restore a snapshot into a volume's directory, and return its bookmark; raises a SwarmError.

    The directory must be missing or empty, unless ``aside`` is set. In that case the directory is renamed to ``aside``
    after the whole snapshot is on disk. ``has_dump`` means that the backup's hook writes a dump, in whatever format.
    If there are ``patterns``, only the paths that match them are restored.
    """
    if not aside and directory.is_symlink():
        raise FailedPrecondition(f"cannot restore into {directory}, because it is a symbolic link: remove the link")
    if not aside and directory.exists() and any(directory.iterdir()):
        raise FailedPrecondition(f"{directory} is not empty: a backup is never restored over existing data")
    listing = repository.list_all_snapshots()
    snapshots = listing.backups
    if not any(selection.names(each.id) for each in snapshots):
        until = selection.until or inf
        older = [each for each in snapshots if each.created_at <= until]
        if listing.is_partial:
            raise _explain_damage(repository, "a snapshot is unreadable, and may be the requested one", older)
        if selection.after and not any(selection.after < each.created_at for each in older):
            raise _explain_damage(repository, f"{selection} is missing from the repository", older)
    try:
        snapshot = find_matching_snapshot(snapshots, selection, repository.name)
    except (NotFound, FailedPrecondition) as error:
        write_task_message(str(error))
        raise
    arriving = directory.with_name(f"{RESTORING_PREFIX}{directory.name}")
    _remove_directory(arriving)
    make_directory(arriving)
    try:
        # The --sparse flag exists only in restic 0.15 and later.
        sparse = ("--sparse",) if "--sparse" in repository.run("restore", "--help") else ()
        checked = ("--verify",) if verify else ()
        included = (f"--include=/*/{each}" for each in patterns)
        try:
            repository.run("restore", "-q", snapshot.id, "--target", str(arriving), *sparse, *checked, *included)
        except FailedPrecondition as error:
            if _is_intact(repository, snapshot):
                raise
            print(f"error: {error}", flush=True)
            older = [x for x in snapshots if x.series == snapshot.series and x.created_at < snapshot.created_at]
            damage = f"snapshot {snapshot.id[:8]} of {format_timestamp(snapshot.created_at)} is damaged"
            raise _explain_damage(repository, damage, older) from None
        top, *others = [*arriving.iterdir()] or [arriving / directory.name]
        if others or top.is_symlink() or not top.is_dir():
            raise FailedPrecondition(f"snapshot {snapshot.id[:8]} doesn't contain the directory of a volume")
        if not patterns and may_lack_attributes(repository, top):
            restore_attributes(repository, snapshot, arriving)
        warning = _prepare_databases(top, snapshot, has_dump=has_dump)
        # Use lexists, because the existing volume directory can be a symbolic link to a disk that has failed.
        _swap_in_restored_directory(
            top, directory, directory.with_name(aside) if aside and os.path.lexists(directory) else None
        )
    except (OSError, tarfile.TarError) as error:
        raise FailedPrecondition(f"cannot restore into {directory}: {error}") from None
    finally:
        _remove_directory(arriving)
    write_atomic(
        Path(os.environ[RESULT]), msgspec.json.encode((SavedVolume(id=snapshot.id[:8], at=snapshot.created_at),))
    )
    print(
        f"restored {repository.name} from snapshot {snapshot.id[:8]} of {format_timestamp(snapshot.created_at)}",
        flush=True,
    )
    if warning:
        write_task_message(warning)
        print(f"warning: {warning}", flush=True)
    branches = group_branches(each for each in snapshots if each.series == snapshot.series)
    return bookmark_restore(branches, snapshot, repository.destination_id)


def _is_intact(repository: ResticRepository, snapshot: Snapshot) -> bool:
    """Read all of a snapshot, which verifies its checksums. Raises a SwarmError if the repository doesn't respond."""
    try:
        with repository.stream_restic_output("dump", "-q", "--no-lock", snapshot.id, "/") as archive:
            while archive.read(_CHUNK_BYTES):
                pass
    except FailedPrecondition:
        repository.list_all_snapshots()
        return False
    return True


def _explain_damage(repository: ResticRepository, damage: str, older: Sequence[Snapshot]) -> FailedPrecondition:
    candidates = list_fallbacks(older)[:_FALLBACKS_MAX]
    if (intact := next((each for each in candidates if _is_intact(repository, each)), None)) is not None:
        message = describe_fallback(damage, intact)
    else:
        message = format_no_fallback(damage)
    write_task_message(message)
    return FailedPrecondition(message)


def _prepare_databases(top: Path, snapshot: Snapshot, *, has_dump: bool) -> str:
    """Put consistent copies in the place of live files, and return a warning if live files remain.

    Raises FailedPrecondition instead in a restore test, and if a service would start on them despite a dump.
    """
    tags, started_at, read_since = snapshot.tags or (), snapshot.started_at, snapshot.created_at
    since = read_since - _HOOK_MAX_S if started_at is None else started_at
    databases = database_files.find_databases(top, lambda status: status.st_mtime >= read_since)
    # Without the time of the hook, a copy may be a leftover, and so older than the files of a stopped database.
    copied = [each for each in databases if each.has_copy_since(since) and (started_at is not None or each.is_live)]
    live = [] if CONSISTENT in tags else [each for each in databases if each.is_live and each not in copied]
    warning = ""
    if CONSISTENT not in tags and INCONSISTENT not in tags:
        # Without either tag, nothing checked the files, and those of SQLite don't show whether they were in use.
        for each in databases:
            if each.engine != database_files.SQLITE or each.copy is None or each in copied:
                continue
            if each.has_copy_since(read_since - _FRESH_COPY_S):
                copied.append(each)
            else:
                warning = (
                    f"the copy {str(each.copy.relative_to(top))!r} was not used, because it is from "
                    f"{format_timestamp(each.copied_at)}. If the database was in use during the backup, check it "
                    "with `pragma integrity_check`"
                )
    # A file that changed while restic read it has its earlier time in the snapshot, so only the tag reveals that.
    if live or INCONSISTENT in tags:
        has_server = any(each.engine not in {database_files.SQLITE, database_files.REDIS} for each in live)
        dump = database_files.find_dump(top, since) if has_server else None
        files = (
            f"the files of {database_files.describe_databases(live, top)}" if live else "files from different moments"
        )
        warning = format_inconsistency(f"it has {files}, which can be corrupt after a restore")
        if dump is not None:
            warning += f", but it also has a dump in the file {str(dump.relative_to(top))!r}"
        if TESTED_VOLUME in os.environ or (os.environ.get(PREFERS_DUMP) and has_server and (dump or has_dump)):
            write_task_message(warning)
            raise FailedPrecondition(warning)
    # Replace nested databases first, because a base backup also has a copy of each file in the data directory.
    for each in sorted(copied, key=lambda each: each.path, reverse=True):
        database_files.replace_live_files(each)
        at = format_timestamp(each.copied_at)
        print(f"replaced the live {each.engine} files with the consistent copy of {at}", flush=True)
    return warning


def _swap_in_restored_directory(restored: Path, directory: Path, aside: Path | None) -> None:
    """Move a restored directory to the volume's path with one rename, after renaming the existing one to ``aside``."""
    mode = stat.S_IMODE(restored.stat().st_mode)
    # Make the directory writable, because a non-root user can't otherwise move it to another parent directory.
    restored.chmod(mode | stat.S_IWUSR)
    sync_file_system(directory.parent)
    if aside is not None:
        directory.rename(aside)
    try:
        restored.replace(directory)
    except OSError:
        if aside is not None:
            aside.rename(directory)
        raise
    directory.chmod(mode)
    sync_directory(directory.parent)
    if aside is not None:
        print(f"the old copy is now {aside}", flush=True)


def _remove_directory(directory: Path) -> None:
    # Make the tree writable first, because a restored snapshot can contain read-only directories.
    if os.geteuid() != 0 and directory.exists():
        subprocess.run(["chmod", "-R", "u+rwX", "--", str(directory)], check=False)
    subprocess.run(["rm", "-rf", "--one-file-system", "--", str(directory)], check=True)
