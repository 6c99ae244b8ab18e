"""Copies a running task's data to the volume when a path first becomes persistent.

Invariants:

- A copy counts only if no file changed while it was read. It is then what a power failure would leave, from which SQLite
  recovers.
- Data on the volume is never deleted. It is moved aside if the user chooses that, or if it is an earlier copy from the
  same task. Updates stop the old task first, so no server has used such a copy.
- If the volume has any other version of a path, the user must choose one.
- The source is one of the stack file's services. If any of its processes is admin-only, so is the source, because an
  operator's files could otherwise run as code there.
- If the copy fails, no service changes, unless the user accepts the loss.
"""

from __future__ import annotations

import asyncio
import posixpath
import shlex
import zlib
from collections.abc import Sequence
from tempfile import TemporaryFile
from typing import IO, Final

from msgspec.structs import replace

from swarmbus.features.applications.core.build_hints import format_retry_command
from swarmbus.features.applications.detection.procfile import WEB
from swarmbus.features.applications.workflows.data.unsaved_databases import (
    SEARCH_TIMEOUT_S,
    SEARCHED_TASKS_MAX,
    UnsavedDatabase,
    list_running_tasks,
    search_services,
)
from swarmbus.features.applications.workflows.one_off import open_one_off_task, plan_one_off_task
from swarmbus.kit.errors import FailedPrecondition, SwarmError
from swarmbus.kit.messages.exec import CHUNK_BYTES_MAX, RunCommand
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.states import LogStream, UpdateState
from swarmbus.kit.model.workloads import persistent_paths as model
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.task_reports import sanitize_status_text
from swarmbus.operations.admin_only import fetch_admin_only
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_stack_services
from swarmbus.spec.stack.file import StackFile

ATTEMPTS_MAX: Final = 3
COPY_TIMEOUT_S: Final = 1800.0
_ERROR_BYTES_MAX: Final = 4096
_ENTER: Final = 'cd "${SWARMBUS_APP_DIR:?}" && cd "./$1" && shift || exit; '
LIST_SCRIPT: Final = _ENTER + 'for p; do [ -L "./$p" ] || [ ! -e "./$p" ] || printf "%s\\n" "$p"; done'
READ_SCRIPT: Final = _ENTER + (
    'p=./$1; list() { for f in "$p" "$p-wal" "$p-journal"; do [ ! -e "$f" ] || printf "%s\\n" "$f"; done; }; '
    'sum() { list | while IFS= read -r f; do find "$f" -type f ! -name "*-shm" -exec cksum {} +; done | sort; }; '
    'a=$(sum); list | tar -cf - -T - || exit; [ "$a" = "$(sum)" ] || { echo "it changed during the copy" >&2; exit 1; }'
)
"""Prints a path and its SQLite journals as a tar archive."""
WRITE_SCRIPT: Final = (
    f'set -e; cd "${{{model.LINKED_VOLUME_VARIABLE}:?}}"; '
    'cat > "$1.tar"; [ "$(wc -c < "$1.tar")" -eq "$3" ]; mkdir "$1"; tar -C "$1" -xf "$1.tar"; rm "$1.tar"; '
    'p=./$2; m=.source-$(printf %s "$2" | cksum | cut -d " " -f 1); if [ -e "$p" ]; then '
    'case $5 in always) ;; own) [ -f "$m" ] && [ "$(cat "$m")" = "$4" ];; *) false;; esac || { echo exists; exit; }; '
    'mkdir -p "$(dirname "$1.old/$p")"; for f in "$p" "$p-wal" "$p-journal"; do [ ! -e "$f" ] || mv "$f" "$1.old/$f"; '
    'done; rm -f "$p-shm"; echo replaced; fi; '
    'printf %s "$4" > "$m"; mkdir -p "$(dirname "$p")"; rm -f "$p-wal" "$p-journal"; '
    'for f in "$p-wal" "$p-journal" "$p"; do [ ! -e "$1/$f" ] || mv "$1/$f" "$f"; done; rm -rf "$1"; sync -f . || sync'
)
"""Extracts such an archive of a given size in a new directory, and moves the path into place, its journals first.

The last arguments are the ID of the archive's task, and when to move an existing path aside: ``always``, ``never``, or
if it is that task's ``own`` copy. If the path exists, the script prints ``replaced``, or else ``exists``.
"""


class _TwoVersions(FailedPrecondition):
    """Both the volume and a running task have a path, and either may be the one to keep."""


async def carry_data_over(
    context: Context, file: StackFile, found: Sequence[UnsavedDatabase], *, may_drop: bool
) -> None:
    """Copy the data in the stack's newly persistent paths. Raises FailedPrecondition, unless ``may_drop`` is set.

    ``found`` has the databases of the stack's tasks.
    """
    if not file.persistent_paths:
        return
    running, _ = await _list_sources(context, file)
    sources = {task.id for _, task in running}
    databases = [each for each in found if each.task is not None and each.task.id in sources]
    for entry in file.persistent_paths:
        inside = [each for each in databases if each.is_inside([entry])]
        writers = {each.task.id for each in inside if each.task is not None}
        # After a failed deployment, a service can have the path while its old task still writes its own file.
        lacking = [
            (service, task)
            for service, task in running
            if task.id in writers or not model.is_covered(entry, model.list_persistent_paths(service.spec))
        ]
        if not lacking:
            continue
        is_used = len(lacking) < len(running)
        service, task = min(lacking, key=lambda x: (x[1].id not in writers, x[0].name != f"{file.name}_{WEB}"))
        try:
            if entry.startswith("/"):
                _check_directory(context, entry, inside)
            elif service.spec.task.driver == "process":
                await _copy_path(context, file.name, service, task, model.get_entry_path(entry), is_used=is_used)
        except _TwoVersions as conflict:
            if not may_drop:
                raise
            context.output.print_to_stderr(f"warning: {conflict}; the application uses the volume's version")
        except (SwarmError, OSError) as reason:
            problem = f"cannot copy {entry} from the running task of {service.name} to its volume: {reason}"
            if not may_drop:
                raise _build_error(problem, file.name, service, task, entry) from None
            context.output.print_to_stderr(f"warning: {problem}; that data is lost")
        if len(writers) > 1:
            context.output.print_to_stderr(f"warning: several tasks wrote their own {entry}; the other copies are lost")


async def _list_sources(
    context: Context, file: StackFile
) -> tuple[list[tuple[Service, Task]], list[tuple[Service, Task, str]]]:
    """Return the running tasks whose data may be copied, and the other ones with the reason."""
    admin_only = await fetch_admin_only(context, file.services)
    is_privileged = any(admin_only.describe(each) for each in file.services if is_app_process(each))
    names = {each.annotations.name for each in file.services}
    sources, excluded = list[tuple[Service, Task]](), list[tuple[Service, Task, str]]()
    for service in await list_stack_services(context, file.name):
        update = service.update_status
        is_updating = update is not None and update.state in {UpdateState.UPDATING, UpdateState.PAUSED}
        for task in await list_running_tasks(context, service) if is_app_process(service.spec) else ():
            # During an update, a task can still run the version from before its service became admin-only.
            is_outdated = is_updating and task.spec_version != service.spec_version
            if service.name not in names:
                excluded.append((service, task, "this deployment doesn't define that service"))
            elif is_privileged and (is_outdated or not admin_only.describe(service.spec, is_current=True)):
                excluded.append((service, task, f"an operator may have written it, and {file.name} is admin-only"))
            else:
                sources.append((service, task))
    return sources, excluded


async def check_excluded_data(context: Context, file: StackFile, *, may_drop: bool) -> None:
    """Report the data that ``carry_data_over`` won't copy because of its source.

    Raises FailedPrecondition if the deployment stops the task that has it, unless ``may_drop`` is set.
    """
    if not file.persistent_paths:
        return
    sources, excluded = await _list_sources(context, file)
    kept = [entry for service, _ in sources for entry in model.list_persistent_paths(service.spec)]
    stopped = {*file.retired, *(each.annotations.name for each in file.services)}
    for service in {service.id: service for service, _, _ in excluded}.values():
        own = (*kept, *model.list_persistent_paths(service.spec))
        new = [each for each in file.persistent_paths if not model.is_covered(each, own)]
        tasks = {task.id: reason for each, task, reason in excluded if each is service}
        if not new or not (found := await _find_data(context, service, list(tasks), new)):
            continue
        problem = f"{', '.join(found)} of {service.name} is not copied to the volume: {min(tasks.values())}"
        if service.name in stopped and not may_drop:
            error = FailedPrecondition(problem)
            error.add_note(f"nothing was changed; to review or save that data, use `swarmctl exec {service.name}`")
            error.add_note("to deploy without it, run `swarmctl deploy --drop-settings`")
            raise error
        context.output.print_to_stderr(f"warning: {problem}")


async def _find_data(context: Context, service: Service, tasks: Sequence[TaskId], entries: Sequence[str]) -> list[str]:
    """Return the entries in which one of the tasks may have data."""
    databases = [each for each in await search_services(context, [service]) if each.task and each.task.id in tasks]
    found = {entry for entry in entries if any(each.is_inside([entry]) for each in databases)}
    relative = {model.get_entry_path(each): each for each in entries if not each.startswith("/")}
    directory = model.find_app_directory(service.spec.task)
    for task in tasks[:SEARCHED_TASKS_MAX] if relative and service.spec.task.driver == "process" else ():
        try:
            async with asyncio.timeout(SEARCH_TIMEOUT_S):
                output = await _run_script(context, task, LIST_SCRIPT, directory, *relative)
            found.update(relative[each] for each in output.decode(errors="replace").splitlines() if each in relative)
        except (SwarmError, OSError):
            found.update(relative.values())
    return sorted(found)


def _check_directory(context: Context, entry: str, databases: Sequence[UnsavedDatabase]) -> None:
    if databases:
        raise FailedPrecondition(f"it has the database {databases[0].path}, and only relative paths are copied")
    context.output.print_to_stderr(
        f"warning: files that the running tasks wrote in {entry} are not copied to its volume"
    )


def format_manual_scripts(app_directory: str, entry: str) -> tuple[str, str]:
    """Return a script that prints a path as an archive in the old task, and one that extracts it in a new task."""
    directory, names, databases = model.get_entry_path(entry), ".", "./*"
    if model.is_file_entry(entry):
        directory, name = posixpath.split(directory)
        databases = shlex.quote(f"./{name}")
        names = f"{databases}*"
    source, target = shlex.quote(posixpath.join(app_directory, directory)), shlex.quote(directory or ".")
    if not entry.startswith("/"):
        target = f'"${model.LINKED_VOLUME_VARIABLE}"/{target}'
    # The journal of the new, empty database would corrupt the restored one.
    return f"cd {source} && tar -cf - {names}", f"cd {target} && rm -f {databases}-wal {databases}-shm && tar -xf -"


def _build_error(problem: str, stack: str, service: Service, task: Task, entry: str) -> FailedPrecondition:
    save, restore = map(shlex.quote, format_manual_scripts(model.find_app_directory(service.spec.task), entry))
    error = FailedPrecondition(problem)
    error.add_note(
        "no service was changed; to copy the data yourself, run these commands while the application is idle:"
    )
    error.add_note(f"swarmctl exec {task.id} sh -c {save} > ~/{stack}-data.tar")
    error.add_note("swarmctl deploy --drop-settings")
    error.add_note(f"swarmctl exec -i {service.name} sh -c {restore} < ~/{stack}-data.tar")
    error.add_note(f"swarmctl service update --force {service.name}")
    return error


async def _copy_path(context: Context, stack: str, service: Service, task: Task, path: str, *, is_used: bool) -> None:
    directory = model.find_app_directory(service.spec.task)
    if not await _run_script(context, task.id, LIST_SCRIPT, directory, path):
        return
    # The user creates this file to choose the task's version.
    choice = f".swarmbus-keep-{zlib.crc32(path.encode()):08x}"
    is_chosen = await _run_script(context, task.id, LIST_SCRIPT, ".", choice)
    replaces = "always" if is_chosen else "never" if is_used else "own"
    spec, mount = await plan_one_off_task(context, stack, service), model.build_mount(stack)
    # Unlike in other one-off tasks, the mount pins the volume, so that the new tasks run where the copy is.
    mounts = (*(each for each in spec.task.container.mounts if each.source != mount.source), mount)
    spec = replace(spec, task=replace(spec.task, container=replace(spec.task.container, mounts=mounts)))
    staging = f".from-{task.id}-{spec.annotations.name[-8:]}"
    with TemporaryFile() as archive:
        async with asyncio.timeout(COPY_TIMEOUT_S):
            await download_path(context, task.id, directory, path, archive)
            command = _build_command(WRITE_SCRIPT, staging, path, str(archive.tell()), task.id, replaces)
            async with open_one_off_task(context, spec) as target:
                result = await _upload(context, target, command, archive)
    if result == b"exists":
        error = _TwoVersions(
            f"volume {mount.source} already has {path}, and so does the running task of {service.name}, "
            f"whose version is now saved on the volume as {staging}/{path}"
        )
        choose, deploy = shlex.quote(f'touch "$SWARMBUS_APP_DIR/{choice}"'), f"swarmctl deploy --name {stack}"
        retry = format_retry_command(deploy)
        error.add_note(f"to use the task's version, run `swarmctl exec {task.id} sh -c {choose} && {retry}`")
        error.add_note(f"to use the volume's version, run `{deploy} --drop-settings`")
        error.add_note("either way, the other version stays on the volume")
        raise error
    context.output.print_to_stderr(
        f"copied {path} from {service.name} to volume {mount.source}; anything that the old task still writes is lost"
    )
    if result:
        context.output.print_to_stderr(f"the volume's earlier {path} is saved there as {staging}.old/{path}")


def _build_command(script: str, *arguments: str) -> tuple[str, ...]:
    return "sh", "-c", script, "sh", *arguments


async def _run_script(context: Context, task: TaskId, script: str, *arguments: str) -> bytes:
    code, output, errors = await context.client.exec.run(task, _build_command(script, *arguments))
    if code != 0:
        raise FailedPrecondition(_describe_failure(errors))
    return output


async def download_path(context: Context, task: TaskId, directory: str, path: str, archive: IO[bytes]) -> None:
    """Write a consistent archive of a path. ``directory`` is relative to the upload, or absolute in a container."""
    root = "SWARMBUS_APP_DIR=/; " if directory.startswith("/") else ""
    await _download(context, task, _build_command(root + READ_SCRIPT, directory, path), archive)


async def _download(context: Context, task: TaskId, command: tuple[str, ...], archive: IO[bytes]) -> None:
    errors = b""
    for _ in range(ATTEMPTS_MAX):
        errors = b""
        archive.seek(0)
        archive.truncate()
        async with context.client.exec.open(task, RunCommand(argv=command)) as session:
            async for chunk in session.output():
                if chunk.stream is LogStream.STDOUT:
                    archive.write(chunk.data)
                else:
                    errors = (errors + chunk.data)[:_ERROR_BYTES_MAX]
        if session.exit_code == 0:
            return
    raise FailedPrecondition(_describe_failure(errors))


async def _upload(context: Context, task: TaskId, command: tuple[str, ...], archive: IO[bytes]) -> bytes:
    """Run a command with the archive as its input, and return its output."""
    output = dict.fromkeys((LogStream.STDOUT, LogStream.STDERR), b"")
    archive.seek(0)
    async with context.client.exec.open(task, RunCommand(argv=command, input=True)) as session:
        if (error := await session.send_all(iter(lambda: archive.read(CHUNK_BYTES_MAX), b""))) is not None:
            raise error
        async for chunk in session.output():
            output[chunk.stream] = (output[chunk.stream] + chunk.data)[:_ERROR_BYTES_MAX]
    if session.exit_code != 0:
        raise FailedPrecondition(_describe_failure(output[LogStream.STDERR]))
    return output[LogStream.STDOUT].strip()


def _describe_failure(errors: bytes) -> str:
    return sanitize_status_text(errors.decode(errors="replace")) or "the command failed"
