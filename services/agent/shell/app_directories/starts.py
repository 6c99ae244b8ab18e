"""Lets a task start only when its checkout has the task's version, and all the files that the node retains for it."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable
from pathlib import Path

from swarmbus.agent.core import app_tasks
from swarmbus.agent.drivers import api
from swarmbus.agent.shell.app_directories import transfers
from swarmbus.agent.shell.app_directories.checkout import Checkout
from swarmbus.agent.shell.app_directories.directory import AppDirectory, prepare_start
from swarmbus.agent.shell.app_directories.node_directories import (
    RETRY_S,
    NodeDirectories,
    compute_version,
    is_over,
    is_running,
    limit_paths,
)
from swarmbus.agent.shell.driver_calls import Blocked
from swarmbus.agent.shell.managed_task import ManagedTask
from swarmbus.kit.model.data_mounts import list_slot_volume_mounts
from swarmbus.kit.model.objects import get_spec_stack
from swarmbus.kit.model.previous_release.linked_paths import without_links
from swarmbus.kit.model.storage import app_directories as model
from swarmbus.kit.model.storage.app_directories import PERSISTENT_PATHS
from swarmbus.kit.model.workloads.app_variables import PROGRAM
from swarmbus.kit.runtime.threads import run_to_end


class DirectoryStarter:
    def __init__(self, node: NodeDirectories) -> None:
        self._node = node
        self.new_volumes: set[str] = set()
        """The Docker volumes that no task has used, and that so have only files of an image."""

    async def enter_directory(self, entry: ManagedTask, directory: AppDirectory) -> None:
        name, task = directory.path.name, without_links(entry.spec.task)
        entries = self._node.list_entries(name)
        retained = await self._drop_disposable(self.list_retained(entries), entry)
        if directory.main is None and (directory.has_data or retained or model.declares_data(task)):
            await run_to_end(directory.set_main, await self._node.provide_checkout(entry, task.container.image))
        if directory.main is not None:
            users = self._node.list_users(name)
            own = next(each for each in users if each.id == entry.task.id)
            if reason := app_tasks.describe_wait(own, users, self._node.clock.wall()):
                entry.is_waiting_for_files = True
                raise Blocked(reason, retry_after_s=RETRY_S)
        checkout = await self._node.provide_checkout(entry, task.container.image)
        if directory.main not in {None, checkout}:
            checkout = await self._switch(entry, directory, checkout)
        self._node.link(entry, checkout.path)
        self._node.clean.discard(checkout)
        if (owner := (await self._node.get_controller(entry)).get_file_owner()) and not any(map(is_running, entries)):
            await run_to_end(checkout.change_owner, owner)
        rules, member = self._node.build_rules([entry], checkout.path), model.find_member_directory(task)
        if checkout is directory.main:
            volumes = await self._locate_volumes(entry)
            await run_to_end(transfers.merge_incoming, directory, member)
            mounted = [{x.target for x in each.spec.task.container.mounts} for each in entries if not is_over(each)]
            shared = [each for each in volumes if all(each.target in targets for targets in mounted)]
            await run_to_end(transfers.fill_volumes, checkout, shared, rules)
            for key in retained:
                top = self._node.retained.locate(key)
                await run_to_end(
                    transfers.merge_retained, top, key, checkout, volumes, is_container=task.driver == "docker"
                )
            await self.pass_on_files(entry, retained, checkout)
        self.new_volumes.difference_update(each.name for each in entry.write_targets)
        persistent = model.list_declared_paths(task.container.env, PERSISTENT_PATHS)
        await run_to_end(prepare_start, checkout, member, persistent, rules)

    async def _switch(self, entry: ManagedTask, directory: AppDirectory, new: Checkout) -> Checkout:
        """Change the main checkout's version. After a failed release, a conflict must not keep the old one down."""
        main, env = directory.main, entry.spec.task.container.env
        assert main is not None, "the directory has data"
        entries = self._node.list_entries(directory.path.name)
        alike = [x for x in entries if compute_version(x.spec.task, x.spec.task.container.image) == new.index.version]
        plan = await asyncio.to_thread(main.plan, new.index, self._node.build_rules(alike, new.path))
        has_run = any(each.uses_files or each.was_running for each in alike)
        if (
            plan.conflicts
            and not has_run
            and new.index.version not in {main.index.version, main.index.previous_version}
        ):
            app = get_spec_stack(entry.spec) if PROGRAM in entry.spec.annotations.labels else ""
            raise api.Rejected("; ".join(model.describe_conflicts(app, env, limit_paths(plan.conflicts))))
        await run_to_end(transfers.set_aside, main, plan.displaced)
        await run_to_end(directory.switch_main, new, plan)
        self._node.clean.discard(new)
        return main

    def list_retained(self, entries: Iterable[ManagedTask]) -> list[str]:
        """Return the retained files of these tasks' services. Those of a server, and then the newest, come first."""
        services = {str(each.task.service_id): bool(each.spec.endpoint.ports) for each in entries}
        found = {key: each for key, each in self._node.retained.records.items() if each.owner.service_id in services}
        return sorted(
            found, key=lambda x: (services[found[x].owner.service_id], found[x].files.retained_at), reverse=True
        )

    async def _drop_disposable(self, retained: Iterable[str], entry: ManagedTask) -> list[str]:
        left, is_container = [], entry.spec.task.driver == "docker"
        for key in retained:
            rules = self._node.build_rules([entry], self._node.links[entry.task.id])
            if await asyncio.to_thread(
                transfers.has_data, self._node.retained.locate(key), rules, is_container=is_container
            ):
                left.append(key)
            else:
                await run_to_end(self._node.retained.remove, key)
        return left

    async def pass_on_files(self, entry: ManagedTask, retained: Iterable[str], main: Checkout | None = None) -> None:
        """Give a task the own files of its slot's last task, if it has the same image. ``main`` keeps the others."""
        controller, is_first = await self._node.get_controller(entry), True
        for key in retained:
            record, path = self._node.retained.records[key], self._node.retained.locate(key)
            is_own = (record.owner.service_id, record.files.slot) == (entry.task.service_id, entry.task.slot)
            if await run_to_end(self._node.retained.remove_if_empty, key) or not is_own:
                continue
            is_same = main is None or record.image == entry.spec.task.container.image
            if is_first and is_same and await controller.import_own_files(path):
                await run_to_end(self._node.retained.remove, key)
            elif main is not None:
                await run_to_end(transfers.keep_files, transfers.Location(path), key, main)
                await run_to_end(self._node.retained.remove, key)
            is_first = False

    async def _locate_volumes(self, entry: ManagedTask) -> list[transfers.MountedVolume]:
        engine = self._node.tasks.get_driver(entry.spec.task.driver)
        if not isinstance(engine, api.SupportsVolumes) or os.geteuid():
            return []
        mounts = list_slot_volume_mounts(entry.spec, entry.task.service_id, entry.task.slot)
        return [
            transfers.MountedVolume(
                x.mount.target, Path(await engine.make_volume(x.key.name)), x.key.name in self.new_volumes
            )
            for x in mounts
            if x.key.engine and not x.mount.read_only and not x.mount.subpath
        ]
