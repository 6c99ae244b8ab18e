"""Manages tasks that copy a volume while other tasks use it, such as backups.

The task's driver runs a feature's copy command, and a ``VolumeCopyController`` wraps the driver's
controller. A backup can define two hooks, which are shell commands that run inside the task that uses the volume. The
``before`` hook runs before the copy starts, and the ``after`` hook runs when the copy exits.

Invariant: once the ``before`` hook has started, the ``after`` hook runs, even if the copy fails or the agent or node
restarts. A marker file in ``worker/copies`` records that the ``after`` hook is due until it has run. A background
copy (``is_background_copy``) that is being stopped doesn't wait for a task in which to run the hook.

A background copy without hooks starts no process while its volume is unchanged (``unchanged_volumes.py``).

A backup of a changing volume can request a pause of the volume's writers (``volume_copy_pauses.py``).

A backup with the ``stop`` option requires that the volume's writers are stopped, and the dispatcher stops them when the
backup task reaches STARTING. The backup repository is therefore tested earlier, in ``prepare``, so that an unreachable
destination rejects the task before anything is stopped.

A restore, a move, and a backup with ``stop`` need exclusive access to the volume. If a foreign container or process uses
it, they fail instead of waiting, because a service may be stopped until they finish.
"""

from __future__ import annotations

import asyncio
import shutil
from asyncio.subprocess import DEVNULL
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import msgspec

from swarmbus.agent.core.driver_results import Exit, Handle, Observed
from swarmbus.agent.core.task_bundle import TaskBundle
from swarmbus.agent.core.volume_locks import WritableLocation
from swarmbus.agent.drivers import api
from swarmbus.agent.drivers.process.task import ProcessController
from swarmbus.agent.shell.foreign_writers import POLL_INTERVAL_S, ForeignWriterDetector
from swarmbus.agent.shell.local_volumes import LocalVolumeTracker
from swarmbus.agent.shell.staged_copies import remove_unused_copies
from swarmbus.agent.shell.unchanged_volumes import FinishedCopy, fingerprint_tree
from swarmbus.agent.shell.volume_copy_pauses import WriterPauses
from swarmbus.kit.bus.reconnect import BackOff
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.logs import LogOptions
from swarmbus.kit.model.objects import SavedVolume
from swarmbus.kit.model.specs import VolumeCopy
from swarmbus.kit.model.states import LogStream
from swarmbus.kit.model.storage import volume_copies
from swarmbus.kit.model.storage.local_volumes import get_volume_key
from swarmbus.kit.model.task_declarations import RestoreTask
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.files import make_directory, write_atomic
from swarmbus.kit.runtime.host.system_commands import run_program
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner

HOOK_TIMEOUT_S: Final = 24 * 3600.0
"""Timeout for a hook. Dumping a large database can take hours."""
AFTER_TIMEOUT_S: Final = 600.0
"""How long the ``after`` hook is retried while the task that uses the volume is unavailable, such as during a restart."""
AFTER_FAILURES_MAX: Final = 3
"""The ``after`` hook isn't retried once it has exited with an error this many times."""
PREFLIGHT_S: Final = 180.0
"""Timeout for testing a repository. The backup command's own timeouts are shorter."""
OUTPUT_BYTES_MAX: Final = 16 << 10
"""Number of bytes that are logged from the end of a hook's standard output, and likewise of its standard error."""
ERROR_CHARACTERS_MAX: Final = 500
"""Number of characters from the end of a failed hook's output that are included in the task's error."""
RETRY_MAX_S: Final = 30.0
CHECK_INTERVAL_S: Final = 0.2
"""How often to check whether a backup has read its volume, or has requested a pause."""
CLEANUP_INTERVAL_S: Final = 60.0
_AFTER: Final = "after"
_CLONE: Final = "clone"
_RESULT: Final = "saved.json"
_UNCHANGED: Final = "unchanged"
_CACHE: Final = "cache"

FindUser = Callable[[VolumeCopy], Awaitable[tuple[str, api.Controller] | None]]
"""Returns the name and controller of a running task that uses a volume."""


class VolumeCopyContext:
    """State that a node's volume copy tasks share."""

    def __init__(
        self,
        worker_dir: Path,
        volumes: LocalVolumeTracker,
        find_user: FindUser,
        on_read: Callable[[], None],
        foreign_writers: ForeignWriterDetector,
        pauses: WriterPauses,
    ) -> None:
        """``on_read`` is called when a backup has finished with its volume, so that other tasks may write to it again."""
        self._directory = worker_dir / "copies"
        self.volumes = volumes
        self.find_user = find_user
        self.on_read = on_read
        self.foreign_writers = foreign_writers
        self.pauses = pauses
        self.finished: dict[str, FinishedCopy] = {}
        """The last background copy of each service, unless it failed."""
        self.log = Log("copies")

    async def clean_up_periodically(self) -> None:
        """Delete the staged copies that backups no longer need, and resume any task that is still paused."""
        while True:
            await asyncio.sleep(CLEANUP_INTERVAL_S)
            await self.pauses.resume_leftovers()
            self.finished = {
                key: each for key, each in self.finished.items() if not each.is_expired(SystemClock().wall())
            }
            try:
                await asyncio.to_thread(remove_unused_copies, self._directory, SystemClock().wall())
            except OSError as error:
                self.log.warning("failed to remove staged copy", reason=str(error))

    async def volume_path(self, copied: VolumeCopy) -> Path:
        """Return the path of a volume, or the path where a new one will be created. Raises Rejected."""
        key = get_volume_key(copied)
        path = await self.volumes.find(key, create=copied.is_new, while_unused=_needs_exclusive_access(copied))
        if not copied.is_new and await self.volumes.is_absent(key):
            raise api.Rejected(f"volume {key.name} is missing on this node: an empty one has taken its place")
        return path

    def with_copy_environment(self, bundle: TaskBundle, source_dir: Path) -> TaskBundle:
        """Return the bundle with environment variables for the source directory, result file, and cache."""
        paths = {
            volume_copies.VOLUME_PATH_VARIABLE: source_dir,
            volume_copies.RESULT: self.get_task_file_path(bundle.id, _RESULT),
            volume_copies.CACHE: self._directory / _CACHE,
        }
        env = (*bundle.container.env, *(f"{name}={path}" for name, path in paths.items()))
        return replace(bundle, container=msgspec.structs.replace(bundle.container, env=env))

    def get_task_file_path(self, task_id: str, name: str) -> Path:
        return self._directory / task_id / name

    def has_finished_reading_volume(self, task_id: str) -> bool:
        """Return whether a backup has finished with its volume, because it has a clone or has read all data."""
        return any(
            self.get_task_file_path(task_id, name).exists() for name in (_CLONE, volume_copies.READ_FILE, _RESULT)
        )


class VolumeCopyController:
    """Controls a task that copies a volume."""

    def __init__(
        self,
        inner: api.Controller,
        bundle: TaskBundle,
        copied: VolumeCopy,
        copies: VolumeCopyContext,
        *,
        is_background: bool,
    ) -> None:
        self._id = bundle.id
        self._bundle = bundle
        self._copy = copied
        self._inner = inner
        self._copies = copies
        self._after_marker = copies.get_task_file_path(self._id, _AFTER)
        self._clone = copies.get_task_file_path(self._id, _CLONE)
        """A symbolic link to the reflink clone of the volume, which exists only if the backup reads from a clone."""
        self._unchanged_marker = copies.get_task_file_path(self._id, _UNCHANGED)
        """Exists if the task has the result of an earlier copy, and needs no process."""
        self._run: FinishedCopy | None = None
        """The record that the next copy is compared with if this one succeeds."""
        self._on_progress: Callable[[str], None] = lambda _: None
        self._conflict = ""
        """The error about a foreign container that started to use the volume during the copy."""
        self._is_background = is_background
        self._is_canceled = False
        self._is_stopping = False

    async def cancel(self) -> None:
        """Stop reading a volume that is about to be removed, so that no snapshot has only a part of its files."""
        self._is_canceled = True
        with suppress(api.TaskGone):
            await self._inner.terminate()

    async def update(self, bundle: TaskBundle) -> None:
        self._bundle = bundle

    async def prepare(self) -> None:
        await self._require_exclusive_access()
        source_dir = await self._copies.volume_path(self._copy)
        make_directory(self._after_marker.parent)
        if await self._reuse_last_copy(source_dir):
            return
        # Ignore AlreadyPrepared, which occurs if an earlier agent process prepared the task and then restarted during
        # the repository check below.
        with suppress(api.AlreadyPrepared):
            await self._inner.prepare()
        # Check before the service stops. Otherwise, an unreachable destination keeps the service down.
        if self._copy.stop and self._copy.is_backup:
            await self._check_repository_usable(source_dir)

    async def _reuse_last_copy(self, source_dir: Path) -> bool:
        """Adopt the result of the service's last copy if the volume is unchanged, and return whether it is."""
        if not self._is_background or self._copy.before or self._copy.after or self._copy.stop:
            return False
        started_at, service_id = SystemClock().wall(), self._bundle.task.service_id
        self._run = FinishedCopy(self._bundle.spec, await asyncio.to_thread(fingerprint_tree, source_dir), started_at)
        last = self._copies.finished.get(service_id)
        if last is None or not last.covers(self._run):
            self._copies.finished.pop(service_id, None)
            return self._is_unchanged()  # The agent may have restarted during this step.
        self._copies.get_task_file_path(self._id, _RESULT).write_bytes(msgspec.json.encode(last.saved))
        self._copies.get_task_file_path(self._id, volume_copies.MESSAGE_FILE).write_text(last.warning)
        self._unchanged_marker.touch()
        return True

    def _is_unchanged(self) -> bool:
        return self._is_background and self._unchanged_marker.exists()

    async def _find_conflict(self, *, is_quick: bool = False) -> str:
        """Return an error about a foreign user of the volume, or an empty string."""
        volume = WritableLocation(self._copy.engine, self._copy.name)
        found = await self._copies.foreign_writers.find(
            volume, self._id, counts_readers=self._copy.is_new, is_quick=is_quick
        )
        return "" if found is None else found.copy_error

    async def _require_exclusive_access(self) -> None:
        if _needs_exclusive_access(self._copy) and (conflict := await self._find_conflict()):
            raise api.Failed(conflict)

    async def _stop_on_conflict(self) -> None:
        """Stop the copy if a foreign container starts to use the volume before the copy has finished with it."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            conflict = await self._find_conflict(is_quick=True)
            if self._copies.has_finished_reading_volume(self._id):
                return
            if conflict:
                self._conflict = conflict
                await self._inner.shutdown(POLL_INTERVAL_S)
                return

    async def _check_repository_usable(self, source_dir: Path) -> None:
        """Verify that the repository is usable; raises Failed."""
        if not isinstance(self._inner, ProcessController):
            return
        self._on_progress("checking the backup destination")
        await self._inner.update(self._copies.with_copy_environment(self._bundle, source_dir))
        try:
            code, output = await _run_to_exit(self._inner.start_preflight_command(volume_copies.PREFLIGHT), PREFLIGHT_S)
        except TimeoutError:
            raise api.Failed(f"the backup destination did not respond within {PREFLIGHT_S:g} seconds") from None
        if code != 0:
            raise api.Failed(self._read_task_message() or _collapse_to_one_line(output), Exit(code=code))

    async def start(self) -> Handle:
        """Run the ``before`` hook unless the copy is already running, and then start the copy.

        If the volume's writers are stopped and the file system supports clones, the copy reads from a clone.
        """
        if self._is_unchanged():
            return Handle(b"")
        try:
            await self._inner.inspect()
        except api.TaskGone:
            await self._require_exclusive_access()
            source_dir = await self._copies.volume_path(self._copy)
            needs_user = self._copy.before or self._copy.after
            is_unused = needs_user and await self._copies.find_user(self._copy) is None
            # A background copy also covers stopped services and removed stacks, whose files are at rest.
            has_hooks = not (self._is_background and is_unused)
            if has_hooks and self._copy.before and not self._after_marker.exists() and is_unused:
                # Fail immediately, without waiting to run the `after` hook. The `before` hook hasn't run, so there is
                # nothing to undo.
                raise api.Failed(
                    f"before: no running task uses volume {self._copy.name}, so the backup hook cannot run"
                ) from None
            if has_hooks and self._copy.after:
                write_atomic(self._after_marker, b"")
            if has_hooks and self._copy.before:
                self._copies.get_task_file_path(self._id, volume_copies.HOOK_STARTED_FILE).write_text(self._copy.before)
                try:
                    output = await self._run_hook("before", self._copy.before)
                except api.Failed:
                    await self._run_after_hook()
                    raise
                logged = "".join(f"before: {line}\n" for line in output.splitlines())
                self._copies.get_task_file_path(self._id, volume_copies.HOOK_OUTPUT_FILE).write_text(logged)
            if self._copy.stop and not self._copy.moves_to:
                source_dir = await self._clone_directory(source_dir)
            await self._inner.update(self._copies.with_copy_environment(self._bundle, source_dir))
        if self._is_canceled:
            raise api.Failed(f"volume {self._copy.name} is being removed")
        return await self._inner.start()

    async def _clone_directory(self, source_dir: Path) -> Path:
        """Clone a directory with reflinks, which takes no space and almost no time.

        Returns the directory itself if the file system doesn't support clones.
        """
        top = source_dir.with_name(f"{volume_copies.CLONE_PREFIX}{self._id}")
        await _remove_directory(top)
        try:
            top.mkdir(mode=0o700)
        # Back up the volume directly instead of a copy-on-write copy, because the directory for the copy can't be
        # created. For example, the volume may be a symbolic link into a directory that is read-only or belongs to
        # another user.
        except OSError:
            return source_dir
        command = ("cp", "--archive", "--reflink=always", "--", str(source_dir), str(top))
        # Discard the output, because on a file system without clones, it has an error for each file.
        if (await run_program(command, None, stderr=DEVNULL)).returncode:
            await _remove_directory(top)
            return source_dir
        self._clone.unlink(missing_ok=True)
        self._clone.symlink_to(top)
        self._copies.on_read()
        return top / source_dir.name

    async def inspect(self) -> Observed:
        return Observed() if self._is_unchanged() else await self._inner.inspect()

    async def wait(self) -> Exit:
        """Return the copy's exit status with the saved backups. A failed ``after`` hook makes the task fail."""
        if self._is_unchanged():
            return Exit(code=0, saved=self._read_backup_results(), warning=self._read_task_message())
        try:
            async with TaskOwner("copy") as owner:
                if self._copy.stop:
                    owner.spawn("read", self._signal_when_read())
                elif self._copy.is_backup:
                    owner.spawn("pauses", self._pause_on_request())
                if self._copy.stop or self._copy.is_new:
                    owner.spawn("foreign users", self._stop_on_conflict())
                end = await self._inner.wait()
        except api.DriverError:
            await self._run_after_hook()
            raise
        if end.ok and self._copy.stop and self._copy.moves_to:
            # Check once more, because the leader pins the new copy when this task completes.
            self._conflict = self._conflict or await self._find_conflict(is_quick=True)
        problem = await self._run_after_hook() or self._conflict
        await self._remove_volume_clone()
        if self._copy.is_new and not end.ok:
            await self._remove_empty_volume()
        elif self._copy.is_new:
            self._copies.volumes.allow_empty(get_volume_key(self._copy))  # The original may be empty.
            self._copies.volumes.request_scan()
        message, end = self._read_task_message(), replace(end, saved=self._read_backup_results())
        if end.ok and not problem:
            if self._run is not None and end.saved:
                self._copies.finished[self._bundle.task.service_id] = self._run._replace(
                    saved=end.saved, warning=message
                )
            return replace(end, warning=message)
        causes = "; ".join(filter(None, (message or ("" if end.ok else end.reason), problem)))
        return replace(end, code=1 if end.ok else end.code, message=causes)

    async def _signal_when_read(self) -> None:
        """Wait until the backup has read the whole volume, and then let other tasks write to it again.

        Those tasks don't need to wait for the backup's remaining work on the repository.
        """
        while not self._copies.has_finished_reading_volume(self._id):  # noqa: ASYNC110 - the backup command signals through a file
            await asyncio.sleep(CHECK_INTERVAL_S)
        self._copies.on_read()

    async def _pause_on_request(self) -> None:
        request = self._copies.get_task_file_path(self._id, volume_copies.PAUSE_REQUEST_FILE)
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            if request.exists():
                await self._copies.pauses.serve(self._copy, request)

    async def shutdown(self, grace_s: float) -> None:
        self._is_stopping = True
        await self._inner.shutdown(grace_s)
        await self._run_after_hook()
        if isinstance(classify_system_task(self._bundle.spec.task), RestoreTask) and not self._read_backup_results():
            await self._remove_empty_volume()
        elif self._copy.is_new:
            self._copies.volumes.allow_empty(get_volume_key(self._copy))

    async def terminate(self) -> None:
        await self._inner.terminate()
        await self._run_after_hook()

    async def remove(self) -> None:
        self._is_stopping = True
        if self._after_marker.exists():
            await self._inner.terminate()
            await self._run_after_hook()
        await self._inner.remove()
        await self._remove_volume_clone()
        await asyncio.to_thread(shutil.rmtree, self._after_marker.parent, ignore_errors=True)

    async def close(self) -> None:
        await self._inner.close()

    async def logs(self, options: LogOptions) -> AsyncGenerator[tuple[api.Line, ...]]:
        assert isinstance(self._inner, api.SupportsLogs), "only the process driver runs backup tasks"
        async for lines in self._inner.logs(options):
            yield lines

    async def stats(self) -> api.Stats:
        assert isinstance(self._inner, api.SupportsStats), "only the process driver runs backup tasks"
        return await self._inner.stats()

    def on_progress(self, callback: Callable[[str], None]) -> None:
        self._on_progress = callback

    async def _remove_empty_volume(self) -> None:
        """Remove the empty volume after a failed or canceled restore, because it could be mistaken for the real data."""
        try:
            source_dir = await self._copies.volume_path(self._copy)
            await _remove_directory(source_dir.with_name(f"{volume_copies.RESTORING_PREFIX}{source_dir.name}"))
            await self._copies.volumes.remove_if_empty(get_volume_key(self._copy))
        except (SwarmError, OSError) as error:
            self._copies.log.warning("failed to remove empty volume", volume=self._copy.name, reason=str(error))

    async def _remove_volume_clone(self) -> None:
        if self._clone.is_symlink():
            await _remove_directory(self._clone.readlink())
            self._clone.unlink()

    def _read_backup_results(self) -> tuple[SavedVolume, ...]:
        try:
            return msgspec.json.decode(
                self._copies.get_task_file_path(self._id, _RESULT).read_bytes(), type=tuple[SavedVolume, ...]
            )
        except FileNotFoundError, msgspec.DecodeError:
            return ()

    def _read_task_message(self) -> str:
        """Return the error or warnings that the copy command reported."""
        try:
            return self._copies.get_task_file_path(self._id, volume_copies.MESSAGE_FILE).read_text(errors="replace")
        except FileNotFoundError:
            return ""

    async def _run_hook(self, name: str, line: str) -> str:
        """Run a hook in the task that uses the volume, and return its output; raises Failed."""
        found = await self._copies.find_user(self._copy)
        if found is None:
            raise api.Failed(f"{name}: no running task uses volume {self._copy.name}, so the backup hook cannot run")
        user, controller = found
        if not isinstance(controller, api.SupportsExec):
            raise api.Failed(f"{name}: the driver of {user} does not support exec")
        self._on_progress(f"running the {name} hook in {user}")
        try:
            code, output = await _run_to_exit(
                controller.open_exec(api.Command(argv=volume_copies.build_shell_command(line))), HOOK_TIMEOUT_S
            )
        except (SwarmError, OSError, TimeoutError) as error:
            raise api.Failed(f"{name}: cannot run the backup hook in {user}: {error}") from error
        if code != 0:
            summary = _collapse_to_one_line(output)
            raise _HookFailed(
                f"{name}: the backup hook exited with code {code} in {user}" + (f": {summary}" if summary else "")
            )
        return output

    async def _run_after_hook(self) -> str:
        """Run the ``after`` hook if it is due. Return the error if it failed."""
        if not self._after_marker.exists():
            return ""
        back_off, problem, failures = BackOff(1.0, RETRY_MAX_S), "", 0
        try:
            async with asyncio.timeout(AFTER_TIMEOUT_S):
                while True:
                    try:
                        await self._run_hook(_AFTER, self._copy.after)
                    except api.Failed as error:
                        problem = str(error)
                        failures += isinstance(error, _HookFailed)
                        # After a drain, no task returns to the node, so waiting for one would only delay the drain.
                        is_futile = self._is_background and self._is_stopping and not isinstance(error, _HookFailed)
                        if failures == AFTER_FAILURES_MAX or is_futile:
                            break
                        await back_off.wait()
                    else:
                        problem = ""
                        break
        except TimeoutError:
            self._copies.log.warning(
                "stopped waiting for post-backup command after timeout", task=self._id, reason=problem
            )
        self._after_marker.unlink(missing_ok=True)
        return problem


class _HookFailed(api.Failed):
    """A hook ran and exited with an error."""


async def _run_to_exit(opening: Awaitable[api.ExecSession], timeout_s: float) -> tuple[int | None, str]:
    """Return a command's exit code and the end of each output stream, standard error last; raises TimeoutError."""
    ends = {LogStream.STDOUT: b"", LogStream.STDERR: b""}
    async with asyncio.timeout(timeout_s):
        session = await opening
        try:
            async with aclosing(session.output()) as chunks:
                async for stream, chunk in chunks:
                    ends[stream] = (ends[stream] + chunk)[-OUTPUT_BYTES_MAX:]
            output = b"\n".join(each.rstrip() for each in ends.values() if each)
            return await session.wait(), output.decode(errors="replace")
        finally:
            await session.close()


def _collapse_to_one_line(output: str) -> str:
    return " / ".join(filter(None, map(str.strip, output.splitlines())))[-ERROR_CHARACTERS_MAX:]


def _needs_exclusive_access(copied: VolumeCopy) -> bool:
    """Return whether a copy fails if the volume has a foreign user. A move does so before it stops any task."""
    return copied.stop or not copied.is_backup


async def _remove_directory(directory: Path) -> None:
    """Remove a directory in a subprocess, so that a large one doesn't block the event loop."""
    process = await asyncio.create_subprocess_exec(
        "rm", "-rf", "--one-file-system", "--", str(directory), stdin=DEVNULL
    )
    await process.wait()
