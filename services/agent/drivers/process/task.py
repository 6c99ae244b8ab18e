"""Controls one native process task by forwarding operations to taskd, the node's task supervisor daemon.

The oci driver extends it.

All in-memory state can be reloaded from the task's directory or from taskd, so a restarted agent resumes where it
stopped.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from signal import SIGKILL
from typing import Final

import msgspec
from msgspec import Struct, field
from msgspec.structs import replace

from swarmbus.agent.core.app_files import APP_ROOT
from swarmbus.agent.core.driver_results import exit_from_code
from swarmbus.agent.core.firewall_rules import TaskEndpoint, TaskSource
from swarmbus.agent.core.ports import PortNeed, find_port_placeholders, has_port_placeholders
from swarmbus.agent.drivers import api, task_files
from swarmbus.agent.drivers.isolation.confinement import (
    confine_exec_command,
    rename_secret_variables,
    write_system_files,
)
from swarmbus.agent.drivers.isolation.linux_capabilities import effective_capabilities
from swarmbus.agent.drivers.isolation.path_exposure import TaskAccess
from swarmbus.agent.drivers.isolation.process import (
    IsolationSettings,
    check_files_reachable,
    check_sandbox_available,
    choose_isolation,
    wants_default_isolation,
)
from swarmbus.agent.drivers.isolation.sandbox import may_read_keys
from swarmbus.agent.drivers.local_volumes import chown_if_unused, make_volumes
from swarmbus.agent.drivers.process import previous_release, task_logs
from swarmbus.agent.drivers.process import spec as process_spec
from swarmbus.agent.drivers.process.app_cache import FULL, CachedAppDirectories
from swarmbus.agent.drivers.process.exec import exec_before_task_start, exec_in_running_task, read_task_processes
from swarmbus.agent.drivers.process.hosts import write_hosts_file
from swarmbus.agent.drivers.process.prepared_record import PreparedTaskRecord, read_prepared_record
from swarmbus.agent.drivers.process.state_access import grant_tasks_access
from swarmbus.agent.drivers.process.storage import ProcessStorage
from swarmbus.agent.drivers.process.taskd_client import TaskdClient
from swarmbus.agent.drivers.process.user_entries import has_passwd_entry, write_user_entries
from swarmbus.agent.drivers.process.volumes import (
    check_volume_ownership,
    grant_group_access_to_volumes,
    is_adoptable,
)
from swarmbus.agent.drivers.task_network import get_task_network_namespace
from swarmbus.agent.drivers.task_ports import (
    FIRST_PORT,
    ChosenPort,
    PortRange,
    build_port_statuses,
    port_numbers_by_name,
)
from swarmbus.agent.taskd.files import remove_tree
from swarmbus.agent.taskd.launch import LAUNCH_FAILED
from swarmbus.agent.taskd.records import TaskInfo, TaskSpec, User
from swarmbus.kit.errors import Internal, InvalidArgument, NotFound, ResourceExhausted, Unavailable
from swarmbus.kit.messages.logs import LogOptions
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.networking.ip_addresses import derive_uplink_addresses
from swarmbus.kit.model.specs import Mount
from swarmbus.kit.model.states import MountType, PublishMode
from swarmbus.kit.model.status.reasons import Reason, ReasonCode
from swarmbus.kit.model.status.status_text import format_reason
from swarmbus.kit.model.validation.secret_variables import find_secret_env_templates
from swarmbus.kit.model.workloads.build_tasks import is_root_build
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.kit.model.workloads.runtime_images import is_runtime_image
from swarmbus.kit.model.workloads.task_input import INPUT_VARIABLE
from swarmbus.kit.runtime.files import make_directory, write_atomic
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.threads import run_to_end
from swarmbus.migrations import root_files

NOT_FOUND: Final = 127
"""The exit code with which a shell, including taskd's, reports that a command wasn't found."""
_PIPES: Final = ("stdout.fifo", "stderr.fifo")


class SharedDriverState(Struct, frozen=True, kw_only=True):
    """State that all tasks of one driver share."""

    directory: Path
    """Each task has a subdirectory here."""
    state_dir: Path
    run_dir: Path
    client: TaskdClient
    ports: PortRange
    files: task_files.TaskFileStore
    storage: ProcessStorage
    free_space: Callable[[], Awaitable[None]]
    log: Log
    no_sandbox: str = ""
    """Why this node can't create sandboxes, or empty if it can."""
    allow_unsandboxed: bool = False
    prepare_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Lets one task start preparing per event loop iteration, so that the loop can serve other work."""

    @property
    def volumes_dir(self) -> Path:
        return self.state_dir / "worker" / "volumes"


class ProcessController:
    def __init__(self, task_id: TaskId, bundle: api.TaskBundle | None, state: SharedDriverState) -> None:
        self._id = task_id
        self._bundle = bundle
        self._state = state
        self._client = state.client
        self._directory = state.directory / task_id
        self._ports = state.ports
        self._files = state.files
        self._on_progress: Callable[[str], None] = lambda _: None
        self._exec_spec: TaskSpec | None = None
        """Cached, because building it inspects many files, and a health check can run several times a second."""

    @property
    def _task_dir(self) -> Path:
        """The task's directory in taskd, which exists from just before the start until removal."""
        return self._client.tasks_dir / self._id

    @property
    def _checkout(self) -> Path | None:
        link = self._require_bundle().checkout
        return Path(link).readlink() if link and Path(link).is_dir() else None

    @property
    def _work_dir(self) -> Path:
        return self._directory / "work" if (checkout := self._checkout) is None else checkout / APP_ROOT

    @property
    def _prepared(self) -> PreparedTaskRecord:
        """Empty before ``prepare``. Unlike the bundle, it has the task's network after a restart of the agent."""
        return read_prepared_record(self._directory) or PreparedTaskRecord()

    # -- operations

    async def update(self, bundle: api.TaskBundle) -> None:
        self._bundle, self._exec_spec = bundle, None

    async def prepare(self) -> None:
        """Validate the spec, choose ports, write secrets and configs, and create the task's directory."""
        bundle = self._require_bundle()
        async with self._state.prepare_lock:
            await asyncio.sleep(0)
        self._validate_task(bundle)
        if read_prepared_record(self._directory) is not None:
            raise api.AlreadyPrepared("the task is already prepared")
        image, storage = self._get_app_image_name(bundle), self._state.storage
        with storage.apps.hold(image), storage.runtimes.hold(image):
            try:
                await self._prepare_files(bundle)
            except api.NoSpace:
                await self._state.free_space()
                await self._prepare_files(bundle)

    async def _prepare_files(self, bundle: api.TaskBundle) -> None:
        program = await self._download_app_files(self._get_app_image_name(bundle))
        runtimes = await self._install_runtimes(bundle)
        ports = self._choose_ports(bundle)
        write = partial(self._prepare_task_on_disk, bundle, ports, program, runtimes)
        try:
            # Write the files in a thread so that the event loop isn't blocked. Disks are slow, and a thousand tasks may
            # arrive simultaneously.
            await run_to_end(write)
        except BaseException as error:
            if read_prepared_record(self._directory) is None:
                self._ports.release(ports)
                # Without an application to copy, the files need only a few blocks, so the agent waits for those.
                if program.app and isinstance(error, OSError) and error.errno in FULL:
                    # A partial copy would leave the disk full.
                    await asyncio.to_thread(remove_tree, str(self._directory / "work"))
                    raise api.NoSpace(f"cannot create the task's files: {error.strerror}") from error
            raise

    async def start(self) -> api.Handle:
        if self._may_exist_in_taskd():
            with contextlib.suppress(NotFound):
                raise api.AlreadyStarted(build_task_handle(await self._client.inspect(self._id)))
        prepared = read_prepared_record(self._directory)
        if prepared is None:
            raise api.Failed("cannot start the task: start was called before prepare")
        self._restore_missing_files(prepared)
        spec = self._build_taskd_spec(prepared)
        await self._adopt_root_files(prepared.isolation)
        if self._require_bundle().task_socket and spec.user is not None and not spec.sandbox:
            self._files.grant_socket_to_user(self._id, spec.user.uid)
        with as_driver_errors():
            return build_task_handle(
                await self._client.start(spec._replace(scratch=self._paths_to_delete_on_removal()))
            )

    async def inspect(self) -> api.Observed:
        info = await self._fetch_task_info()
        prepared = self._prepared
        address = prepared.network.address if prepared.network is not None else ""
        note = ""
        if prepared.private_directory:
            note = format_reason(Reason(code=ReasonCode.RUNS_AS_ROOT, detail=prepared.private_directory))
        return api.Observed(pid=info.pid, ports=build_port_statuses(prepared.ports), address=address, word=note)

    async def wait(self) -> api.Exit:
        self._raise_if_task_gone()
        with as_driver_errors(), keep_output_pipes_open(self._task_dir):
            info = await self._client.wait(self._id)
        # Delete the task's secret files, which it doesn't need after it exits. Its log is kept until the task is
        # removed.
        self._files.remove(self._id)
        return exit_status(info)

    async def shutdown(self, grace_s: float) -> None:
        """Send the stop signal, and kill all of the task's processes after the grace period."""
        if self._may_exist_in_taskd():
            with contextlib.suppress(NotFound), translate_to_temporary_errors():
                await self._client.stop(self._id, grace_s)

    async def terminate(self) -> None:
        if self._may_exist_in_taskd():
            with contextlib.suppress(NotFound), translate_to_temporary_errors():
                await self._client.kill(self._id)

    async def remove(self) -> None:
        """Stop the task if necessary, delete its directories, log, and files, and release its ports."""
        if self._may_exist_in_taskd():
            with contextlib.suppress(NotFound), translate_to_temporary_errors():
                await self._client.remove(self._id)
        prepared = read_prepared_record(self._directory)
        if prepared is not None:
            self._ports.release(prepared.ports)
        self._files.remove(self._id)
        remove_tree(str(self._directory))

    async def close(self) -> None:
        """Do nothing, because there are no local resources."""

    # -- optional features

    async def logs(self, options: LogOptions) -> AsyncGenerator[tuple[api.Line, ...]]:
        """Yield lines in the order they were written.

        With ``follow``, continue until the task exits. Otherwise, stop at the current end of the log, because a task
        may write faster than the caller reads.
        """
        end = task_logs.find_log_end_position(self._task_dir)
        reader = task_logs.LogReader(self._task_dir, since=options.since, streams=options.streams)
        if options.tail >= 0:
            reader, last = await self._read_log_tail(options, end)
            if not options.follow:
                last.add(reader.flush_partial_lines())
            if lines := last.lines():
                yield lines
        ended = not options.follow
        while True:
            # Record the log position before reading. If the task writes after that, the wait for new output returns
            # immediately.
            position = reader.position
            batch = reader.read() if options.follow or position < end else ()
            if batch:
                yield batch
                await asyncio.sleep(0)
            elif ended:
                break
            else:
                ended = await self._wait_for_output_or_exit(*position)
        if rest := reader.flush_partial_lines():
            yield rest

    async def _read_log_tail(
        self, options: LogOptions, end: tuple[int, int]
    ) -> tuple[task_logs.LogReader, task_logs.LogTailBuffer]:
        """Return a reader positioned at ``end``, and the last lines before that position."""
        left = task_logs.TAIL_BYTES
        while True:
            reader, last = (
                task_logs.LogReader(self._task_dir, since=options.since, streams=options.streams),
                task_logs.LogTailBuffer(options.tail),
            )
            has_more = reader.skip(left)
            while reader.position < end and (batch := reader.read()):
                last.add(batch)
                await asyncio.sleep(0)
            if last.is_full or not has_more:
                return reader, last
            left *= task_logs.TAIL_GROWTH_FACTOR

    def on_progress(self, report: Callable[[str], None]) -> None:
        self._on_progress = report

    async def signal(self, number: int) -> None:
        self._raise_if_task_gone()
        with as_driver_errors():
            await self._client.signal(self._id, number)

    async def stats(self) -> api.Stats:
        self._raise_if_task_gone()
        with as_driver_errors():
            usage = await self._client.stats(self._id)
        return api.Stats(cpu_s=usage.cpu_s, memory_bytes=usage.memory_bytes, pids=usage.pids)

    async def locate_usage(self) -> api.UsageSource | None:
        return read_task_processes(self._task_dir)

    async def fetch_app(self, image: str) -> None:
        await self._download_app_files(image)

    async def export_app(self, image: str, checkout: Path, roots: Mapping[str, str]) -> None:
        bundle, apps = self._require_bundle(), self._state.storage.apps
        if read_prepared_record(self._directory) is None:  # Otherwise, it was validated, and its bundle may be partial.
            self._validate_task(bundle)
        user = process_spec.get_effective_user(bundle.container, choose_isolation(bundle, self._state.no_sandbox))
        (top := checkout / APP_ROOT).mkdir(mode=0o700)
        if user is not None:
            os.chown(top, user.uid, user.gid)
        with apps.hold(image):
            program = await self._download_app_files(image)
            await run_to_end(apps.copy_app_to_task_directory, top, program.app, user)

    def get_file_owner(self) -> tuple[int, int] | None:
        prepared = self._prepared
        user = process_spec.get_effective_user(self._require_bundle().container, prepared.isolation)
        return (os.geteuid(), os.getegid()) if user is None else (user.uid, user.gid)

    async def list_own_files(self, is_data: Callable[[str], bool]) -> list[str]:
        return await asyncio.to_thread(previous_release.list_written, self._directory, is_data)

    async def export_own_files(self, is_data: Callable[[str], bool], directory: Path) -> None:
        await run_to_end(previous_release.export_written, self._directory, is_data, directory)

    async def import_own_files(self, directory: Path) -> bool:
        await run_to_end(previous_release.import_written, self._directory, directory)
        return True

    async def list_endpoints(self) -> tuple[TaskEndpoint, ...]:
        prepared = self._prepared
        return tuple(
            TaskEndpoint(protocol=port.need.protocol, port=port.number)
            for port in prepared.ports
            if port.published and not port.address and port.need.publish_mode is PublishMode.INGRESS
        )

    async def describe_source(self) -> TaskSource:
        if self._prepared.network is not None:
            return TaskSource(addresses=derive_uplink_addresses(self._require_bundle().node.id)[1:])
        with as_driver_errors():
            parent = (await self._client.connect()).cgroup
        if not parent:
            raise api.Rejected("the host has no cgroup v2 hierarchy")
        cgroups = self._list_cgroups(Path(parent))
        for cgroup in cgroups:  # The rules need the cgroup before the task joins it.
            cgroup.mkdir(parents=True, exist_ok=True)
        return TaskSource(cgroups=tuple(map(str, cgroups)))

    def _list_cgroups(self, parent: Path) -> list[Path]:
        """Return the cgroups in the v2 hierarchy that the task's processes can be in. ``parent`` is that of taskd."""
        return [parent / self._id]

    async def open_exec(self, command: api.Command) -> api.ExecSession:
        """Run a command in the task's cgroups, with the task's environment, directory, and user."""
        prepared = read_prepared_record(self._directory)
        if prepared is None:
            raise api.TaskGone("the task does not exist")
        if (await self._fetch_task_info()).exit is not None:
            raise api.TaskGone("the task has exited")
        capabilities = effective_capabilities(self._require_bundle().container)
        spec = self._exec_spec or self._build_taskd_spec(prepared)
        if spec.sandbox:  # Otherwise, each command gets its own mounts, which must match the host's current files.
            self._exec_spec = spec
        if is_confined(task := self._require_bundle().spec.task):
            command = confine_exec_command(spec, command)
            return await exec_in_running_task(spec, self._task_dir, command, as_mapped_root=is_root_build(task))
        return await exec_in_running_task(spec, self._task_dir, command, capabilities)

    def get_work_directory(self) -> Path | None:
        bundle = self._bundle
        is_default = bundle is not None and bundle.spec.task.driver == "process" and not bundle.container.dir
        return self._work_dir if is_default else None

    async def start_preflight_command(self, *arguments: str) -> api.ExecSession:
        """Run a prepared task's command with additional arguments as a preliminary check, without starting the task."""
        prepared = read_prepared_record(self._directory)
        if prepared is None:
            raise api.Failed("the task is not prepared: prepare() must be called first")
        self._restore_missing_files(prepared)
        spec = self._build_taskd_spec(prepared)
        return await exec_before_task_start(spec, api.Command(argv=(*spec.command, *arguments)))

    # -- hooks that the oci driver overrides

    def _get_app_image_name(self, bundle: api.TaskBundle) -> str:
        """Return the image that contains the application's files, or an empty string if the task runs a local
        executable.
        """
        return bundle.container.image

    def _validate_task(self, bundle: api.TaskBundle) -> None:
        if not self._state.allow_unsandboxed:
            check_sandbox_available(bundle.container, self._state.no_sandbox)
        process_spec.check_task_supported(bundle, self._state.no_sandbox)

    def _create_task_directory(self, bundle: api.TaskBundle, isolation: IsolationSettings | None) -> None:
        user = process_spec.get_effective_user(bundle.container, isolation)
        access = TaskAccess(user, is_sandboxed=process_spec.runs_in_sandbox(bundle.container, isolation))
        if user is not None:
            path = process_spec.get_executable_search_path(bundle.container)
            check_files_reachable(bundle.container, access, self._state.state_dir, path)
        work_dir = self._directory / "work"
        make_directory(work_dir)
        volumes = self._ensure_volume_directories(bundle, isolation)
        if isolation is not None and isolation.uid:
            check_volume_ownership(bundle, isolation.uid, volumes)
        if (volumes or self._checkout) and user is not None and not access.is_sandboxed:
            grant_group_access_to_volumes(self._state.volumes_dir)
        if user is not None and is_confined(bundle.spec.task):
            write_system_files(self._directory, bundle, user)
        else:
            self._write_user_entries(isolation)
            if bundle.container.hosts:
                self._write_hosts_file(bundle, isolation)
        if user is not None:
            os.chown(work_dir, user.uid, user.gid)
        self._grant_access(work_dir, bundle, isolation)

    def _grant_access(self, path: Path, bundle: api.TaskBundle, isolation: IsolationSettings | None) -> None:
        has_user = process_spec.get_effective_user(bundle.container, isolation) is not None
        if has_user and not process_spec.runs_in_sandbox(bundle.container, isolation):
            grant_tasks_access(path, self._state.state_dir)

    def _write_user_entries(self, isolation: IsolationSettings | None) -> None:
        if isolation is not None and isolation.user is not None:
            write_user_entries(self._directory, isolation.user)
        elif os.geteuid() and not has_passwd_entry(os.geteuid()):  # This is common for a node in a container.
            write_user_entries(self._directory, User(os.geteuid(), os.getegid()))

    def _write_hosts_file(self, bundle: api.TaskBundle, isolation: IsolationSettings | None) -> None:
        if not process_spec.runs_in_sandbox(bundle.container, isolation):
            hint = self._state.no_sandbox or "choose isolation process without a user, or isolation sandbox"
            raise api.Rejected(f"container.hosts: a process needs a sandbox to have its own hosts file: {hint}")
        write_hosts_file(self._directory, bundle.container.hosts)

    def _build_taskd_spec(self, prepared: PreparedTaskRecord) -> TaskSpec:
        bundle = self._require_bundle()
        context = process_spec.PreparedTaskResources(
            task_dir=self._directory,
            work_dir=self._work_dir,
            files=prepared.files,
            hidden=(self._state.state_dir, self._state.run_dir),
            state_dir=self._state.state_dir,
            volumes=self._ensure_volume_directories(bundle, prepared.isolation),
            isolation=prepared.isolation,
            network=prepared.network,
            python=self._state.storage.apps.cached_directory_path(prepared.python) if prepared.python else None,
            runtimes={name: self._state.storage.runtimes.get_path(each) for name, each in prepared.runtimes.items()},
            app_env=prepared.app_env,
            app_path=prepared.app_path,
            environment="".join(self._get_secret_env_files()),
        )
        return process_spec.build_taskd_spec(bundle, prepared.ports, context)

    def _choose_isolation(self, bundle: api.TaskBundle) -> IsolationSettings | None:
        """Choose the task's isolation, and log a warning if the task runs as root and can read a manager's keys."""
        isolation = choose_isolation(bundle, self._state.no_sandbox)
        user = process_spec.get_effective_user(bundle.container, isolation)
        is_root = os.geteuid() == 0 and (user is None or user.uid == 0)
        if is_root and may_read_keys(bundle.container) and (self._state.state_dir / "raft" / "data.key").exists():
            self._state.log.warning(
                "task runs as root on a manager and can read its keys",
                task=bundle.name,
                hint="set --user or --isolation process on the service and install bubblewrap on the node, or keep "
                "the service off managers",
            )
        elif isolation is None and wants_default_isolation(bundle.container):
            self._state.log.warning("task runs without isolation", task=bundle.name, reason=self._state.no_sandbox)
        return isolation

    # -- internals

    def _require_bundle(self) -> api.TaskBundle:
        assert self._bundle is not None, "only an orphan has no bundle, and an orphan can only be removed"
        return self._bundle

    def _choose_ports(self, bundle: api.TaskBundle) -> tuple[ChosenPort, ...]:
        chosen: list[ChosenPort] = []
        path = get_task_network_namespace(bundle)

        def choose(need: PortNeed) -> ChosenPort:
            if path is not None:
                return ChosenPort(need=need, number=need.target_port or FIRST_PORT, address=path.address)
            return ChosenPort(need=need, number=self._ports.choose(need))

        try:
            chosen.extend(map(choose, bundle.ports))
            unfilled = (*(each.data for each in bundle.payloads), *bundle.secret_env)
            if not chosen and (find_port_placeholders(bundle.container) or any(map(has_port_placeholders, unfilled))):
                chosen.append(replace(choose(PortNeed(target_port=0)), published=False))
        except ResourceExhausted as error:
            self._ports.release(tuple(chosen))
            raise api.Rejected(error.message) from error
        return tuple(chosen)

    async def _download_app_files(self, image: str) -> CachedAppDirectories:
        """Download the application's files to this node, and return the names of their directories in the cache."""
        if not image or is_runtime_image(image):
            return CachedAppDirectories("")
        loop, programs = asyncio.get_running_loop(), self._state.storage.apps
        # Check this outside the cache's threads, which may all be waiting for the image store.
        if (unpacked := await asyncio.to_thread(self._state.storage.apps.find_unpacked, image)) is not None:
            return unpacked
        return await loop.run_in_executor(programs.threads, programs.get, image, self._build_progress_callback())

    async def _install_runtimes(self, bundle: api.TaskBundle) -> dict[str, str]:
        """Install the runtimes of the task's image, and return the names of their directories in the cache."""
        image, runtimes = self._get_app_image_name(bundle), self._state.storage.runtimes
        if not is_runtime_image(image):
            return {}
        # Check this outside the cache's threads, which may all be busy with other installations.
        if (installed := await asyncio.to_thread(runtimes.find_installed, image)) is not None:
            return installed
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(runtimes.threads, runtimes.install, image, self._build_progress_callback())

    def _build_progress_callback(self) -> Callable[[str], None]:
        """Return a function that reports the task's progress from another thread."""
        loop = asyncio.get_running_loop()

        def report_progress(message: str) -> None:
            loop.call_soon_threadsafe(self._on_progress, message)

        return report_progress

    def _prepare_task_on_disk(
        self,
        bundle: api.TaskBundle,
        ports: tuple[ChosenPort, ...],
        program: CachedAppDirectories,
        runtimes: dict[str, str],
    ) -> None:
        """Create everything that ``start`` needs, and write prepared.json last. Runs in a thread."""
        isolation = self._choose_isolation(bundle)
        self._create_task_directory(bundle, isolation)
        if program.app and self._checkout is None:
            user = process_spec.get_effective_user(bundle.container, isolation)
            self._state.storage.apps.copy_app_to_task_directory(self._work_dir, program.app, user)
        if program.python:
            self._grant_access(self._state.storage.apps.cached_directory_path(program.python), bundle, isolation)
        files = self._write_secrets_and_configs(bundle, ports, isolation)
        prepared = PreparedTaskRecord(
            ports=ports,
            files=files,
            isolation=isolation,
            network=get_task_network_namespace(bundle),
            program=program.app,
            python=program.python,
            app_env=program.env,
            app_path=program.path,
            runtimes=runtimes,
            has_tasks_group=True,
        )
        write_atomic(self._directory / "prepared.json", msgspec.json.encode(prepared))

    def _write_secrets_and_configs(
        self, bundle: api.TaskBundle, ports: tuple[ChosenPort, ...], isolation: IsolationSettings | None
    ) -> dict[str, str]:
        """Write secrets, configs, and input, and return the variables that point to those that exist."""
        user = process_spec.get_effective_user(bundle.container, isolation)
        owner = (user.uid, user.gid) if user is not None else None
        try:
            numbers = port_numbers_by_name(ports)
            files = task_files.files_by_name(bundle, numbers)
            # Files without an explicit owner belong to the task's user.
            given = (file.with_default_owner(owner) for file in files) if isolation and owner else files
            variables = task_files.encode_secret_env_vars(bundle, numbers)
            variables = rename_secret_variables(variables) if is_confined(bundle.spec.task) else variables
            self._files.write(self._id, given, owner, variables)
        except OSError as error:
            raise api.Rejected(f"cannot write the task's secrets and configs: {error}") from error
        top = self._files.get_task_directory(self._id)
        paths = {
            task_files.SECRETS_VARIABLE: top / "secrets",
            task_files.CONFIGS_VARIABLE: top / "configs",
            INPUT_VARIABLE: top / task_files.INPUT_FILE,
        }
        return {name: str(path) for name, path in paths.items() if path.exists()}

    def _ensure_volume_directories(
        self, bundle: api.TaskBundle, isolation: IsolationSettings | None
    ) -> dict[int, Path]:
        """Return the directories of the task's volumes, creating missing ones with the task's user as the owner."""

        def set_owner(mount: Mount, volume: Path) -> None:
            self._set_volume_owner(bundle, isolation, mount, volume)

        mounts, own = bundle.container.mounts, self._directory / "volumes"
        for wanted, mount in zip(bundle.spec.task.container.mounts, mounts, strict=True):
            if wanted.type is MountType.CLUSTER and not mount.read_only:
                chown_if_unused(mount, Path(mount.source), set_owner)
        return make_volumes(mounts, named=self._state.volumes_dir, own=own, give=set_owner)

    async def _adopt_root_files(self, isolation: IsolationSettings | None) -> None:
        bundle = self._require_bundle()
        if isolation is None or not isolation.uid or not bundle.container.mounts:
            return
        volumes = self._ensure_volume_directories(bundle, isolation)
        try:
            for index, volume in volumes.items():
                if is_adoptable(bundle, index, volume):
                    await asyncio.to_thread(root_files.upgrade, volume, isolation.uid, self._state.state_dir)
        except OSError as error:
            raise api.Failed(f"cannot give the files of a volume to the task's user: {error}") from error

    def _set_volume_owner(
        self, bundle: api.TaskBundle, isolation: IsolationSettings | None, mount: Mount, volume: Path
    ) -> None:
        user = process_spec.get_effective_user(bundle.container, isolation)
        if user is not None:
            os.chown(volume, user.uid, user.gid)

    def _restore_missing_files(self, prepared: PreparedTaskRecord) -> None:
        """Rewrite the task's secret and config files if they are missing.

        They are held in memory, so a reboot loses them.
        """
        if not all(Path(path).exists() for path in (*prepared.files.values(), *self._get_secret_env_files())):
            self._write_secrets_and_configs(self._require_bundle(), prepared.ports, prepared.isolation)

    def _paths_to_delete_on_removal(self) -> tuple[str, ...]:
        """Return the paths that taskd must delete if it removes the task without the agent."""
        directories = (str(self._directory), str(self._files.get_task_directory(self._id)))
        return (*directories, *self._list_socket_directories(), *self._get_secret_env_files())

    def _list_socket_directories(self) -> tuple[str, ...]:
        return (str(self._files.get_socket_directory(self._id)),) if self._require_bundle().task_socket else ()

    def _get_secret_env_files(self) -> tuple[str, ...]:
        """Return the path of the file with the variables that reference secrets or configs, if there are any."""
        return (
            (str(self._files.get_env_file_path(self._id)),)
            if find_secret_env_templates(self._require_bundle().spec.task)
            else ()
        )

    async def _fetch_task_info(self) -> TaskInfo:
        self._raise_if_task_gone()
        with as_driver_errors():
            return await self._client.inspect(self._id)

    def _may_exist_in_taskd(self) -> bool:
        """Return whether taskd may have a record of the task.

        This is always true while connected to taskd, because a canceled start request may still be on its way there.
        taskd handles the next request after that one.
        """
        return self._client.is_connected or self._task_dir.exists()

    def _raise_if_task_gone(self) -> None:
        """Raise TaskGone if taskd can't have the task. This avoids starting taskd only to query it."""
        if not self._may_exist_in_taskd():
            raise api.TaskGone("the task does not exist")

    async def _wait_for_output_or_exit(self, segment: int, records: int) -> bool:
        try:
            return await self._client.wait_for_output_or_exit(self._id, segment, records)
        except NotFound:
            return True


@contextlib.contextmanager
def translate_to_temporary_errors() -> Iterator[None]:
    """Convert errors from an unreachable taskd or a full disk to Temporary."""
    try:
        yield
    except (Unavailable, ResourceExhausted) as error:
        raise api.Temporary(error.message) from error


@contextlib.contextmanager
def as_driver_errors() -> Iterator[None]:
    """Convert the taskd client's errors to driver errors."""
    with translate_to_temporary_errors():
        try:
            yield
        except NotFound as error:
            raise api.TaskGone(error.message) from error
        except (Internal, InvalidArgument) as error:
            raise api.Failed(f"taskd: {error.message}") from error


@contextlib.contextmanager
def keep_output_pipes_open(task_dir: Path) -> Iterator[None]:
    """Hold a task's pipes open, so that its last output isn't lost if it exits while taskd is down."""
    with contextlib.ExitStack() as held:
        for name in _PIPES:
            with contextlib.suppress(FileNotFoundError):
                pipe = os.open(task_dir / name, os.O_RDONLY | os.O_NONBLOCK)
                held.callback(os.close, pipe)
        yield


def build_task_handle(info: TaskInfo) -> api.Handle:
    """Return the handle of a started task. It is only informational, because everything is looked up by task ID."""
    return api.Handle(f"{info.pid}@{info.started_at:.3f}".encode())


def exit_status(info: TaskInfo) -> api.Exit:
    assert info.exit is not None, "the task must have exited"
    end = info.exit
    if end.code is None:
        killed = end.oom and end.signal == SIGKILL
        return api.Exit(signal=end.signal, oom=killed, finished_at=end.at, message=end.message)
    hints = {
        LAUNCH_FAILED: "; check its log to see whether the command started",
        NOT_FOUND: ", which usually means that a command was not found; check its log",
    }
    if end.code in hints:
        cause = Reason(code=ReasonCode.EXITED, exit_code=end.code, detail=hints[end.code])
        return api.Exit(code=end.code, finished_at=end.at, cause=cause)
    return exit_from_code(end.code, oom_killed=end.oom, finished_at=end.at, message=end.message)
