"""The oci driver, which runs tasks as runc or crun containers from a directory on the node, without an engine.

It extends the process driver, which provides logs, exit codes, ports, and restarts through taskd, the per-node daemon
that supervises task processes. The process that taskd starts is the OCI runtime, which waits for the container and
forwards signals to it. The driver stores these files in ``<state-dir>/worker``:

- ``oci/<task id>``: ``prepared.json``, ``config.json``, and the root file system (the task's writable layer over the
  image).
- ``oci-state``: the runtime's own state.
- ``volumes/<name>``: named volumes, which persist for later tasks on this node.

Containers require root. There is no seccomp profile, and a container uses the node's network or none.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import signal
import stat
import zlib
from collections.abc import AsyncGenerator
from dataclasses import replace
from pathlib import Path
from typing import ClassVar, Final

import msgspec

from swarmbus.agent.core.driver_results import exit_from_code
from swarmbus.agent.drivers import api
from swarmbus.agent.drivers.isolation.process import IsolationSettings
from swarmbus.agent.drivers.oci import spec as oci_spec
from swarmbus.agent.drivers.oci.runtime import OciRuntime, find_runtime, is_root, mount_overlay, unmount
from swarmbus.agent.drivers.process.driver import ProcessDriver
from swarmbus.agent.drivers.process.exec import exec_in_running_task, read_task_processes
from swarmbus.agent.drivers.process.prepared_record import PreparedTaskRecord, read_prepared_record
from swarmbus.agent.drivers.process.spec import DEFAULT_PATH, parse_log_limits, parse_stop_signal
from swarmbus.agent.drivers.process.task import ProcessController
from swarmbus.agent.drivers.process.task_logs import LogReader
from swarmbus.agent.drivers.process.taskd_client import wait_until_readable
from swarmbus.agent.drivers.task_files import files_by_index, get_container_path
from swarmbus.agent.drivers.task_ports import ChosenPort, port_numbers_by_name
from swarmbus.agent.taskd.records import TaskSpec
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.specs import Mount
from swarmbus.kit.model.states import LogStream, MountType
from swarmbus.kit.runtime.files import make_directory, write_atomic
from swarmbus.kit.runtime.tasks import TaskOwner

STARTED: Final = "started.fifo"
"""The FIFO to which the runtime's poststart hook writes when the container is running."""
LOG_OPTIONS: Final = ("log_bytes_max", "log_files_max")
_EXECS: Final = itertools.count(1)


class OciDriver(ProcessDriver):
    name: ClassVar[str] = oci_spec.DRIVER

    _runtime: OciRuntime | None = None

    async def load(self, context: api.DriverContext) -> None:
        """Initialize the driver and locate the runtime."""
        await super().load(context)
        program = find_runtime()
        if program is not None:
            state_dir_hash = f"{zlib.crc32(str(context.state_dir.resolve()).encode()):08x}"
            self._runtime = OciRuntime(
                program, context.state_dir / "worker" / "oci-state", f"/swarmbus-oci-{state_dir_hash}"
            )

    def capabilities(self) -> api.Capabilities:
        return api.Capabilities(
            filesystem=api.Filesystem.ROOTFS,
            mounts=frozenset({MountType.BIND, MountType.VOLUME, MountType.TMPFS}),
            limits=frozenset({"nano_cpus", "memory_bytes", "pids_limit"}),
            task_socket=True,
        )

    def options(self) -> tuple[api.Option, ...]:
        return oci_spec.OPTIONS

    async def fingerprint(self) -> AsyncGenerator[api.Fingerprint]:
        """Yield the driver's health: unhealthy without a working OCI runtime, and otherwise as the process driver
        reports.
        """
        if self._runtime is None or not is_root():
            needed = "containers require root with the SYS_ADMIN capability"
            reason = "there is no runc or crun on this node" if self._runtime is None else needed
            yield api.Fingerprint(healthy=False, reason=reason)
            await asyncio.get_running_loop().create_future()
            return
        try:
            version = await self._runtime.version()
        except (api.Failed, api.Temporary) as error:
            yield api.Fingerprint(healthy=False, reason=error.message)
            await asyncio.get_running_loop().create_future()
            return
        async with contextlib.aclosing(super().fingerprint()) as fingerprints:
            async for seen in fingerprints:
                yield replace(seen, version=version, unenforced=())

    def _owns_task(self, task_id: str) -> bool:
        return not super()._owns_task(task_id)

    def _create_controller(self, task_id: TaskId, bundle: api.TaskBundle | None) -> OciController:
        if self._runtime is None:
            raise api.Rejected("the oci driver needs a container runtime, but there is no runc or crun on this node")
        controller = OciController(task_id, bundle, self._state)
        controller.runtime = self._runtime
        return controller


class OciController(ProcessController):
    runtime: OciRuntime

    def _list_cgroups(self, parent: Path) -> list[Path]:
        root = next(each for each in parent.parents if each.is_mount())
        return [*super()._list_cgroups(parent), root / self.runtime.get_cgroup_path(self._id).lstrip("/")]

    async def start(self) -> api.Handle:
        """Start the runtime through taskd, and return once the container is running."""
        fifo = self._directory / STARTED
        if not fifo.exists():
            os.mkfifo(fifo, 0o600)
        descriptor = os.open(fifo, os.O_RDONLY | os.O_NONBLOCK)
        try:
            handle = await super().start()
            async with TaskOwner("oci start") as owner:
                started = owner.spawn("started", wait_until_readable(descriptor))
                ended = owner.spawn("ended", self.wait())
                await asyncio.wait({started, ended}, return_when=asyncio.FIRST_COMPLETED)
                if not started.done() and not _try_read_byte(descriptor):
                    raise api.Failed(f"{Path(self.runtime.program).name}: {self._last_log_line()}", ended.result())
            return handle
        finally:
            os.close(descriptor)

    async def shutdown(self, grace_s: float) -> None:
        """Send the stop signal through the runtime, and kill the container after the grace period."""
        if not self._may_exist_in_taskd():
            return
        number = signal.SIGTERM if self._bundle is None else parse_stop_signal(self._bundle.container)
        if await self.runtime.kill(self._id, number):
            with contextlib.suppress(api.TaskGone, TimeoutError):
                async with asyncio.timeout(grace_s):
                    await super().wait()
                return
        await self.terminate()

    async def terminate(self) -> None:
        """Kill the container. The runtime and all other processes in the container's PID namespace exit with it."""
        if not self._may_exist_in_taskd():
            return
        await self.runtime.kill(self._id, signal.SIGKILL)
        await super().terminate()
        # Kill the container again. If the runtime was killed while creating the container, it may have left the
        # container running unsupervised.
        await self.runtime.kill(self._id, signal.SIGKILL)

    async def wait(self) -> api.Exit:
        """Wait for the container to exit. An OOM kill is detected from its cgroup."""
        end = await super().wait()
        # The runtime process was killed, which leaves its container running, so delete the container.
        if end.code is None:
            await self.runtime.delete(self._id)
        if not end.code:
            return end
        oom_killed = self.runtime.ran_out_of_memory(self._id)
        checked = exit_from_code(end.code, oom_killed=oom_killed, finished_at=end.finished_at, message=end.message)
        return checked if checked.oom else end

    async def signal(self, number: int) -> None:
        if not await self.runtime.kill(self._id, number):
            raise api.TaskGone("cannot access the task: the container is not running")

    async def remove(self) -> None:
        await self.runtime.delete(self._id)
        if self._may_exist_in_taskd():
            await super().terminate()
            await self.runtime.delete(self._id)
        unmount(self._rootfs)
        await super().remove()

    async def stats(self) -> api.Stats:
        self._raise_if_task_gone()
        return await asyncio.to_thread(self.runtime.stats, self._id)

    async def locate_usage(self) -> api.UsageSource | None:
        """Return the container's cgroups. Its processes are descendants of the runtime, which taskd started."""
        pid = read_task_processes(self._task_dir).pid
        return api.UsageSource(cgroups=await asyncio.to_thread(self.runtime.list_cgroups, self._id), pid=pid)

    async def open_exec(self, command: api.Command) -> api.ExecSession:
        prepared = read_prepared_record(self._directory)
        if prepared is None or (await self._fetch_task_info()).exit is not None:
            raise api.TaskGone("the task is not running")
        pid_file = self._directory / f"exec-{os.getpid()}-{next(_EXECS)}.pid"
        options = ["--pid-file", str(pid_file)]
        if command.terminal:
            options += ["--tty"]
        if command.dir:
            options += ["--cwd", command.dir]
        if command.user:
            options += self._build_exec_user_flags(command.user)
        options += [arg for entry in command.env for arg in ("--env", entry)]
        argv = self.runtime.command("exec", *options, self._id, *command.argv)
        plain = api.Command(argv=argv, terminal=command.terminal, input=command.input)
        return OciExecSession(
            await exec_in_running_task(self._build_taskd_spec(prepared), self._task_dir, plain), pid_file
        )

    def _build_exec_user_flags(self, user: str) -> list[str]:
        """Return the runtime's options for a command's user. The runtime accepts only numeric IDs."""
        try:
            found = oci_spec.find_user(user, (), self._rootfs)
        except api.Rejected as error:
            raise api.Failed(error.message) from error
        return ["--user", f"{found.uid}:{found.gid}"]

    # -- overrides of the process driver's hooks

    @property
    def _rootfs(self) -> Path:
        return self._directory / "rootfs"

    def _validate_task(self, bundle: api.TaskBundle) -> None:
        oci_spec.check_task_supported(bundle)
        options = bundle.spec.task.driver_options
        parse_log_limits({name: options[name] for name in LOG_OPTIONS if name in options})
        parse_stop_signal(bundle.container)

    def _choose_isolation(self, bundle: api.TaskBundle) -> IsolationSettings | None:
        return None  # No additional isolation is needed, because the task runs in a container.

    def _get_app_image_name(self, bundle: api.TaskBundle) -> str:
        """Return an empty string, because an oci task's image is a directory on the node and needs no download."""
        return ""

    def _create_task_directory(self, bundle: api.TaskBundle, isolation: IsolationSettings | None) -> None:
        make_directory(self._directory)
        self._mount_rootfs_overlay(bundle)

    def _write_secrets_and_configs(
        self, bundle: api.TaskBundle, ports: tuple[ChosenPort, ...], isolation: IsolationSettings | None = None
    ) -> dict[str, str]:
        """Write the secrets and configs, and the runtime configuration that mounts them."""
        files = tuple(files_by_index(bundle, port_numbers_by_name(ports)))
        try:
            self._files.write(self._id, files, None)
            top = self._files.get_task_directory(self._id)
            config = oci_spec.build_runtime_config(
                bundle,
                ports,
                root=self._rootfs,
                cgroup=self.runtime.get_cgroup_path(self._id),
                volumes=self._ensure_volume_directories(bundle, isolation=None),
                started_fifo=self._directory / STARTED,
                files={get_container_path(file.payload): top / file.name for file in files},
            )
            write_atomic(self._directory / "config.json", msgspec.json.encode(config))
        except OSError as error:
            raise api.Rejected(f"cannot write the container's files: {error}") from error
        return {"files": str(top)} if files else {}

    def _set_volume_owner(
        self, bundle: api.TaskBundle, isolation: IsolationSettings | None, mount: Mount, volume: Path
    ) -> None:
        """Give a new volume the owner of its mount point in the image, as Docker does, or else the container's user."""
        mount_point = Path(os.path.realpath(f"{self._rootfs}/{mount.target}"))
        if mount_point.is_dir() and self._rootfs in mount_point.parents and (status := mount_point.stat()).st_uid:
            os.chown(volume, status.st_uid, status.st_gid)
            volume.chmod(stat.S_IMODE(status.st_mode))
        else:
            user = oci_spec.find_user(bundle.container.user, (), self._rootfs)
            os.chown(volume, user.uid, user.gid)

    def _restore_missing_files(self, prepared: PreparedTaskRecord) -> None:
        """Recreate the mounts and files that were lost in a host reboot."""
        self._mount_rootfs_overlay(self._require_bundle())
        super()._restore_missing_files(prepared)

    def _build_taskd_spec(self, prepared: PreparedTaskRecord) -> TaskSpec:
        bundle = self._require_bundle()
        options = bundle.spec.task.driver_options
        bytes_max, files_max = parse_log_limits({name: options[name] for name in LOG_OPTIONS if name in options})
        return TaskSpec(
            id=self._id,
            command=self.runtime.command("run", "--keep", "--bundle", str(self._directory), self._id),
            env=(f"PATH={DEFAULT_PATH}",),
            directory=str(self._directory),
            log_bytes_max=bytes_max,
            log_files_max=files_max,
        )

    def _last_log_line(self) -> str:
        """Return the last line of the log, which has the runtime's error."""
        lines = LogReader(self._task_dir).read()
        return lines[-1].data.decode(errors="replace") if lines else "exited without output"

    def _get_secret_env_files(self) -> tuple[str, ...]:
        """Return no file, because the container's variables are in ``config.json``."""
        return ()

    def _paths_to_delete_on_removal(self) -> tuple[str, ...]:
        return (str(self._files.get_task_directory(self._id)), *self._list_socket_directories())

    def _mount_rootfs_overlay(self, bundle: api.TaskBundle) -> None:
        """Mount an overlay file system that puts the task's writable layer over the image, unless it is already
        mounted.
        """
        if os.path.ismount(self._rootfs):
            return
        for name in ("rootfs", "upper", "work"):
            make_directory(self._directory / name)
        (self._directory / "upper").chmod(0o755)
        lower = Path(bundle.container.image).resolve()
        if any(character in str(lower) for character in ",:\\"):
            raise api.Rejected(f"container.image: {lower} contains a character that is not allowed in an overlay mount")
        overlay = f"lowerdir={lower},upperdir={self._directory / 'upper'},workdir={self._directory / 'work'}"
        try:
            mount_overlay(self._rootfs, overlay)
        except OSError as error:
            raise api.Rejected(f"cannot mount an overlay file system over {lower}: {error.strerror}") from error


def _try_read_byte(descriptor: int) -> bool:
    try:
        return os.read(descriptor, 1) != b""
    except BlockingIOError:
        return False


class OciExecSession:
    """An exec session through the runtime's ``exec`` command, which forwards all I/O."""

    def __init__(self, runtime: api.ExecSession, pid_file: Path) -> None:
        self._runtime = runtime
        self._pid_file = pid_file
        self._ended = False

    def output(self) -> AsyncGenerator[tuple[LogStream, bytes]]:
        return self._runtime.output()

    async def write(self, data: bytes) -> None:
        await self._runtime.write(data)

    async def close_input(self) -> None:
        await self._runtime.close_input()

    async def resize(self, rows: int, columns: int) -> None:
        """Set the terminal size. The runtime forwards its own terminal's size to the command."""
        await self._runtime.resize(rows, columns)

    async def wait(self) -> int | None:
        code = await self._runtime.wait()
        self._ended = True
        return code

    async def close(self) -> None:
        """Kill the command, and then the runtime that is waiting for it."""
        if not self._ended:
            with contextlib.suppress(OSError, ValueError):
                os.kill(int(self._pid_file.read_text(encoding="ascii")), signal.SIGKILL)
        await self._runtime.close()
        self._pid_file.unlink(missing_ok=True)
