"""Restores the files that nodes keep of an application's earlier tasks. Used by ``swarmctl app files restore``."""

from __future__ import annotations

import posixpath
from collections.abc import Sequence

from swarmbus.features.applications.detection.procfile import WEB
from swarmbus.features.applications.workflows.data import file_moves
from swarmbus.features.applications.workflows.data.persistent_paths import parse_persistent_paths
from swarmbus.features.applications.workflows.data.written_files import (
    TaskFiles,
    fetch_files,
    list_entries,
    report_retained,
)
from swarmbus.kit.errors import FailedPrecondition, NotFound
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.persistent_paths import get_entry_path, is_covered, list_persistent_paths
from swarmbus.kit.model.workloads.written_files import FileMove, format_paths, get_restored_directory
from swarmbus.operations.admin_only import describe_operator_access, fetch_admin_only, select_most_trusted
from swarmbus.operations.app_processes import list_lasting_processes
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_app_processes


async def restore_files(context: Context, app: str, ids: Sequence[str], *, is_confirmed: bool = False) -> bool:
    """Put retained files on the application's volumes, together with those that its running tasks have.

    The files that ``ids`` name replace other versions. Without IDs, the largest version of each file wins.
    Return False if other nodes still have some of the files.
    """
    services = await list_app_processes(context, app)
    processes = await select_most_trusted(context, await list_lasting_processes(context, app))
    found = await fetch_files(context, services)
    retained = _select_retained(app, found, ids)
    receiver = await _choose_receiver(context, app, processes, retained[-1])
    deployed = [*list_persistent_paths(each.spec) for each in processes]
    pinned = {each.node_id for each in (await file_moves.list_volumes(context, app, deployed)).values()}
    node = next((each.node for each in reversed(retained) if each.node in pinned), retained[-1].node)
    retained, distant = [x for x in retained if x.node == node], [x for x in retained if x.node != node]
    if not is_confirmed:
        await _check_trust(context, app, receiver, retained)
    running = [each for each in found if each.is_in_use and each.service in processes]
    local = [each for each in running if each.is_movable and each.node == node]
    entries, moves = _plan_moves(local, [each._replace(service=receiver) for each in retained], is_preferred=bool(ids))
    everything = parse_persistent_paths((*deployed, *entries))
    _check_databases([] if is_confirmed else running)
    if not is_confirmed and not (ids and any(each.databases for each in retained)):
        _check_distant_databases(app, running, [*local, *retained])
    await file_moves.check_node(context, node, await file_moves.list_volumes(context, app, everything))
    await file_moves.move_files(
        context, app, processes, everything, moves, node, stored=entries, is_confirmed=is_confirmed
    )
    await context.client.services.wait(receiver.id)
    after = {each.files.id: each for each in await file_moves.report_other_versions(context, services, found)}
    for source in retained:
        left = after.get(source.files.id, source).files
        is_unchanged = left.paths == source.files.paths and set(left.superseded) <= set(source.files.superseded)
        if not left.is_restorable or is_unchanged:
            raise FailedPrecondition(
                f"the node didn't restore {format_paths(source.files.paths)}: {left.service_name} had host access or "
                f"secrets that {receiver.name} lacks, or the files have just expired"
            )
    moved = moves[receiver.name].paths
    locations = sorted({moved[path.path] for each in retained for path in each.files.paths if path.path in moved})
    context.output.print_to_stderr(f"restored {', '.join(locations)} of {app}; a volume keeps these paths from now on")
    stopped = {each.files.id for each in (*retained, *distant, *running)}
    rest = [each for key, each in after.items() if key in stopped and not each.is_in_use]
    report_retained(context, [each for each in rest if each.node == node])
    # A task that has just stopped may not be reported as retained yet.
    rest = [x for x in (*distant, *running) if x.node != node and _has_more(x, ids, everything)]
    await _report_distant(context, app, rest, ids, everything)
    return not rest


def _has_more(source: TaskFiles, ids: Sequence[str], entries: Sequence[str]) -> bool:
    """Return whether files were requested, or include more than other versions of the volume's databases."""
    paths = source.files.missing_paths
    return source.files.id in ids or not all(
        x.has_database and is_covered(source.find_entry(x), entries) for x in paths
    )


async def _report_distant(
    context: Context, app: str, distant: Sequence[TaskFiles], ids: Sequence[str], entries: Sequence[str]
) -> None:
    for node in dict.fromkeys(each.node for each in distant):
        name, own = (await context.fetch_node_names())[node], [x.files for x in distant if x.node == node]
        moves = file_moves.format_volume_moves(sorted(file_moves.list_volume_names(app, entries)), name)
        restore = " ".join(("swarmctl app files restore", *(x.id for x in own if x.id in ids), "-a", app))
        paths = format_paths(*(each.missing_paths or each.paths) for each in own)
        context.output.print_to_stderr(f"warning: the restore is incomplete: node {name} has more files in {paths}")
        context.output.print_to_stderr(f"  hint: to add them, run `{moves} && {restore}`")


def _check_distant_databases(app: str, running: Sequence[TaskFiles], sources: Sequence[TaskFiles]) -> None:
    """Raise FailedPrecondition if the application would leave a larger database behind on another node."""
    for path in (*each.databases for each in running):
        versions = (x for each in sources for x in each.files.missing_databases if x.path == path.path)
        if path.content_bytes > max((each.content_bytes for each in versions), default=0):
            raise FailedPrecondition(
                f"the files are on another node than the database in use, {format_paths([path])}, which has more data",
                hint=f"to move that database to a volume first, run `swarmctl app restart -a {app}`",
            )


async def list_absent_files(context: Context, app: str) -> list[str]:
    """Return the IDs of the files of the current services' earlier tasks whose paths now have no data."""
    processes = await list_app_processes(context, app)
    found = [each for each in await fetch_files(context, processes) if not each.is_from_job]
    deployed = [*list_persistent_paths(each.spec) for each in processes]
    present = (*deployed, *list_entries([each for each in found if each.is_in_use and each.files.content_bytes]))

    def is_absent(entry: str) -> bool:
        return bool(entry) and not is_covered(entry, present) and not any(is_covered(x, [entry]) for x in present)

    stopped = (each for each in found if each.task and each.files.expires_at and each.files.missing_paths)
    return [
        x.files.id
        for x in stopped
        if all(is_absent(x.find_entry(path)) for path in x.files.paths if not path.is_scratch)
    ]


def _select_retained(app: str, found: Sequence[TaskFiles], ids: Sequence[str]) -> list[TaskFiles]:
    retained = {x.files.id: x for x in found if not x.is_in_use and x.files.is_restorable and x.files.paths}
    if unknown := [each for each in ids if each not in retained]:
        error = NotFound(f"no node keeps files of {app} with the ID {unknown[0]!r}")
    elif chosen := [retained[x] for x in ids] or [
        x for x in retained.values() if x.files.missing_paths and not x.is_from_job
    ]:
        return chosen
    else:
        error = NotFound(f"no node keeps files that {app} lacks")
    error.add_note(f"`swarmctl app files ls -a {app}` lists the files on the nodes that are up")
    raise error


async def _choose_receiver(context: Context, app: str, processes: Sequence[Service], source: TaskFiles) -> Service:
    for each in sorted(processes, key=lambda x: (x.name != source.files.service_name, x.name != f"{app}_{WEB}")):
        if any(task.desired_state <= TaskState.RUNNING for task in await context.client.services.tasks(each.id)):
            return each
    raise FailedPrecondition(
        f"{app} has no task that could receive the files",
        hint="deploy it, scale it up, or send a request that wakes it, and try again",
    )


async def _check_trust(context: Context, app: str, receiver: Service, retained: Sequence[TaskFiles]) -> None:
    privilege = (await fetch_admin_only(context, [receiver.spec])).describe(receiver.spec, is_current=True)
    is_escalation = privilege and not all(each.files.has_host_access for each in retained)
    if is_escalation and (reason := await describe_operator_access(context, app)):
        raise FailedPrecondition(
            f"{receiver.name} {privilege}, and would get another task's data, but {reason}",
            hint="a file could run code with the service's privileges; if you trust the files, add --force",
        )


def _check_databases(running: Sequence[TaskFiles]) -> None:
    if lost := [path for x in running for path in x.databases if not (x.is_movable and x.find_entry(path))]:
        raise FailedPrecondition(
            f"a restart would empty the database {format_paths(lost)}, which no volume can keep",
            hint="to restore the files anyway, add --force",
        )


def _plan_moves(
    running: Sequence[TaskFiles], retained: Sequence[TaskFiles], *, is_preferred: bool
) -> tuple[list[str], dict[str, FileMove]]:
    """Return the entries for the files, and each service's move. The retained files come last."""
    entries, moves = list[str](), dict[str, FileMove]()
    added = list_entries([*reversed(retained), *running])
    for source in (*running, *retained):
        assert source.service is not None, "the caller has chosen the service"
        move = moves.pop(source.service.name, FileMove())
        paths, is_container = dict(move.paths), source.service.spec.task.driver != "process"
        for written in (x for x in source.files.paths if is_preferred or x.path not in source.files.superseded):
            entry, deployed = source.find_entry(written), list_persistent_paths(source.service.spec)
            is_allowed = written.has_database or is_covered(entry, (*deployed, *added))
            if entry and is_allowed and entry.startswith("/") is is_container:
                paths[written.path] = get_entry_path(entry)
                entries.append(entry)
            elif source in retained and not (written.is_scratch and source.files.content_bytes):
                entries.append(directory := get_restored_directory("/" * is_container))
                paths[written.path] = f"{directory}/{posixpath.basename(written.path)}"
        preferred = (source.files.id,) * (is_preferred and source in retained)
        moves[source.service.name] = FileMove(
            sources=(*move.sources, source.files.id), preferred=(*move.preferred, *preferred), paths=paths
        )
    return entries, {name: move for name, move in moves.items() if move.paths}
