"""Finds the users of a local volume that aren't this node's tasks: other containers, and processes on the host.

``core.volume_locks`` decides which containers count. A process counts if it has a file in the volume open for writing
and the agent may inspect it, which requires root or the same user. The result is a snapshot: nothing here prevents
another user from starting later.
"""

from __future__ import annotations

import asyncio
import os
import stat
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from pathlib import Path, PurePath

from swarmbus.agent.core.task_bundle import NodeFacts
from swarmbus.agent.core.volume_locks import (
    EngineMounts,
    ForeignContainer,
    WritableLocation,
    describe_engine_outage,
    describe_foreign_process,
    find_foreign_container,
    find_migrated_container,
)
from swarmbus.agent.drivers.api import SupportsForeignMounts
from swarmbus.agent.shell.managed_task import ManagedTask
from swarmbus.agent.taskd.processes import all_pids, read_proc_stat
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.objects import Node, get_spec_stack
from swarmbus.kit.model.stacks import MIGRATED_LABEL_PREFIX
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.reasons import ReasonCode
from swarmbus.kit.model.status.status_reasons import get_status_reason
from swarmbus.kit.model.status.volume_waits import VolumeWait
from swarmbus.kit.model.storage.mounted_data import locate_data
from swarmbus.kit.runtime.files import read_text_or_empty
from swarmbus.kit.runtime.log import Log

POLL_INTERVAL_S = 2.0
"""How often the check is repeated while a task waits, or while a copy needs exclusive access."""
TIMEOUT_S = 10.0
"""The time limit for an engine's response, and separately for inspecting the host's paths and processes."""
DESCRIPTORS_MAX = 10_000
"""The number of file descriptors that are inspected per process. The rest are ignored."""
ANCESTORS_MAX = 100

_Listings = dict[str, EngineMounts]
"""The responses that one check has received, by engine."""


class ForeignWriterDetector:
    def __init__(
        self,
        engines: Callable[[], Mapping[str, object]],
        tasks: Callable[[], Iterable[ManagedTask]],
        node: NodeFacts,
    ) -> None:
        """``engines`` returns the drivers that manage volumes, by name. ``tasks`` returns this node's tasks."""
        self._engines = engines
        self._tasks = tasks
        self._volumes_dir = node.volumes_dir
        self._hostname = node.hostname
        self._log = Log("volumes")
        self._migrated_stacks: set[str] = set()

    def update_node(self, node: Node) -> None:
        labels = (each for each in node.spec.annotations.labels if each.startswith(MIGRATED_LABEL_PREFIX))
        self._migrated_stacks = {each.removeprefix(MIGRATED_LABEL_PREFIX) for each in labels} - {""}

    async def find_before_start(self, entry: ManagedTask, pinned: Collection[str]) -> VolumeWait | None:
        """Return the obstacle to a task's start, or None. Each engine lists its containers at most once."""
        listings: _Listings = {}
        wait = await self._find_migrated(entry, listings) if entry.spec.task.copies is None else None
        for volume in sorted(each for each in entry.write_targets if each.name in pinned):
            wait = wait or await self.find(volume, entry.task.id, listings=listings)
        return wait

    async def _find_migrated(self, entry: ManagedTask, listings: _Listings) -> VolumeWait | None:
        """Return the wait for a migrated stack or service that writes to a task's data from Docker Swarm, or None."""
        stack = get_spec_stack(entry.spec)
        own = self._migrated_stacks & {stack}
        is_container = entry.spec.task.driver == "docker"
        counts_paths = bool(own) or is_container
        targets = sorted(x for x in entry.write_targets if x.engine or (counts_paths and x.name.startswith("/")))
        engine = self._engines().get("docker")
        if not (targets and (self._migrated_stacks or is_container) and isinstance(engine, SupportsForeignMounts)):
            return None
        try:
            listing = await _list_mounts("docker", engine, listings)
        except (SwarmError, TimeoutError) as error:
            wait = describe_engine_outage(targets[0].name, str(error) or "the engine timed out", self._hostname)
            return wait if engine.has_responded() else None
        # A migration leaves exited containers. They count only for a task that has seen Docker Swarm run the stack.
        has_waited = get_status_reason(entry.machine.status).code is ReasonCode.VOLUME_IN_USE
        containers = [each for each in listing.containers if has_waited or each.state != "exited"]
        twins = [each for each in containers if each.service == entry.spec.annotations.name and not each.swarmbus_node]
        containers = [each for each in containers if each.stack in self._migrated_stacks or each in twins]

        def find_rival(resolve: Callable[[str], str]) -> VolumeWait | None:
            for target in targets:
                data = locate_data(target.name, directory=listing.volumes.get(target.name, ""))
                data = data._replace(path=data.path and resolve(data.path))
                candidates = (each for each in containers if target.engine or each.stack in own or each in twins)
                rivals = (_resolve_mount_paths(each, resolve) for each in candidates)
                if found := find_migrated_container(data, stack, rivals, self._hostname):
                    return found
            return None

        if (found := find_rival(str)) or not containers:
            return found
        return await self._inspect_host(lambda: find_rival(os.path.realpath), targets[0])

    async def find(
        self,
        volume: WritableLocation,
        task_id: str,
        *,
        counts_readers: bool = False,
        is_quick: bool = False,
        listings: _Listings | None = None,
    ) -> VolumeWait | None:
        """Return the obstacle to a task's exclusive access to a volume, or None if there is none.

        With ``is_quick``, only the containers that an engine reports count, and symbolic links aren't resolved.
        """
        directory = "" if volume.engine else f"{self._volumes_dir}/{volume.name}"
        containers: list[ForeignContainer] = []
        for name, engine in sorted(self._engines().items()):
            # An engine that has never responded may be uninstalled, or inaccessible to a rootless node. Such an engine
            # must not block the node's own volumes forever.
            if not isinstance(engine, SupportsForeignMounts) or not (name == volume.engine or engine.has_responded()):
                continue
            try:
                listing = await _list_mounts(name, engine, {} if listings is None else listings)
            except (SwarmError, TimeoutError) as error:
                reason = str(error) or f"the {name} engine did not respond within {TIMEOUT_S:g} s"
                return None if is_quick else describe_engine_outage(volume.name, reason, self._hostname)
            containers += listing.containers
            directory = listing.volumes.get(volume.name, "") if name == volume.engine else directory
        if not directory:
            return None

        def find_container(path: str, among: Iterable[ForeignContainer]) -> VolumeWait | None:
            return find_foreign_container(volume.name, path, among, self._hostname, counts_readers=counts_readers)

        found = find_container(directory, containers)
        if found is not None or is_quick:
            return found
        own_pids = self._get_own_pids(volume, task_id)

        def inspect_host() -> VolumeWait | None:
            found = find_container(os.path.realpath(directory), map(_resolve_mount_paths, containers))
            writer = None if found or own_pids is None else _find_writing_process(Path(directory), own_pids)
            return found if writer is None else describe_foreign_process(volume.name, *writer, self._hostname)

        return await self._inspect_host(inspect_host, volume)

    async def _inspect_host(
        self, inspect: Callable[[], VolumeWait | None], volume: WritableLocation
    ) -> VolumeWait | None:
        try:
            async with asyncio.timeout(TIMEOUT_S):
                return await asyncio.to_thread(inspect)
        except TimeoutError:
            # Continue, because an unresponsive network mount of an unrelated container must not block every database.
            self._log.warning("timed out checking host processes for volume writers", volume=volume.name)
            return None

    def _get_own_pids(self, volume: WritableLocation, task_id: str) -> set[int] | None:
        """Return the main processes of this node's tasks, or None if a task on the volume hasn't reported its PID."""
        pids = set()
        for each in self._tasks():
            status = each.machine.status
            if each.task.id != task_id and TaskState.STARTING <= status.state <= TaskState.RUNNING:
                if not status.pid and not each.is_held_back and volume in each.write_targets:
                    return None
                pids.add(status.pid)
        return pids - {0}


async def _list_mounts(name: str, engine: SupportsForeignMounts, listings: _Listings) -> EngineMounts:
    if name not in listings:
        async with asyncio.timeout(TIMEOUT_S):
            listings[name] = await engine.list_foreign_mounts()
    return listings[name]


def _resolve_mount_paths(
    container: ForeignContainer, resolve: Callable[[str], str] = os.path.realpath
) -> ForeignContainer:
    mounts = (replace(each, path=each.path and resolve(each.data.path)) for each in container.mounts)
    return replace(container, mounts=tuple(mounts))


def _find_writing_process(directory: Path, own_pids: Collection[int]) -> tuple[int, str] | None:
    """Return the PID and name of a foreign process that has a file in a directory open for writing. Blocks.

    For a server with worker processes, the result is the main process, because stopping a worker achieves nothing.
    """
    try:
        names = frozenset(os.listdir(directory))
    except OSError:
        return None
    # A task's daemons and exec sessions descend from the parent of its main process (taskd or the container's shim),
    # or from the agent.
    parents = {found.parent for found in map(read_proc_stat, own_pids) if found is not None}
    own = {*own_pids, *parents, *([os.getpid()] if own_pids else ())} - {1}
    if not names:
        return None
    for pid in all_pids():
        with suppress(OSError):  # The process has exited, or belongs to another user.
            if _has_file_open_for_writing(pid, directory, names) and own.isdisjoint(lineage := [*_iter_lineage(pid)]):
                name = _read_process_name(pid)
                return next(each for each in reversed(lineage) if _read_process_name(each) == name), name
    return None


def _has_file_open_for_writing(pid: int, directory: Path, names: Collection[str]) -> bool:
    """Return whether a process writes to a file in a directory, whose entries are ``names``.

    The process may see the directory at another path, so each suffix of a file's path is tried, and the inodes are
    compared. The open file is accessed only after a match by name, because its file system may be unresponsive.
    """
    with os.scandir(f"/proc/{pid}/fd") as descriptors:
        for each in islice(descriptors, DESCRIPTORS_MAX):
            with suppress(OSError):
                parts = os.readlink(each.path).split("/")
                for start in range(1, len(parts)):
                    if parts[start] in names and each.stat(follow_symlinks=False).st_mode & stat.S_IWUSR:
                        candidate = PurePath(directory, *parts[start:])
                        if os.path.isfile(candidate) and os.path.samefile(candidate, each.path):
                            return True
    return False


def _iter_lineage(pid: int) -> Iterator[int]:
    """Yield a process and its ancestors, except for the init process."""
    for _ in range(ANCESTORS_MAX):
        yield pid
        found = read_proc_stat(pid)
        if found is None or found.parent <= 1:
            return
        pid = found.parent


def _read_process_name(pid: int) -> str:
    return read_text_or_empty(Path(f"/proc/{pid}/comm")).strip()
