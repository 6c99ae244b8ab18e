"""Saves the SQLite databases that a release would delete, as archives on the client's computer.

Invariants:

- A database that the search found in a running task is saved before the task is replaced, or else the command stops.
  Only ``--drop-settings`` and the variable ``DISABLE_DATABASE_COPY`` let the command continue without the copy.
- An archive appears complete or not at all, only its owner can read it, and it is never overwritten. It is deleted only
  once its database has ``ARCHIVES_MAX`` newer ones.
- A command that a node runs for the dashboard writes nothing, because a task could fill that node's disk. There,
  and in its preview, only the variable lets the command continue, because swarmctl would save a copy.
"""

from __future__ import annotations

import asyncio
import hashlib
import io
import os
import posixpath
import shlex
import shutil
import tarfile
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import TYPE_CHECKING, Final

from swarmbus.client.connection import IN_NAME_OF, IN_NAME_OF_VARIABLE
from swarmbus.features.applications.workflows.data.carried_data import (
    COPY_TIMEOUT_S,
    download_path,
    format_manual_scripts,
)
from swarmbus.features.applications.workflows.data.unsaved_databases import (
    UnsavedDatabase,
    list_running_tasks,
    print_warning,
)
from swarmbus.features.releases.interface.planning import ServiceStep
from swarmbus.features.releases.interface.values import PlanAction, ReleaseStep
from swarmbus.kit.errors import FailedPrecondition, SwarmError
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.workloads.persistent_paths import find_app_directory, format_entry
from swarmbus.operations.context import Context
from swarmbus.operations.variables_record import fetch_variables

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

DISABLE_COPY: Final = "DISABLE_DATABASE_COPY"
ARCHIVES_MAX: Final = 5
ARCHIVE_BYTES_MAX: Final = 8 << 30


class _BoundedFile(io.BufferedWriter):
    """A file that takes at most ``ARCHIVE_BYTES_MAX``, and at most half of the free space."""

    def __init__(self, path: Path) -> None:
        super().__init__(io.FileIO(path, "w"))
        self._bytes_max = min(ARCHIVE_BYTES_MAX, shutil.disk_usage(path).free // 2)

    def write(self, data: ReadableBuffer, /) -> int:
        if self.tell() + memoryview(data).nbytes > self._bytes_max:
            raise FailedPrecondition(f"it is larger than the {self._bytes_max >> 20} MiB that a copy may take here")
        return super().write(data)


def select_replaced(
    found: Sequence[UnsavedDatabase], steps: Sequence[ReleaseStep | ServiceStep]
) -> list[UnsavedDatabase]:
    """Return the databases of the services that the steps change or remove."""
    changed = {each.name for each in steps if each.verb is not PlanAction.LEAVE}
    return [each for each in found if each.service.name in changed]


async def save_databases(
    context: Context,
    app: str,
    found: Sequence[UnsavedDatabase],
    *,
    carried: Sequence[str] = (),
    may_drop: bool | None = None,
    can_store: bool = True,
    is_dry_run: bool = False,
) -> None:
    """Save the databases of tasks that are about to be replaced. Raises FailedPrecondition, unless ``may_drop`` is set.

    ``carried`` has the persistent paths that get one task's version of a database. ``may_drop`` is None if the
    command has no ``--drop-settings``.
    """
    running = [(each, each.task) for each in found if each.task is not None]
    versions, note = Counter(each.path for each, _ in running), context.output.print_to_stderr
    lost = [(each, task) for each, task in running if versions[each.path] > 1 or not each.is_inside(carried)]
    # The flag also lets the copy to a volume fail, even if the user gave it to confirm something else.
    if not (endangered := running if may_drop else lost):
        return
    if lost:
        print_warning(
            context, [each for each, _ in lost], "a new task starts without that data", "such data from now on"
        )
    can_store = can_store and not _is_on_node()
    if (is_dry_run and can_store) or (await fetch_variables(context.client, app)).values.get(DISABLE_COPY) == "1":
        return
    may_drop = may_drop if can_store else None
    for database, task in endangered:
        subject = f"{database.path} of {database.service.name}"
        try:
            archive = await _save(context, database, task, can_store=can_store)
        except (SwarmError, OSError, tarfile.TarError) as reason:
            problem = f"cannot save a copy of {subject}: {str(reason) or 'the copy timed out'}"
            # A task that has exited has no data left, and must not block the release that fixes it.
            if not may_drop and any(x.id == task.id for x in await list_running_tasks(context, database.service)):
                error = FailedPrecondition(problem)
                retry = "; if the database was busy, run the command again" if can_store else ""
                error.add_note(f"no task was replaced{retry}")
                if may_drop is not None:
                    error.add_note("to continue without the copy, add --drop-settings")
                error.add_note(f"to discard such data from now on, run `swarmctl env set {app} {DISABLE_COPY}=1`")
                raise error from None
            note(f"warning: {problem}")
            continue
        if archive is None:
            note(f"warning: {subject} was not saved, because it no longer exists")
            continue
        note(f"saved {subject} on this computer as {archive}; anything that the task still writes is lost")
        if database.entry:
            command = _format_restore_command(database, archive)
            note(f"  hint: once the database is on a volume, to replace it with this copy, run `{command}`")


async def _save(context: Context, database: UnsavedDatabase, task: Task, *, can_store: bool) -> Path | None:
    """Return a new archive with a database and its journals, or None if the task has deleted the database."""
    if not can_store:
        raise FailedPrecondition("the dashboard stores no copies; run it with swarmctl on your computer")
    directory, (parent, name) = _create_directory(), posixpath.split(database.path)
    await asyncio.to_thread(_remove_abandoned, directory, context.clock.wall())
    # Each replica has its own database, and another cluster can have a service of the same name.
    key = f"{database.service.id} {task.slot or task.node_id} {database.path}"
    prefix = f"{database.service.name}-{hashlib.sha256(key.encode()).hexdigest()[:12]}-"
    with NamedTemporaryFile(dir=directory, prefix=prefix, suffix=".partial") as partial:
        with _BoundedFile(Path(partial.name)) as file:
            async with asyncio.timeout(COPY_TIMEOUT_S):
                await download_path(context, task.id, parent or ".", name, file)
        archive = await asyncio.to_thread(_keep_archive, Path(partial.name))
    for removed in await asyncio.to_thread(_remove_oldest, archive, prefix) if archive else ():
        context.output.print_to_stderr(f"removed {removed}, because only the newest {ARCHIVES_MAX} copies are kept")
    return archive


def _is_on_node() -> bool:
    """Return whether the web process runs this command. It sets the variable even for a caller with full access."""
    return IN_NAME_OF_VARIABLE in os.environ or bool(IN_NAME_OF.get())


def _remove_abandoned(directory: Path, now: float) -> None:
    """Remove the incomplete archives of commands that were killed."""
    for path in directory.glob("*.partial"):
        with suppress(OSError):
            if now - path.stat().st_mtime > 2 * COPY_TIMEOUT_S:
                path.unlink()


def _remove_oldest(newest: Path, prefix: str) -> list[Path]:
    removed = []
    with suppress(OSError):
        others = (x for x in newest.parent.glob("*.tar") if x.name.startswith(prefix) and x != newest)
        for path in sorted(others, key=lambda each: -each.stat().st_mtime_ns)[ARCHIVES_MAX - 1 :]:
            path.unlink()
            removed.append(path)
    return removed


def _create_directory() -> Path:
    state = Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")).absolute()
    (directory := state / "swarmbus/saved-databases").mkdir(mode=0o700, parents=True, exist_ok=True)
    return directory


def _keep_archive(partial: Path) -> Path | None:
    with tarfile.open(partial, "r:") as archive:
        if archive.next() is None:
            return None
    with partial.open("rb") as file:
        os.fsync(file.fileno())
    os.link(partial, complete := partial.with_suffix(".tar"))
    return complete


def _format_restore_command(database: UnsavedDatabase, archive: Path) -> str:
    name, is_absolute = database.service.name, database.path.startswith("/")
    entry = format_entry(database.path, is_file=True) if is_absolute else database.entry
    _, script = format_manual_scripts(find_app_directory(database.service.spec.task), entry)
    restore = f"swarmctl exec -i {name} sh -c {shlex.quote(script)} < {shlex.quote(str(archive))}"
    return f"{restore} && swarmctl service update --force {name}"
