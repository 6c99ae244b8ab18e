"""Takes applications' tasks through their directory's steps, and reports it. ``core/app_tasks.py`` has the rules.

Invariant: the leader has the report of a new volume before it learns that the volume's task has exited.
"""

from __future__ import annotations

import asyncio
import os
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmbus.agent.core import app_tasks
from swarmbus.agent.core.app_files import APP_ROOT
from swarmbus.agent.drivers import api
from swarmbus.agent.drivers.local_volumes import APP_STATE_FILE
from swarmbus.agent.shell.app_directories.node_directories import (
    NO_CHECKOUT,
    NodeDirectories,
    NodeTasks,
    find_directory_name,
    is_over,
    is_running,
    limit_paths,
)
from swarmbus.agent.shell.app_directories.starts import DirectoryStarter
from swarmbus.agent.shell.driver_calls import Blocked
from swarmbus.agent.shell.local_volumes import LocalVolumeTracker
from swarmbus.agent.shell.managed_task import ManagedTask
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage import app_directories as model
from swarmbus.kit.model.storage.app_directories import get_app_directory
from swarmbus.kit.model.storage.local_volumes import VolumeKey, is_volume_name
from swarmbus.kit.model.syntax.image_names import find_image_stack, parse_registry_host
from swarmbus.kit.model.text import describe_exception
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.dynamic_users import derive_user_id, is_dynamic_user
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.threads import run_to_end

SEARCH_INTERVAL_S: Final = 1.0
SEARCH_INTERVAL_MAX_S: Final = 60.0
FILES_PER_S: Final = 1000
"""The interval grows with the number of files to check, so that searches take about 1% of a core."""
FILES_PER_CONTAINER: Final = 5000


class AppDirectoryKeeper:
    def __init__(self, worker_dir: Path, clock: Clock, tasks: NodeTasks, volumes: LocalVolumeTracker) -> None:
        self._node = NodeDirectories(worker_dir, clock, tasks, volumes)
        self._starter = DirectoryStarter(self._node)
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._reports: dict[str, model.AppDirectoryReport] = {}
        self._log = Log("files")

    def load(self) -> None:
        """Blocks."""
        self._node.retained.load()
        self._node.links = {each.name: each.readlink() for each in self._node.links_dir.glob("*")}
        for state in self._node.volumes_dir.glob(f"[!.]*{model.NAME_SUFFIX}/{APP_STATE_FILE}"):
            self._node.get_directory(state.parent.name)

    def adopt(self, entry: ManagedTask) -> None:
        """Watch a stored task, which an agent of 0.5.0 may have started."""
        if name := find_directory_name(entry.spec):
            self._node.get_directory(name)
            self._node.task_ids.setdefault(name, {})[entry.task.id] = None
            if entry.task.id not in self._node.links and is_running(entry):
                self._node.link(entry, NO_CHECKOUT)

    async def run(self) -> None:
        while True:
            await self.search()
            if not (self._node.directories or self._node.retained.records):
                self._node.has_work.clear()
                await self._node.has_work.wait()
            checkouts = (*each.checkouts.values() for each in self._node.directories.values() if not each.has_data)
            containers = (
                x
                for x in self._node.tasks.entries.values()
                if x.task.id in self._node.links and x.spec.task.driver == "docker"
            )
            files = sum(len(each.verified) for each in checkouts) + FILES_PER_CONTAINER * len(list(containers))
            await asyncio.sleep(max(SEARCH_INTERVAL_S, min(SEARCH_INTERVAL_MAX_S, files / FILES_PER_S)))

    async def search(self) -> None:
        self._node.retained.drop_deleted()
        for name in [each for each in self._node.directories if not self._locks[each].locked()]:
            try:
                async with self._locks[name]:
                    await self._node.settle(name)
                    await self._node.search_running_tasks(name)
            except (OSError, SwarmError) as error:
                self._log.warning(
                    "failed to check application directory", volume=name, reason=describe_exception(error)
                )
            self.report(name)
        self._send_reports()

    def get_lock(self, name: str) -> asyncio.Lock:
        """Return the lock under which the agent changes a directory."""
        return self._locks[name]

    def describe_for_bundle(self, entry: ManagedTask) -> tuple[str, int]:
        """Return ``TaskBundle.checkout`` and ``app_uid``. The processes share a user, which may already own a volume."""
        if not get_app_directory(entry.spec.task) or not (name := find_directory_name(entry.spec)):
            return "", 0
        mounts = (*each.spec.task.container.mounts for each in self._node.list_entries(name))
        volumes = (
            self._node.volumes_dir / x.source for x in mounts if x.type is MountType.VOLUME and is_volume_name(x.source)
        )
        owners = (each.stat().st_uid for each in volumes if each.exists())
        return str(self._node.links_dir / entry.task.id), next(filter(is_dynamic_user, owners), derive_user_id(name))

    async def before_prepare(self, entry: ManagedTask) -> None:
        """Raises Temporary or Rejected."""
        if (copy := entry.spec.task.copies) is not None and copy.is_new and copy.name in self._node.directories:
            await self._clear_for_copy(copy.name)
        if not get_app_directory(entry.spec.task) or not (name := find_directory_name(entry.spec)):
            return
        await (await self._node.get_controller(entry)).fetch_app(entry.spec.task.container.image)
        try:
            async with self._locks[name]:
                self._node.link(entry, (await self._node.provide_checkout(entry, entry.spec.task.container.image)).path)
        finally:
            self.report(name)
        if isinstance(engine := self._node.tasks.get_driver(entry.spec.task.driver), api.SupportsVolumes):
            known = {each.name for each in (await engine.volumes()).volumes} if entry.spec.task.container.mounts else ()
            self._starter.new_volumes.update(each.name for each in entry.write_targets if each.name not in known)

    async def before_start(self, entry: ManagedTask) -> None:
        """Raises Temporary or Rejected."""
        if is_running(entry) or not (name := find_directory_name(entry.spec)):
            return
        try:
            async with self._locks[name]:
                await self._node.settle(name)
                if not get_app_directory(entry.spec.task):
                    self._node.link(entry, NO_CHECKOUT)
                    await self._starter.pass_on_files(entry, self._starter.list_retained([entry]))
                elif entry.task.id not in self._node.links:
                    raise api.Rejected("the task was prepared before the node's upgrade")
                else:
                    await self._starter.enter_directory(entry, self._node.get_directory(name))
                entry.uses_files, entry.is_waiting_for_files = True, False
        finally:
            self.report(name)

    async def after_exit(self, entry: ManagedTask) -> None:
        """Collect a task's files. If that fails, the directory's next search tries again."""
        if entry.task.id not in self._node.links:
            return
        entry.has_exited, name = True, find_directory_name(entry.spec)
        with suppress(OSError, SwarmError):
            async with self._locks[name]:
                await self._node.settle(name)
        self.report(name)
        if self._node.get_directory(name).has_data:
            await self._node.volumes.wait_until_reported(VolumeKey(engine="", name=name))

    async def before_removal(self, entry: ManagedTask, controller: api.Controller) -> None:
        """Raises Temporary while the task has files that the node lacks."""
        if entry.task.id in self._node.links:
            if is_running(entry):
                await controller.terminate()
            await self.after_exit(entry)
        if entry.task.id in self._node.links:
            raise Blocked("cannot keep the files that the task wrote", retry_after_s=SEARCH_INTERVAL_MAX_S)

    async def check_release(self, entry: ManagedTask, release: model.ReleaseCheck) -> model.ReleaseCheckResult:
        """Return the effect of a task's replacement on its files. Only its application's own images are read."""
        task, name = entry.spec.task, find_directory_name(entry.spec)
        stores = (parse_registry_host(task.container.image), find_image_stack(task.container.image))
        if not name or (parse_registry_host(release.image), find_image_stack(release.image)) != stores:
            return model.ReleaseCheckResult()
        controller = await self._node.get_controller(entry)
        if self._node.get_directory(name).has_data:
            await controller.fetch_app(release.image)
        try:
            async with self._locks[name]:
                await self._node.settle(name)
                directory, own = self._node.get_directory(name), self._node.links.get(entry.task.id, NO_CHECKOUT)
                rules, unsaved = self._node.build_rules([entry], own, release.env), []
                if task.driver == "docker" and is_running(entry) and (own != NO_CHECKOUT or os.geteuid()):
                    mounts = () if os.geteuid() else release.mount_targets  # Only root can fill a volume.
                    unsaved = await controller.list_own_files(
                        lambda x: rules.is_data(x) and not model.is_covered(x, mounts)
                    )
                if directory.main is None:
                    return model.ReleaseCheckResult(unsaved=tuple(unsaved))
                new = await self._node.provide_checkout(entry, release.image)
                plan = await asyncio.to_thread(directory.main.plan, new.index, rules)
        finally:
            self.report(name)
        return model.ReleaseCheckResult(
            conflicts=limit_paths(plan.conflicts),
            kept=limit_paths(plan.kept),
            displaced=limit_paths([*map(rules.get_name, plan.displaced)]),
            unsaved=limit_paths(unsaved),
        )

    def on_task_change(self, entry: ManagedTask) -> None:
        if name := find_directory_name(entry.spec):
            self._node.task_ids.setdefault(name, {})[entry.task.id] = None
            self.report(name)

    def report(self, name: str) -> None:
        """Send the node's report if one directory's part of it has changed."""
        directory, before = self._node.directories.get(name), self._reports.pop(name, None)
        if directory is not None and directory.has_data:
            entries, users = self._node.list_entries(name), self._node.list_users(name)
            kept = directory.main and directory.main.path / APP_ROOT / model.KEPT_DIRECTORY
            self._reports[name] = model.AppDirectoryReport(
                name=name,
                misplaced_tasks=tuple(app_tasks.list_misplaced_tasks(users, self._node.clock.wall())),
                unsaved_paths=limit_paths(sorted({*each.own_files for each in entries if is_running(each)})),
                kept_path=str(kept) if kept and os.path.lexists(kept) else "",
            )
        if self._reports.get(name) != before:
            self._send_reports()

    def _send_reports(self) -> None:
        starting = {
            x.task.service_id for x in self._node.tasks.entries.values() if not is_over(x) and not is_running(x)
        }
        retained = (
            model.RetainedFiles(service_name=record.files.service_name, path=str(self._node.retained.locate(key)))
            for key, record in sorted(self._node.retained.records.items())
            if record.owner.service_id not in starting
        )
        self._node.volumes.report_app_directories(
            tuple(self._reports[x] for x in sorted(self._reports)), tuple(retained)[: model.PATHS_MAX]
        )

    async def _clear_for_copy(self, name: str) -> None:
        """Delete a directory without data, whose name a restore or a move needs."""
        async with self._locks[name]:
            await self._node.settle(name)
            if not (directory := self._node.get_directory(name)).has_data:
                if running := [
                    each.spec.annotations.name for each in self._node.list_entries(name) if is_running(each)
                ]:
                    scale = " ".join(f"{each}=0" for each in dict.fromkeys(running))
                    raise api.Rejected(
                        f"the application runs without that volume: first run `swarmctl service scale {scale}`"
                    )
                await run_to_end(directory.remove)
