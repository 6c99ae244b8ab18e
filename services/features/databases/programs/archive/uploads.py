"""Tags each remote copy of an archive with its restorable periods, and skips an archive that can't be restored.

For a cluster job, this also identifies unchanged data, although heartbeats and dumps keep changing the files.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmbus.features.databases.core.archive_manifest import MANIFEST_FILE, decode_manifest
from swarmbus.features.databases.core.archive_progress import PROGRESS_AGE_MAX_S, PROGRESS_FILE, decode_progress
from swarmbus.features.databases.core.remote_copies import format_periods_tag, parse_copy_tags
from swarmbus.features.databases.programs.archive.files import describe_archive, list_segment_files
from swarmbus.features.databases.records import Engine
from swarmbus.features.databases.task_contract import APPEND_DIRECTORY, Period
from swarmbus.features.volume_backups.programs.upload_plans import UploadPlan, read_job_settings
from swarmbus.features.volume_backups.records import RESTIC_RUNTIME
from swarmbus.kit.errors import DataLoss
from swarmbus.kit.model.storage.volume_copies import HOOK_STARTED_FILE, RESULT
from swarmbus.kit.runtime.clock import SystemClock

_MANIFEST_BYTES_MAX: Final = 16 << 20
_TIMESTAMP_STEP_S: Final = 2.0
"""The coarsest resolution of a file's times."""
_SKIPPED: Final = UploadPlan(skip_reason="the archive has no complete base backup yet")


def plan_upload(directory: Path, environment: Mapping[str, str]) -> UploadPlan:
    settings = read_job_settings(environment)
    tags = parse_copy_tags(settings.tags)
    if tags is None:
        return UploadPlan()
    if tags.engine is Engine.VALKEY:
        return _plan_dump(directory, environment) if settings.run.upload else UploadPlan()
    try:
        manifest = decode_manifest(_read_regular_file(directory / MANIFEST_FILE))
    except FileNotFoundError:
        return _SKIPPED
    if not manifest.backups:
        return _SKIPPED
    if settings.run.upload:
        return _plan_from_progress(directory)
    # The job runs as the node's user, so it must not give an operator's WAL to PostgreSQL's tools.
    if tags.is_confined:
        now = SystemClock().wall()
        estimate = Period(start=max(0.0, min(now, manifest.backups[0].finished_at)), end=now)
        return UploadPlan(tags=(format_periods_tag((estimate,)),))
    periods = describe_archive(Path(environment[f"SWARMBUS_RUNTIME_{RESTIC_RUNTIME.upper()}"]), directory).periods
    return UploadPlan(tags=(format_periods_tag(periods),)) if periods else _SKIPPED


def _plan_from_progress(directory: Path) -> UploadPlan:
    """Use what the archiver has found, because a cluster job's runtime has no program that reads WAL."""
    progress, written_at = None, 0.0
    with suppress(FileNotFoundError):
        written_at = (directory / PROGRESS_FILE).lstat().st_mtime
        progress = decode_progress(_read_regular_file(directory / PROGRESS_FILE))
    now = SystemClock().wall()
    if progress is None:  # The file is missing or malformed, which must not stop the backups.
        return UploadPlan(as_of=min(now, _find_last_write(directory)))
    if not progress.periods:
        return _SKIPPED
    is_current = abs(now - written_at) < PROGRESS_AGE_MAX_S
    return UploadPlan(
        tags=(format_periods_tag(progress.periods),),
        fingerprint=progress.fingerprint if progress.fingerprint and is_current else None,
        as_of=min(now, progress.as_of),
    )


def _find_last_write(archive: Path) -> float:
    times = []
    for entry in list_segment_files(archive / "server/streaming"):
        with suppress(FileNotFoundError):
            times.append(entry.stat(follow_symlinks=False).st_mtime)
    return max(times, default=(archive / MANIFEST_FILE).lstat().st_mtime)


def _plan_dump(directory: Path, environment: Mapping[str, str]) -> UploadPlan:
    """Identify Valkey's data by its append-only files, unless they may have a write that the hook's dump lacks."""
    try:
        dumped_at = Path(environment[RESULT]).with_name(HOOK_STARTED_FILE).stat().st_mtime
        paths = (*directory.iterdir(), *(directory / Engine.VALKEY / APPEND_DIRECTORY).iterdir())
        files = {each: each.lstat() for each in paths if each != directory / Engine.VALKEY}
    except OSError:  # A stopped server has no hook, and a running one can replace its files.
        return UploadPlan()
    if any(each.st_ctime > dumped_at - _TIMESTAMP_STEP_S for each in files.values()):
        return UploadPlan(fingerprint="")
    return UploadPlan(fingerprint=repr(sorted((x.name, s.st_ino, s.st_size, s.st_ctime_ns) for x, s in files.items())))


def _read_regular_file(path: Path) -> bytes:
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
            raise DataLoss(f"the archive's {path.name} is not a regular file")
        return file.read(_MANIFEST_BYTES_MAX)
