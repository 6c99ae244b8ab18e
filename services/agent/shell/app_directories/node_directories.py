"""Tracks which tasks use which checkout on this node, and finds their first data. Callers hold the directory's lock.

``worker/app-tasks/ID`` links to a task's checkout, from its preparation until the node has all of its files.

Invariant: a checkout is deleted only after its last task has exited, and a search has found no data, or has merged it.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final, Protocol

from swarmbus.agent.core.app_files import PathRules, list_mount_points
from swarmbus.agent.core.app_tasks import DirectoryUser
from swarmbus.agent.drivers import api
from swarmbus.agent.drivers.file_trees import read_roots
from swarmbus.agent.drivers.process.app_cache import FULL
from swarmbus.agent.shell.app_directories import transfers
from swarmbus.agent.shell.app_directories.checkout import Checkout
from swarmbus.agent.shell.app_directories.directory import AppDirectory
from swarmbus.agent.shell.app_directories.retained import RetainedFileStore
from swarmbus.agent.shell.driver_calls import Blocked
from swarmbus.agent.shell.local_volumes import LocalVolumeTracker
from swarmbus.agent.shell.managed_task import ManagedTask
from swarmbus.agent.taskd.files import remove_tree
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.session import AssignedTask
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.objects import SpecVersion, get_spec_stack
from swarmbus.kit.model.previous_release.linked_paths import without_links
from swarmbus.kit.model.specs import TaskSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage import app_directories as model
from swarmbus.kit.model.storage.app_directories import DISPOSABLE_PATHS, PERSISTENT_PATHS, AppRole, get_app_directory
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.syntax.image_names import split_image
from swarmbus.kit.model.text import describe_exception
from swarmbus.kit.model.workloads.app_variables import PROGRAM
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.files import make_directory
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.threads import run_to_end

RETRY_S: Final = 0.1
NO_CHECKOUT: Final = Path("none")


class NodeTasks(Protocol):
    @property
    def entries(self) -> Mapping[TaskId, ManagedTask]: ...
    async def get_controller(self, entry: ManagedTask) -> api.Controller: ...
    def get_driver(self, name: str) -> api.Driver: ...
    def get_assignment(self, task_id: TaskId) -> AssignedTask | None: ...


def find_directory_name(spec: SpecVersion) -> str:
    """Return a task's directory. A task from a 0.5.0 leader has none, but its successor gets the default one."""
    if spec.task.driver not in {"process", "docker"} or not spec.task.container.image:
        return ""
    default = f"{get_spec_stack(spec)}_{model.NAME_SUFFIX}" if PROGRAM in spec.annotations.labels else ""
    name = get_app_directory(spec.task) or default
    return name if model.is_directory_name(name) else ""


def compute_version(task: TaskSpec, image: str) -> str:
    return hashlib.sha256(
        f"{task.driver} {is_confined(task)} {task.container.user} {split_image(image)[2] or image}".encode()
    ).hexdigest()


def is_over(entry: ManagedTask) -> bool:
    return entry.has_exited or entry.machine.status.state.terminal


def is_running(entry: ManagedTask) -> bool:
    return (entry.uses_files or entry.was_running or entry.machine.handle is not None) and not is_over(entry)


def limit_paths(paths: Iterable[str]) -> tuple[str, ...]:
    return tuple(each.encode(errors="replace").decode()[:200] for each in islice(paths, model.PATHS_MAX))


class NodeDirectories:
    def __init__(self, worker_dir: Path, clock: Clock, tasks: NodeTasks, volumes: LocalVolumeTracker) -> None:
        self.volumes_dir = worker_dir / "volumes"
        self.links_dir = worker_dir / "app-tasks"
        self.clock = clock
        self.tasks = tasks
        self.volumes = volumes
        self.retained = RetainedFileStore(worker_dir)
        self.directories: dict[str, AppDirectory] = {}
        self.task_ids: dict[str, dict[TaskId, None]] = {}
        self.links: dict[str, Path] = {}
        self.clean: set[Checkout] = set()
        """The checkouts that no task has used since a search found no data."""
        self._declarations: dict[str, set[str]] = {}
        self.has_work = asyncio.Event()

    def get_directory(self, name: str) -> AppDirectory:
        if name not in self.directories:
            self.directories[name] = AppDirectory(self.volumes_dir / name)
            self.has_work.set()
        return self.directories[name]

    async def get_controller(self, entry: ManagedTask) -> api.SupportsAppDirectory:
        controller: object = await self.tasks.get_controller(entry)
        assert isinstance(controller, api.SupportsAppDirectory), "both drivers support it"
        return controller

    def list_entries(self, name: str) -> list[ManagedTask]:
        entries = filter(None, map(self.tasks.entries.get, self.task_ids.get(name, ())))
        self.task_ids[name] = {x.task.id: None for x in entries if find_directory_name(x.spec) == name}
        return [self.tasks.entries[each] for each in self.task_ids[name]]

    def list_users(self, name: str) -> list[DirectoryUser]:
        main, users = self.get_directory(name).main, []
        for entry in self.list_entries(name):
            task, status, assigned = entry.task, entry.machine.status, self.tasks.get_assignment(entry.task.id)
            link = self.links.get(task.id)
            is_wanted = assigned is not None and task.desired_state <= TaskState.COMPLETE and not is_over(entry)
            user = DirectoryUser(
                id=task.id,
                service_id=task.service_id,
                slot=task.slot,
                role=AppRole.SERVICE if assigned is None else assigned.app_role,
                version=""
                if link == NO_CHECKOUT
                else compute_version(entry.spec.task, entry.spec.task.container.image),
                created_at=task.meta.created_at,
                has_ports=bool(entry.spec.endpoint.ports),
                is_wanted=is_wanted,
                is_running=is_running(entry),
                is_waiting=is_wanted and entry.is_waiting_for_files,
                is_outside=main is None or link != main.path,
                completed_at=status.timestamp if status.state is TaskState.COMPLETE else 0.0,
            )
            users.append(user)
        return users

    def link(self, entry: ManagedTask, checkout: Path) -> None:
        if self.links.get(entry.task.id) != checkout:
            if checkout != NO_CHECKOUT and any(each.is_symlink() for each in checkout.iterdir()):
                raise api.Rejected(f"the application's directory {checkout} has a link in the place of a directory")
            make_directory(self.links_dir)
            (new := self.links_dir / f"{entry.task.id}.new").unlink(missing_ok=True)
            new.symlink_to(checkout)
            new.rename(self.links_dir / entry.task.id)
            self.links[entry.task.id] = checkout

    def build_rules(
        self, entries: Sequence[ManagedTask], checkout: Path, env: Sequence[str] | None = None
    ) -> PathRules:
        """Return the rules on which the unfinished tasks agree, or else those of the last. ``env`` replaces theirs."""
        entries = [x for x in entries if not is_over(x)] or sorted(entries, key=lambda x: x.task.meta.created_at)[-1:]
        tasks = [without_links(each.spec.task) for each in entries]
        envs = [each.container.env for each in tasks] if env is None else [env]
        return PathRules(
            _list_disposable(envs),
            {*model.list_declared_paths(each, PERSISTENT_PATHS) for each in envs},
            {*model.list_declared_paths(each, model.REPLACEABLE_PATHS) for each in envs},
            roots={} if checkout == NO_CHECKOUT else read_roots(checkout),
            member=max(map(model.find_member_directory, tasks), default=""),
            mount_points={*list_mount_points(each.container) for each in tasks},
        )

    async def settle(self, name: str) -> None:
        """Collect the files of exited tasks, choose the main checkout at the first data, and drop unused checkouts."""
        directory, entries = self.get_directory(name), self.list_entries(name)
        await run_to_end(directory.load)
        for entry in (each for each in entries if is_over(each) and each.task.id in self.links):
            try:
                await self._collect(entry, self.build_rules(entries, self.links[entry.task.id]))
            except (OSError, SwarmError) as error:  # The task stays linked, so it isn't removed.
                Log("files").warning(
                    "failed to keep files of task", task=entry.task.id, reason=describe_exception(error)
                )
        await self._check_declarations(directory, entries)
        newest = directory.find_newest() if entries else None
        for checkout in [each for each in directory.checkouts.values() if each is not directory.main]:
            users = [each for each in entries if self.links.get(each.task.id) == checkout.path]
            rules, is_in_use = self.build_rules(entries, checkout.path), any(map(is_running, users))
            if checkout in self.clean or (is_in_use and directory.main is not None):
                has_data = False
            elif not (has_data := await asyncio.to_thread(_has_data, checkout, rules)) and not is_in_use:
                self.clean.add(checkout)
            if has_data and directory.main is None:
                await run_to_end(directory.set_main, checkout)
            elif has_data and directory.main is not None:
                await run_to_end(transfers.merge_checkout, checkout, directory.main, rules)
                await run_to_end(directory.remove_checkout, checkout)
            elif not users and checkout is not newest:
                self.clean.discard(checkout)
                await run_to_end(directory.remove_checkout, checkout)
        if not entries and not directory.has_data:
            await run_to_end(directory.remove)
            del self.directories[name]

    async def _collect(self, entry: ManagedTask, rules: PathRules) -> None:
        if entry.spec.task.driver == "docker" or self.links[entry.task.id] == NO_CHECKOUT:
            controller = await self.get_controller(entry)
            await self.retained.collect(entry.task, entry.spec, controller, rules.is_data, self.clock.wall())
        (self.links_dir / entry.task.id).unlink(missing_ok=True)
        del self.links[entry.task.id]

    async def _check_declarations(self, directory: AppDirectory, entries: Sequence[ManagedTask]) -> None:
        """Release the pin of a directory whose data has just been declared disposable."""
        name, main = directory.path.name, directory.main
        running = [each.spec.task for each in entries if is_running(each)]
        declared = _list_disposable([each.container.env for each in running])
        if not running or not declared or self._declarations.get(name) == declared:
            return
        self._declarations[name] = declared
        if main is None or any(map(model.declares_data, map(without_links, running))):
            return
        if not await asyncio.to_thread(_has_data, main, self.build_rules(entries, main.path)):
            await run_to_end(directory.set_main, None)
            self.volumes.release(VolumeKey(engine="", name=name))

    async def search_running_tasks(self, name: str) -> None:
        """Find the data that tasks have outside a checkout, which ties them to this node too."""
        entries = self.list_entries(name)
        for entry in [each for each in entries if each.machine.handle is not None and not is_over(each)]:
            link = self.links.get(entry.task.id)
            if link is None or (link != NO_CHECKOUT and entry.spec.task.driver != "docker"):
                continue
            controller = await self.get_controller(entry)
            with suppress(api.TaskGone, api.Temporary):
                entry.own_files = await controller.list_own_files(self.build_rules(entries, link).is_data)
            if entry.own_files and not (directory := self.get_directory(name)).has_data:
                if link == NO_CHECKOUT:
                    await run_to_end(directory.expect_data)
                else:
                    await run_to_end(directory.set_main, directory.checkouts[link.name])

    async def provide_checkout(self, entry: ManagedTask, image: str) -> Checkout:
        """Return a checkout of an image, which is created if necessary."""
        name, version = find_directory_name(entry.spec), compute_version(entry.spec.task, image)
        await run_to_end((directory := self.get_directory(name)).load)
        if directory.is_flat and any(is_running(x) and x.spec.task.container.mounts for x in self.list_entries(name)):
            raise Blocked(
                "waiting for the tasks that use the earlier layout of the volume to exit", retry_after_s=RETRY_S
            )
        for found in directory.list_checkouts(version):
            # A change of version uses up its source, which a running job may still need.
            if directory.main in {None, found} or found in self.clean:
                return found
        try:
            await run_to_end(directory.create)
            files = directory.create_temporary()
            try:
                controller = await self.get_controller(entry)
                await controller.export_app(image, files, read_roots(directory.main.path) if directory.main else {})
                new = await run_to_end(directory.add_checkout, files, version)
            finally:
                await run_to_end(remove_tree, str(files))
        except OSError as error:
            if error.errno in FULL:
                raise api.NoSpace(f"cannot create the task's files: {error.strerror}") from error
            raise
        self.clean.add(new)
        return new


def _has_data(checkout: Checkout, rules: PathRules) -> bool:
    """Files that can't be read may be data."""
    try:
        return checkout.has_changes(rules)
    except OSError:
        return True


def _list_disposable(envs: Sequence[Sequence[str]]) -> set[str]:
    declared = [set(model.list_declared_paths(each, DISPOSABLE_PATHS)) for each in envs]
    return set.intersection(*declared) if declared else set()
