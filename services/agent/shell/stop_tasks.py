"""Stops and removes all tasks on this node: ``python -m swarmbus.agent.shell.stop_tasks <node-id> <cluster-id>``.

``supervisor leave`` and ``supervisor down --tasks`` run it with the agent's environment after the node has stopped. It
exits with code 0 if nothing is left, and with code 1 if a driver couldn't be queried or failed to remove a task.
"""

from __future__ import annotations

import asyncio
import shutil
import sqlite3
import sys
from contextlib import closing

from swarmbus.agent.config import AgentSettings
from swarmbus.agent.core.app_files import PathRules
from swarmbus.agent.core.task_bundle import NodeFacts, build_bundle, format_task_name
from swarmbus.agent.drivers import select_drivers_to_load
from swarmbus.agent.drivers.api import Driver, DriverContext, Recovered, SupportsAppDirectory
from swarmbus.agent.drivers.task_files import TaskFileStore
from swarmbus.agent.drivers.task_ports import PortRange
from swarmbus.agent.shell.app_directories.node_directories import find_directory_name
from swarmbus.agent.shell.app_directories.retained import RetainedFileStore
from swarmbus.agent.shell.database import StoredTask, TaskDatabase
from swarmbus.agent.shell.drivers import TaskDriverRegistry
from swarmbus.agent.shell.firewall import remove_firewall
from swarmbus.agent.shell.log_archive import LogArchive
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.lifecycle.settings import load_settings
from swarmbus.kit.model.ids import ClusterId, NodeId
from swarmbus.kit.model.specs import Platform
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.log import Log, set_up
from swarmbus.kit.runtime.tasks import TaskOwner

GRACE_MAX_S = 10.0
"""Maximum stop grace period when the node leaves. It is short because the cluster may soon start replacement tasks."""


async def stop_all_tasks(settings: AgentSettings, node_id: NodeId, cluster_id: ClusterId) -> int:
    """Stop and remove all tasks. Return the number of tasks and drivers that failed."""
    log = Log("leave")
    async with TaskOwner("leave") as owner:
        drivers = TaskDriverRegistry(
            DriverContext(
                node_id=node_id,
                cluster_id=cluster_id,
                hostname=settings.hostname,
                addr="",
                state_dir=settings.state_dir,
                run_dir=settings.run_dir,
                docker_socket=settings.docker_socket,
                ports=PortRange(node_id, ""),
                clock=SystemClock(),
                log=log,
                tasks=owner,
            )
        )
        await drivers.reconcile(select_drivers_to_load(settings.drivers, ""), _ignore_driver_unload)
        tasks = await drivers.recover()
        remaining = 0
        for unrecovered in drivers.get_drivers_pending_recovery():
            remaining += 1
            log.error("task driver failed to list its tasks", driver=unrecovered.driver.name)
        node = NodeFacts(id=node_id, hostname=settings.hostname, platform=Platform())
        stored = {each.task.id: each for each in _load_stored_tasks(settings)}
        for each in stored.values():
            problem = drivers.problem(each.spec.task.driver)
            if problem and TaskState.STARTING <= each.status.state <= TaskState.RUNNING:
                remaining += 1
                log.error(
                    "failed to confirm that task stopped; it may still be running",
                    task=format_task_name(each.task, each.spec),
                    cause=problem,
                )
        running = [each for task_id, each in tasks.items() if each[1].running and task_id in stored]
        await asyncio.gather(
            *(_stop_task_gracefully(stored[found.task_id], node, driver, found) for driver, found in running)
        )
        archive = LogArchive(settings, SystemClock())
        await archive.load()
        (files := RetainedFileStore(settings.state_dir / "worker")).load()
        for task_id, (driver, found) in sorted(tasks.items()):
            if task_id in stored:
                await _retain_log(stored[task_id], node, driver, found, archive)
            try:
                if task_id in stored:
                    await _keep_files(stored[task_id], node, driver, found, files)
                await driver.discard(found)
            except Exception as error:  # noqa: BLE001 - on any driver error, count the task as remaining
                remaining += 1
                log.error("failed to remove task", task=task_id, driver=driver.name, cause=str(error))  # noqa: TRY400
        await drivers.unload()
    # Delete all secret files. Otherwise, the secret files of tasks that no driver reports would stay in memory until a
    # reboot.
    if not remaining:
        shutil.rmtree(TaskFileStore.of(settings.state_dir).base_directory, ignore_errors=True)
        await remove_firewall(node_id)
    return remaining


def _load_stored_tasks(settings: AgentSettings) -> tuple[StoredTask, ...]:
    """Return the tasks in the agent's database, or none if it can't be read.

    A disk error must not prevent stopping tasks.
    """
    try:
        with closing(TaskDatabase(settings.state_dir / "worker")) as database:
            return database.load()
    except (sqlite3.Error, OSError, SwarmError) as error:
        Log("leave").warning("killing tasks without a graceful stop", cause=str(error))
        return ()


async def _stop_task_gracefully(stored: StoredTask, node: NodeFacts, driver: Driver, found: Recovered) -> None:
    """Stop a task gracefully, as its service specifies.

    If that fails, the caller kills it when it discards the task.
    """
    grace_s = min(stored.spec.task.container.stop_grace_period_s, GRACE_MAX_S)
    try:
        controller = await driver.controller(build_bundle(stored.task, stored.spec, node, partial=True), found.handle)
        await controller.shutdown(grace_s)
    except Exception as error:  # noqa: BLE001 - on any driver error, the task is discarded anyway
        Log("leave").warning("failed to stop task gracefully", task=found.task_id, driver=driver.name, cause=str(error))


async def _retain_log(
    stored: StoredTask, node: NodeFacts, driver: Driver, found: Recovered, archive: LogArchive
) -> None:
    """Copy a task's log, so that it is still available if the node is started again."""
    try:
        controller = await driver.controller(build_bundle(stored.task, stored.spec, node, partial=True), found.handle)
        await archive.save(stored.task, stored.spec, controller)
    except Exception as error:  # noqa: BLE001 - on any driver error, the task is discarded anyway
        Log("leave").warning("failed to retain log of removed task", task=found.task_id, reason=str(error))


async def _keep_files(
    stored: StoredTask, node: NodeFacts, driver: Driver, found: Recovered, store: RetainedFileStore
) -> None:
    """Keep a task's own files. The node's next start searches the checkouts."""
    if find_directory_name(stored.spec) and stored.handle is not None and not stored.status.state.terminal:
        controller = await driver.controller(build_bundle(stored.task, stored.spec, node, partial=True), found.handle)
        await controller.terminate()
        assert isinstance(controller, SupportsAppDirectory), "both drivers support it"
        await store.collect(stored.task, stored.spec, controller, PathRules().is_data, SystemClock().wall())


async def _ignore_driver_unload(driver: str) -> None:
    """Do nothing when a driver is unloaded, because nothing here uses it."""


def main(arguments: list[str]) -> int:
    settings = load_settings(AgentSettings)
    set_up("leave", settings.log_level)
    node_id, cluster_id = arguments
    return 1 if asyncio.run(stop_all_tasks(settings, NodeId(node_id), ClusterId(cluster_id))) else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
