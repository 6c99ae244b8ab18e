"""Chooses the files that a backup uploads, so that its snapshot is one instant (docs/internals/design/0049).

Invariants:

- A snapshot counts as one instant only after a check of the files' timestamps, even if their writers were paused.
- A volume's writers pause at most once in ``PAUSE_INTERVAL_S``, across all jobs, unless a user requests a pause.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from enum import Enum, auto
from pathlib import Path
from typing import Final, NamedTuple, Protocol

import msgspec

from swarmbus.features.volume_backups.core.instants import Entry
from swarmbus.features.volume_backups.programs import change_detection
from swarmbus.features.volume_backups.programs.database_files import list_copied_paths
from swarmbus.features.volume_backups.programs.staging import StagedCopy, locate_staging, open_staged_copy
from swarmbus.features.volume_backups.programs.staging_rounds import StagingRounds
from swarmbus.features.volume_backups.programs.volume_scans import scan_volume
from swarmbus.features.volume_backups.task_messages import ALREADY_PAUSED
from swarmbus.kit.model.storage import volume_copies
from swarmbus.kit.model.storage.volume_copies import PAUSE_INTERVAL_S, Pause
from swarmbus.kit.runtime.clock import SystemClock, poll_blocking
from swarmbus.kit.runtime.files import read_text_or_empty

START_JITTER_S: Final = 20.0
"""The runs of an hourly schedule can start this much less than an hour apart."""
AGENT_TIMEOUT_S: Final = 60.0
"""How long to wait for a pause. The agent may be restarting, or changing an application's version."""
_STAGED_ATTEMPTS: Final = 2
_POLL_S: Final = 0.005
_CLOCK: Final = SystemClock()


class Request(Enum):
    """The reason for a run."""

    SCHEDULE = auto()
    COMMAND = auto()
    """A user wants the data of now."""
    PAUSE = auto()
    """A user also permits a pause."""


class Run(NamedTuple):
    volume: Path
    copies_dir: Path
    task_dir: Path
    started_at: float
    """The start of the ``before`` hook, or else of the job."""
    request: Request
    hook: str
    previous_at: float
    """The time of the repository's newest snapshot."""
    can_keep_previous: bool
    """Whether that snapshot is one instant of this volume."""


class Uploader(Protocol):
    def upload(self, directory: Path, at: float) -> None:
        """Store a pending snapshot. ``at`` is the instant of a staged copy, and otherwise 0."""

    def discard(self) -> None:
        """Delete the pending snapshot."""


class Outcome(NamedTuple):
    is_earlier: bool = False
    """Whether the snapshot is from before this run. Without a pending one, it is the repository's newest."""
    problem: str = ""
    """The reason that the snapshot may mix different moments."""


class _NoInstant(Exception):
    """The staged copy has no instant. The message completes a sentence about the volume."""


def upload_instant(run: Run, uploader: Uploader) -> Outcome:
    """Upload the best snapshot that the limits on pauses allow; raises a SwarmError or OSError."""
    staging_dir = locate_staging(run.volume, run.copies_dir)
    covered = list_copied_paths(run.volume, run.started_at) if run.hook else set()
    is_changing = (staging_dir / volume_copies.STAGING_COPY).exists() and _may_pause(run, staging_dir)
    if (covered or not is_changing) and _upload_if_still(run, uploader, covered):
        return Outcome()
    try:
        with open_staged_copy(run.volume, staging_dir) as staged:
            if (
                run.request is Request.SCHEDULE
                and not _may_pause(run, staging_dir)
                and _reuse_instant(run, staged, uploader)
            ):
                return Outcome(is_earlier=True)
            for _ in range(_STAGED_ATTEMPTS):
                _update_copy(run, staged, staging_dir)
                if _upload_copy(staged, uploader):
                    return Outcome()
                run = run._replace(request=Request.COMMAND)  # A request permits only one pause.
        problem = "the disk lacks the space for a copy of all files"
    except _NoInstant as error:
        problem = str(error)
    except OSError as error:
        problem = f"they cannot be copied first: {error.strerror or error}"
    uploader.upload(run.volume, 0.0)
    return Outcome(problem=problem)


def _upload_if_still(run: Run, uploader: Uploader, covered: Collection[str]) -> bool:
    """Upload the live files, unless they change. A hook has copied the ``covered`` paths, so they may."""

    def scan() -> dict[str, Entry] | None:
        with suppress(OSError):
            entries = scan_volume(run.volume, {}).entries
            return {path: entry for path, entry in entries.items() if not _is_covered(path, entry, covered)}
        return None

    before = scan()
    change_detection.settle_timestamps(run.volume)
    if before is None or scan() != before:
        return False
    uploader.upload(run.volume, 0.0)
    if not (is_still := scan() == before):
        uploader.discard()
    return is_still


def _is_covered(path: str, entry: Entry, covered: Collection[str]) -> bool:
    """A directory changes with its covered entries. Its other entries show their own changes."""
    if not covered:
        return False
    return entry.is_directory or any(Path(path).is_relative_to(each) for each in covered)


def _reuse_instant(run: Run, staged: StagedCopy, uploader: Uploader) -> bool:
    """Upload the instant of the volume's other job, or keep this job's last one. Return False if neither will do."""
    is_recent = abs(run.started_at - staged.index.at) < PAUSE_INTERVAL_S
    if (
        is_recent
        and staged.index.at > run.previous_at
        and staged.index.hook == run.hook
        and _upload_copy(staged, uploader)
    ):
        return True
    # A hook's new output must be uploaded, because it may exist nowhere else.
    return run.can_keep_previous and not run.hook and abs(run.started_at - run.previous_at) < PAUSE_INTERVAL_S


def _upload_copy(staged: StagedCopy, uploader: Uploader) -> bool:
    if not staged.has_instant():
        return False
    uploader.upload(staged.directory, staged.index.at)
    if not (is_intact := staged.has_instant()):
        uploader.discard()
    return is_intact


def _update_copy(run: Run, staged: StagedCopy, staging_dir: Path) -> None:
    """Give the copy an instant of now; raises _NoInstant or OSError."""
    if not (run.volume.stat().st_ctime_ns % 10**9 or run.volume.stat().st_mtime_ns % 10**9):
        raise _NoInstant("their file system has no exact timestamps")
    rounds, at = StagingRounds(staged), 0.0
    try:
        at = rounds.run_unpaused() or _run_paused_round(run, rounds, staging_dir)
    except _NoInstant:
        staged.finish_update(0.0, "")
        raise
    staged.finish_update(at, run.hook)


def _locate_pause_record(staging_dir: Path) -> Path:
    """Return the file with the problem of the last pause, if it had one. Its time is the start of that run."""
    return staging_dir / "paused"


def _may_pause(run: Run, staging_dir: Path) -> bool:
    with suppress(FileNotFoundError):
        age_s = abs(run.started_at - _locate_pause_record(staging_dir).stat().st_mtime)
        return run.request is Request.PAUSE or age_s >= PAUSE_INTERVAL_S - START_JITTER_S
    return True


def _run_paused_round(run: Run, rounds: StagingRounds, staging_dir: Path) -> float:
    record = _locate_pause_record(staging_dir)
    if not _may_pause(run, staging_dir):
        raise _NoInstant(read_text_or_empty(record) or ALREADY_PAUSED)

    def write_record(problem: str) -> None:
        record.write_text(problem)
        os.utime(record, (run.started_at, run.started_at))

    write_record("")  # A job that is killed during its pause must not allow another one.
    at, problem = 0.0, "a pause is too short to copy their last changes"
    with _pause_writers(run.task_dir) as (pause, is_paused), suppress(TimeoutError):
        if pause is None or pause.error:
            problem = f"their tasks cannot be paused: {pause.error if pause else 'the agent did not respond'}"
        elif (found := rounds.run_paused(pause.ends_at)) and is_paused():
            at = found
        elif is_paused():
            problem = f"{min(rounds.conflicts) or '.'!r} changed even during a pause"
        elif _CLOCK.monotonic() < pause.ends_at:
            problem = ALREADY_PAUSED  # The agent has restarted, so another pause can succeed.
    write_record("" if at else problem)
    if pause is None or not (pause.tasks or pause.error):
        record.unlink()  # No task has noticed this pause.
    if not at:
        raise _NoInstant(problem)
    print("paused the volume's tasks to copy their last changes", flush=True)
    return at


@contextmanager
def _pause_writers(task_dir: Path) -> Iterator[tuple[Pause | None, Callable[[], bool]]]:
    """Have the agent pause the volume's writers. Yield any reply, and a function that returns whether they are paused."""
    request, reply = task_dir / volume_copies.PAUSE_REQUEST_FILE, task_dir / volume_copies.PAUSE_FILE
    pause = None
    reply.unlink(missing_ok=True)
    request.touch()
    try:
        for _ in poll_blocking(AGENT_TIMEOUT_S, _POLL_S):
            with suppress(FileNotFoundError):
                pause = msgspec.json.decode(reply.read_bytes(), type=Pause)
                break
        yield pause, lambda: pause is not None and reply.exists() and _CLOCK.monotonic() < pause.ends_at
    finally:
        request.unlink(missing_ok=True)
        reply.unlink(missing_ok=True)
