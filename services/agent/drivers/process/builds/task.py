"""Controls a build task: a confined process with its own file system and the lowest priority on its node.

The kernel enforces every limit, also for exec sessions and while the agent is down. The agent only stops a build that
has reached one, and reports which.
"""

from __future__ import annotations

import asyncio
import dataclasses
import os
import re
import shutil
from contextlib import suppress
from pathlib import Path
from signal import SIGKILL
from typing import Final

from msgspec.structs import replace

from swarmbus.agent.core.build_disks import get_reserved_bytes
from swarmbus.agent.drivers import api
from swarmbus.agent.drivers.isolation.confinement import BUILD_MOUNT_POINT
from swarmbus.agent.drivers.isolation.process import IsolationSettings
from swarmbus.agent.drivers.process.builds import network
from swarmbus.agent.drivers.process.builds.disks import BALLAST, build_mount_command
from swarmbus.agent.drivers.process.exec import read_task_processes
from swarmbus.agent.drivers.process.prepared_record import PreparedTaskRecord
from swarmbus.agent.drivers.process.spec import DEFAULT_PATH, SWARMBUS_BIN_DIR
from swarmbus.agent.drivers.process.task import ProcessController
from swarmbus.agent.taskd.cgroups import CgroupUsageFiles, read_counter
from swarmbus.agent.taskd.records import TaskSpec
from swarmbus.kit.model.syntax.value_parsing import format_size
from swarmbus.kit.model.workloads.build_tasks import (
    BUILD_OPTION,
    CACHE_DIR,
    NODES_OPTION,
    PROCESSES_MAX,
    SCRATCH_DIR,
    is_root_build,
)
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.kit.runtime.dynamic_users import derive_user_id

CHECK_INTERVAL_S: Final = 0.25
OOM_SCORE: Final = 1000
_FULL_BYTES: Final = 4 << 20
_OUT_OF_MEMORY: Final = api.Exit(signal=SIGKILL, oom=True)


class ProxiedController(ProcessController):
    """Controls a confined task that reaches other hosts as its node does."""

    def _require_bundle(self) -> api.TaskBundle:
        bundle = super()._require_bundle()
        env = (*map("=".join, network.build_registry_env_vars(self._directory).items()), *bundle.container.env)
        return dataclasses.replace(bundle, container=replace(bundle.container, env=env))

    def _create_task_directory(self, bundle: api.TaskBundle, isolation: IsolationSettings | None) -> None:
        super()._create_task_directory(bundle, isolation)
        network.write_registry_files(self._directory)


class BuildController(ProxiedController):
    _limit: api.Exit | None = None
    """The exit that describes the limit that the build has reached."""
    _lacks_space = False

    @property
    def _cache(self) -> str:
        return super()._require_bundle().spec.task.driver_options[BUILD_OPTION]

    async def start(self) -> api.Handle:
        namespace, bundle = self._prepared.network, self._require_bundle()
        assert namespace is not None, "a confined task has a network namespace"
        await network.restrict_network(namespace, bundle.spec.task.driver_options.get(NODES_OPTION, "").split())
        return await super().start()

    async def wait(self) -> api.Exit:
        while (info := await self._fetch_task_info()).exit is None:
            self._limit = self._limit or await asyncio.to_thread(self._check_limits)
            if self._limit:
                await self.terminate()
                break
            await asyncio.sleep(CHECK_INTERVAL_S)
        ended = await super().wait()
        await self._release_disk()
        limit = self._limit or (_OUT_OF_MEMORY if info.exit and info.exit.oom else None)
        return dataclasses.replace(limit, finished_at=ended.finished_at) if limit else ended

    async def shutdown(self, grace_s: float) -> None:
        await super().shutdown(grace_s)
        await self._release_disk()

    async def remove(self) -> None:
        await self.terminate()
        await self._release_disk()
        await super().remove()

    async def _release_disk(self) -> None:
        with suppress(api.TaskGone):
            await super().wait()
        await self._state.storage.builds.release("" if self._lacks_space else self._cache, self._directory)

    def _require_bundle(self) -> api.TaskBundle:
        bundle = super()._require_bundle()
        path = f"{SWARMBUS_BIN_DIR}:{os.environ.get('PATH') or DEFAULT_PATH}"
        variables = {"PATH": path, "HOME": SCRATCH_DIR, "TMPDIR": os.path.join(CACHE_DIR, "tmp")}
        container = replace(
            bundle.container,
            env=(*map("=".join, variables.items()), *bundle.container.env),
            dir=SCRATCH_DIR,
            read_only=True,  # The usual working directory is on the node's own disk.
            oom_score_adj=OOM_SCORE,
            pids_limit=PROCESSES_MAX,
        )
        return dataclasses.replace(bundle, container=container)

    def _validate_task(self, bundle: api.TaskBundle) -> None:
        task = bundle.spec.task
        if not is_confined(task) or not task.resources.limits.memory_bytes or task.container.mounts:
            raise api.Rejected("a build must be confined, and have a memory limit and no mounts")
        if not re.fullmatch(r"\w[\w.-]{0,200}", self._cache):
            raise api.Rejected(f"driver_options.{BUILD_OPTION}: {self._cache!r} is not a valid name")
        super()._validate_task(bundle)

    async def _prepare_files(self, bundle: api.TaskBundle) -> None:
        await self._state.storage.builds.acquire(self._cache, self._directory)
        await super()._prepare_files(bundle)

    def _choose_isolation(self, bundle: api.TaskBundle) -> IsolationSettings:
        return IsolationSettings(sandboxed=True, uid=derive_user_id(f"build/{self._cache}"))

    def _build_taskd_spec(self, prepared: PreparedTaskRecord) -> TaskSpec:
        spec = super()._build_taskd_spec(prepared)
        assert spec.user is not None, "a confined task has its own user"
        return spec._replace(
            background=True,
            # The host's crash handler would store a core dump outside the build's limits.
            ulimits=(*spec.ulimits, "--core=0:0"),
            sandbox=(*build_mount_command(self._directory, spec.user.uid), *spec.sandbox),
        )

    def _check_limits(self) -> api.Exit | None:
        source = read_task_processes(self._task_dir)
        with suppress(OSError):  # The cgroups disappear when the task exits.
            if CgroupUsageFiles.find(source.cgroups).count_oom_kills():
                return _OUT_OF_MEMORY
        for group in source.cgroups:
            with suppress(OSError):
                if read_counter(f"{group}/pids.events", b"max"):
                    return _build_exit(f"it reached its limit of {PROCESSES_MAX} processes and threads")
                if is_root_build(super()._require_bundle().spec.task):
                    _restore_oom_scores(group)
        if problem := self._find_disk_problem(source.pid):
            self._lacks_space = True
            return _build_exit(problem)
        return None

    def _find_disk_problem(self, pid: int) -> str:
        with suppress(OSError):
            disk = Path(f"/proc/{pid}/root{self._directory.resolve()}/{BUILD_MOUNT_POINT}")
            own = os.statvfs(disk)
            if own.f_bavail * own.f_frsize < _FULL_BYTES:
                limit = own.f_blocks * own.f_frsize - sum(each.stat().st_size for each in disk.glob(BALLAST))
                return f"it reached its disk limit of {format_size(limit >> 20 << 20)}, a share of the free space"
            if own.f_files and not own.f_favail:
                return f"it reached its disk limit of {own.f_files} files"
        # Other tasks may have used the space that was free when the build started.
        node = shutil.disk_usage(self._directory)
        return "the node is low on disk space" if node.free < get_reserved_bytes(node.total) else ""


def _build_exit(reason: str) -> api.Exit:
    return api.Exit(signal=SIGKILL, message=f"the build was stopped because {reason}")


def _restore_oom_scores(group: str) -> None:
    """Undo what a build with a writable ``/proc`` can do if its node lacks CAP_SYS_RESOURCE, which locks the score."""
    for pid in Path(group, "cgroup.procs").read_text().split():
        with suppress(OSError):
            Path(f"/proc/{pid}/oom_score_adj").write_text(str(OOM_SCORE))
