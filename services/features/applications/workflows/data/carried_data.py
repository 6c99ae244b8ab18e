"""Moves the files of running tasks to volumes before a release replaces those tasks.

Invariants:

- A path that becomes persistent gets the running task's content, before any job of the release runs.
- A release never takes a database from an application. The database moves to a volume, with the other files that its
  rows may refer to, or the release doesn't start. Only ``--drop-settings`` and ``DISABLE_DATABASE_COPY`` override that.
- If any process is admin-only, so is the source, because an operator's files could otherwise run as code there.
"""

from __future__ import annotations

import posixpath
from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from swarmbus.features.applications.workflows.data import file_moves
from swarmbus.features.applications.workflows.data.persistent_paths import (
    ENTRIES_MAX,
    extend_persistent_paths,
    parse_persistent_paths,
)
from swarmbus.features.applications.workflows.data.written_files import (
    TaskFiles,
    fetch_files,
    list_entries,
    report_retained,
)
from swarmbus.features.releases.interface.deploying import DeployOptions
from swarmbus.features.releases.interface.planning import list_stopped_processes
from swarmbus.features.releases.interface.values import PlanAction, ReleasePlan, ReleaseStep
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, get_hints
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import UpdateState
from swarmbus.kit.model.workloads import persistent_paths as model
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.persistent_paths import is_covered, list_persistent_paths
from swarmbus.kit.model.workloads.written_files import (
    DISABLE_COPY,
    FileMove,
    format_paths,
    get_restored_directory,
    mark_superseded,
    read_move,
    with_move,
)
from swarmbus.operations.admin_only import fetch_admin_only
from swarmbus.operations.app_processes import list_lasting_processes
from swarmbus.operations.context import Context
from swarmbus.operations.variables_record import AppVariables, add_variables, fetch_variables


class _Carry(NamedTuple):
    processes: Sequence[Service]
    entries: Sequence[str]
    """All persistent paths after the move."""
    added: Sequence[str]
    """The entries that the release itself lacks."""
    moves: dict[str, FileMove]
    node: NodeId


async def protect_files(
    context: Context,
    plan: ReleasePlan,
    options: DeployOptions,
    *,
    is_dry_run: bool = False,
    variables: AppVariables | None = None,
) -> ReleasePlan:
    """Move the files that a release must not lose, and return its plan for the processes as they are then."""
    app, note, stopped = plan.stack, context.output.print_to_stderr, list_stopped_processes(plan)
    processes = await list_lasting_processes(context, app)
    if not (found := await fetch_files(context, processes)):
        return plan
    variables = variables or await fetch_variables(context.client, app)
    running = [each for each in found if each.is_in_use]
    endangered = [each for each in running if each.files.service_name in stopped]
    databases = [] if variables.values.get(DISABLE_COPY) == "1" else [each for each in endangered if each.databases]
    carry = await _Planner(context, plan, processes, running, may_drop=options.drops_settings).plan(databases)
    if carry is None:
        specs = {each.name: each.spec for each in plan.steps if each.spec}
        planned = {each.name: replace(each, spec=specs[each.name]) for each in processes if each.name in specs}
        own = (each.files for each in found if each.files.service_name in planned)
        file_moves.report_superseded(context, found, [mark_superseded(x, planned[x.service_name]) for x in own])
        if is_dry_run and (paths := [*each.files.missing_paths for each in endangered]):
            note(f"warning: the new tasks start without {format_paths(paths)}; the node keeps those files for a week")
        elif not options.wait:
            report_retained(context, endangered)
        return replace(plan, steps=tuple(_keep_open_move(each, found) for each in plan.steps))
    locations = ", ".join(sorted({*each.paths.values() for each in carry.moves.values()}))
    reason = ", because a new task would start with an empty database" if carry.added else ""
    note(f"{'the release first moves' if is_dry_run else 'moving'} {locations} to a volume{reason}")
    if is_dry_run:
        return plan
    await file_moves.move_files(
        context,
        app,
        carry.processes,
        carry.entries,
        carry.moves,
        carry.node,
        stored=carry.added,
        is_confirmed=options.drops_settings,
    )
    after = await file_moves.report_other_versions(context, processes, found)
    if not options.wait:
        report_retained(context, [each for each in after if each.service and not each.is_in_use])
    moved = {each.name: (await context.client.services.get(each.id)).spec for each in carry.processes}
    stored = await fetch_variables(context.client, app)

    def rebase(step: ReleaseStep) -> ReleaseStep:
        spec, old = step.spec, moved.get(step.name, step.old)
        if step.verb is PlanAction.LEAVE:
            return replace(step, old=old, spec=moved.get(step.name, spec))
        if spec is not None and is_app_process(spec):
            spec = add_variables(spec, stored) if add_variables(spec, variables) == spec else spec
            spec = extend_persistent_paths(app, spec, carry.added)
        return replace(step, old=old, spec=spec)

    return replace(plan, steps=tuple(map(rebase, plan.steps)))


def _keep_open_move(step: ReleaseStep, found: Sequence[TaskFiles]) -> ReleaseStep:
    """Return the step with the service's request for a move, if the node hasn't finished it yet."""
    if step.old is None or step.spec is None:
        return step
    move = read_move(step.old.task)
    waiting = (*each.files.missing_paths for each in found if each.files.id in move.sources)
    is_open = any(is_covered(each.path, move.paths) for each in waiting)
    return replace(step, spec=with_move(step.spec, move)) if is_open else step


def _locate(spec: ServiceSpec, entry: str) -> str:
    """Return an entry's path in the form in which a node reports it."""
    return posixpath.normpath(posixpath.join(model.find_app_directory(spec.task), model.get_entry_path(entry)))


def _has_written(source: TaskFiles, entry: str) -> bool:
    own = "" if source.service is None else _locate(source.service.spec, entry)
    return any(is_covered(each.path, [own]) or is_covered(own, [each.path]) for each in source.files.paths)


class _Planner:
    def __init__(
        self,
        context: Context,
        plan: ReleasePlan,
        processes: Sequence[Service],
        running: Sequence[TaskFiles],
        *,
        may_drop: bool,
    ) -> None:
        self._context = context
        self._app = plan.stack
        self._all_specs = [each.spec for each in plan.steps if each.spec is not None]
        self._specs = list(filter(is_app_process, self._all_specs))
        self._planned = parse_persistent_paths(*list_persistent_paths(each) for each in self._specs)
        self._processes = processes
        self._running = running
        self._may_drop = may_drop

    async def plan(self, databases: Sequence[TaskFiles]) -> _Carry | None:
        """Return the move, if one is needed. Raises FailedPrecondition if it would omit data, unless that is allowed."""
        if not databases and not self._planned:
            return None
        sources = await self._select_sources(databases)
        added = self._choose_entries(sources, [each for each in databases if each in sources])
        entries = parse_persistent_paths((*self._planned, *added))
        if not (sources := [each for each in sources if self._list_lacking(each, entries)]):
            return None
        volumes = await file_moves.list_volumes(self._context, self._app, entries)
        node = max(reversed(sources), key=lambda each: bool(each.databases)).node
        try:
            await file_moves.check_node(self._context, node, volumes)
            for spec in (*self._specs, *(each.spec for each in self._processes)):
                extend_persistent_paths(self._app, spec, entries)
        except (FailedPrecondition, InvalidArgument) as error:
            if databases or any(_has_written(each, entry) for each in sources for entry in entries):
                self._object(f"cannot move {', '.join(entries)} to a volume: {error}", *get_hints(error))
            return None
        sources = [each for each in sources if each.node == node]
        # A volume that no process mounts is from an earlier deployment, and may have more data than the task.
        mounted = {mount.source for each in self._processes for mount in each.spec.task.container.mounts}
        moves = self._plan_moves(sources, entries, is_preferred=volumes.keys() <= mounted)
        return _Carry(self._processes, entries, added, moves, node)

    def _object(self, problem: str, *hints: str) -> None:
        if self._may_drop:
            self._context.output.print_to_stderr(f"warning: {problem}")
            return
        error = FailedPrecondition(problem)
        for hint in (*hints, "no task was replaced; to start without that data, run `swarmctl deploy --drop-settings`"):
            error.add_note(hint)
        raise error

    def _list_lacking(self, source: TaskFiles, entries: Sequence[str]) -> list[str]:
        """Return the entries that a task has in its own directory, which includes links that it has replaced."""
        assert source.service is not None, "a running task has a service"
        spec = source.service.spec
        mounted = (*list_persistent_paths(spec), *(each.target for each in spec.task.container.mounts))
        own = (each for each in entries if each.startswith("/") is not (spec.task.driver == "process"))
        written = [each.path for each in source.files.paths]
        return [x for x in own if not is_covered(x, mounted) or any(is_covered(y, [_locate(spec, x)]) for y in written)]

    def _list_relocated(self, source: TaskFiles) -> dict[str, str]:
        """Return the new locations of the files that no volume can replace, if the release adds their directory."""
        lacking = self._list_lacking(source, self._planned)
        return {
            each.path: f"{directory}/{posixpath.basename(each.path)}"
            for each in source.files.missing_paths
            if not source.find_entry(each) and not is_covered(each.path, self._planned)
            if (directory := get_restored_directory(each.path)) in lacking
        }

    async def _select_sources(self, databases: Sequence[TaskFiles]) -> list[TaskFiles]:
        admin_only = await fetch_admin_only(self._context, [*self._all_specs, *(x.spec for x in self._processes)])
        trusted = [each for each in self._processes if admin_only.describe(each.spec, is_current=True)]
        if is_privileged := bool(trusted) or any(map(admin_only.describe, self._specs)):
            self._processes = trusted
        sources = []
        for each in self._running:
            lacking, name = self._list_lacking(each, self._planned), each.files.service_name
            has_data = each in databases or any(_has_written(each, entry) for entry in lacking)
            subject = f"cannot move {format_paths(each.files.paths) or ', '.join(lacking)} of {name} to a volume"
            if is_privileged and (each.service not in trusted or _is_outdated(each)):
                if has_data:
                    self._object(f"{subject}: an operator may have written it, and {self._app} is admin-only")
            elif each.is_movable:
                sources.append(each)
            elif has_data or not all(entry.startswith("/") for entry in lacking):
                self._object(
                    f"{subject}: its node doesn't respond, or can't read the task's files",
                    "check the node with `swarmctl node ls`, and try again",
                )
            elif lacking:
                self._context.output.print_to_stderr(f"warning: {subject}: its node can't read the container's files")
        return sources

    def _choose_entries(self, sources: Sequence[TaskFiles], databases: Sequence[TaskFiles]) -> Sequence[str]:
        """Return the entries to add for the databases that the release's own entries don't cover."""
        needed = []
        for source, path in ((each, path) for each in databases for path in each.databases):
            if is_covered((entry := source.find_entry(path)) or path.path, self._planned):
                continue
            if entry:
                needed.append(entry)
                continue
            if path.path in self._list_relocated(source):
                continue
            directory = get_restored_directory(path.path)
            command = model.format_set_command(self._app, (*self._planned, directory))
            if directory in self._planned:
                command = f"swarmctl deploy --drop-settings && swarmctl app files restore -a {self._app}"
            self._object(
                f"a new task of {source.files.service_name} would start without its database {format_paths([path])}, "
                "and a volume can't replace that path",
                f"change the code or the Dockerfile to open it in the directory {directory}, and then run `{command}`",
                f"to start without such databases from now on, run `swarmctl env set {self._app} {DISABLE_COPY}=1`",
            )
        entries = dict.fromkeys((*needed, *list_entries(sources))) if needed else {}
        return [each for each in entries if not is_covered(each, self._planned)][: ENTRIES_MAX - len(self._planned)]

    def _plan_moves(
        self, sources: Sequence[TaskFiles], entries: Sequence[str], *, is_preferred: bool
    ) -> dict[str, FileMove]:
        """Return each service's move. The largest files come last, so that they win."""
        written = {entry for entry in entries if any(_has_written(each, entry) for each in sources)}
        moves: dict[str, FileMove] = {}
        # A task without files may write one until it stops. Its version never wins.
        for source in sorted(sources, key=lambda each: not each.files.content_bytes):
            own = [x for x in self._list_lacking(source, entries) if x not in written or _has_written(source, x)]
            if own and source.service is not None:
                move = moves.get(source.service.name, FileMove())
                paths = move.paths | {_locate(source.service.spec, x): model.get_entry_path(x) for x in own}
                paths |= self._list_relocated(source)
                if source.files.content_bytes:
                    ids, preferred = (*move.sources, source.files.id), (source.files.id,) * is_preferred
                else:
                    ids, preferred = (source.files.id, *move.sources), move.preferred
                moves[source.service.name] = FileMove(sources=ids, preferred=preferred, paths=paths)
        return moves


def _is_outdated(source: TaskFiles) -> bool:
    """Return whether an update has left a task running, which may be from before its service became admin-only."""
    service, task = source.service, source.task
    if service is None or task is None or service.update_status is None:
        return False
    is_updating = service.update_status.state in {UpdateState.UPDATING, UpdateState.PAUSED}
    return is_updating and task.spec_version != service.spec_version and not source.files.has_host_access
