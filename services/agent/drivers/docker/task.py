"""The docker driver's controller for one task. The container is looked up by name, and its state is never cached."""

from __future__ import annotations

import asyncio
import os
import posixpath
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import IO, TYPE_CHECKING

import msgspec
from msgspec import structs

from swarmbus.agent.core.driver_results import build_node_exit
from swarmbus.agent.core.firewall_rules import TaskEndpoint, TaskSource
from swarmbus.agent.core.ports import PortNeed
from swarmbus.agent.core.task_bundle import Payload, PayloadKind
from swarmbus.agent.drivers import api
from swarmbus.agent.drivers.docker import app_files
from swarmbus.agent.drivers.docker.devices import add_gpu_hint_to_error, allocated_devices
from swarmbus.agent.drivers.docker.exec import DockerAttachSession, DockerExecSession
from swarmbus.agent.drivers.docker.images import ImagePuller
from swarmbus.agent.drivers.docker.log_limit import create_with_log_limit
from swarmbus.agent.drivers.docker.log_stream import LogReader
from swarmbus.agent.drivers.docker.networks import (
    build_network_connect_options,
    build_network_create_options,
    is_overlay_bridge,
    list_free_address_ranges,
)
from swarmbus.agent.drivers.docker.owned_images import DISK_FULL, retry_after_cleanup
from swarmbus.agent.drivers.docker.spec import (
    IMAGE_LABEL,
    RESOLVER,
    TASK_LABEL,
    Json,
    build_container_config,
    build_resolv_conf,
    check,
    container_ports_by_name,
    get_primary_network,
    ignored_log_options_note,
)
from swarmbus.agent.drivers.docker.state import (
    ANONYMOUS_VOLUME,
    InspectedContainer,
    build_port_statuses,
    convert_container_stats,
    exit_status,
    format_port_and_protocol,
    parse_engine_timestamp,
)
from swarmbus.agent.drivers.file_trees import ROOTS_FILE, read_roots
from swarmbus.agent.drivers.local_volumes import build_missing_directory_error
from swarmbus.agent.drivers.task_files import TaskFile, TaskFileStore, files_by_index, get_container_path
from swarmbus.agent.drivers.task_ports import ChosenPort
from swarmbus.agent.taskd.cgroups import CgroupUsageFiles, find_cgroups_of_process
from swarmbus.kit.errors import AlreadyExists, NotFound
from swarmbus.kit.messages.logs import LogOptions
from swarmbus.kit.messages.session import PortAccess
from swarmbus.kit.model.networking.engine_names import to_engine_network_name
from swarmbus.kit.model.security.registry_addresses import may_resolve_locally
from swarmbus.kit.model.specs import FileTarget
from swarmbus.kit.model.states import LogStream, MountType, PublishMode
from swarmbus.kit.model.status.reasons import Reason, ReasonCode
from swarmbus.kit.model.storage.app_directories import PATHS_MAX, is_covered
from swarmbus.kit.model.workloads.leases import has_lease
from swarmbus.kit.runtime.host.local_address import LOOPBACK
from swarmbus.kit.runtime.host.resolver import read_search_domains
from swarmbus.kit.runtime.notifier import wait_at_most

if TYPE_CHECKING:
    from tarfile import TarInfo

    from swarmbus.agent.drivers.docker.engine import DockerEngineClient


ENGINE_RETRY_S = 30.0
"""An unresponsive engine is queried again after this long, or as soon as it reconnects."""
UNHEALTHY_POLL_S = 1.0


class DockerController:
    def __init__(
        self,
        engine: DockerEngineClient,
        images: ImagePuller,
        bundle: api.TaskBundle,
        context: api.DriverContext,
        files: TaskFileStore,
    ) -> None:
        self._engine = engine
        self._bundle = bundle
        self._addr = context.addr
        self._is_addr_known = context.is_addr_known
        self._stop_reason: ReasonCode | None = None
        """Set if the container is stopped because its ports are on the wrong address."""
        self._access: dict[str, PortAccess] = {}
        self._node_ports = context.ports
        self._host_ports: dict[PortNeed, ChosenPort] = {}
        self._find_logins = context.find_task_logins
        self._checks_registry = context.checks_task_registry
        self._free_space = context.free_space
        self._was_paused_since = context.was_paused_since
        self._has_lost_image = False
        self._files = files
        self._name = bundle.name
        self._on_progress: Callable[[str], None] = lambda _: None
        self._images = images
        check = bundle.container.health_check
        self._uses_engine_check = check is None or not check.test
        """Whether the health check that Docker Engine runs, instead of the agent's, determines the task's health.

        Initially, this is true only if the task uses the health check that its image defines.
        """

    async def update(self, bundle: api.TaskBundle) -> None:
        """Store the updated bundle. A running container doesn't change."""
        self._bundle = bundle

    def set_port_access(self, access: Mapping[str, PortAccess]) -> None:
        routed = {} if self._addr == LOOPBACK else self._get_routed_ports()
        before, self._access = self._access, {key: each for key, each in access.items() if key in routed}
        if self._access != before:
            self._engine.wake_container_watchers(self._name)

    def _get_routed_ports(self) -> dict[str, PortNeed]:
        """Return the ports that get a host port only for the gateways, by target."""
        ports = () if get_primary_network(self._bundle) == "host" else self._bundle.ports
        shared = {format_port_and_protocol(need) for need in ports if need.is_on_all_addresses}
        routed = {format_port_and_protocol(need): need for need in ports if need.publish_mode is PublishMode.INGRESS}
        return {key: need for key, need in routed.items() if key not in shared}

    async def prepare(self) -> None:
        engine = await self._engine.get_features()
        allocated = allocated_devices(self._bundle.task.generic, engine.devices)
        bundle = replace(self._bundle, devices=(*self._bundle.devices, *allocated))
        check(bundle, engine)
        if await self._find_container() is not None:
            raise api.AlreadyPrepared("the task is already prepared")
        notes = (
            await self._fetch_image(bundle.container.image),
            await self._volume_mismatch_note(),
            ignored_log_options_note(bundle, engine),
        )
        note = "; ".join(filter(None, notes))
        files = self._write_secrets_and_configs()
        if bundle.checkout:
            if not await asyncio.to_thread(os.path.exists, bundle.checkout):
                raise api.Temporary("another task has just changed the application's files")
            roots = app_files.build_root_mounts(bundle.container, bundle.checkout, read_roots(Path(bundle.checkout)))
            bundle = replace(
                bundle, container=structs.replace(bundle.container, mounts=(*bundle.container.mounts, *roots))
            )
        try:
            with ExitStack() as on_failure:
                on_failure.callback(self._release_host_ports)
                bundle = replace(bundle, ports=tuple(map(self._assign_host_port, bundle.ports)))
                hidden = [key for key, each in self._access.items() if each is not PortAccess.LISTED]
                config = build_container_config(
                    bundle, addr=self._addr, hidden=hidden, files=files, note=note, engine=engine
                )
                await retry_after_cleanup(partial(self._create_container, config), self._free_space)
                on_failure.pop_all()
        except AlreadyExists as error:
            if await self._find_container() is None:
                raise api.Rejected(
                    f"the name {self._name} is in use by a container that does not belong to this task"
                ) from error
            raise api.AlreadyPrepared("the task is already prepared") from None
        except api.Temporary, api.Rejected:
            raise
        except (api.DriverError, NotFound) as error:
            if "no such image" in str(error).lower() and not self._has_lost_image:
                self._has_lost_image = True  # Any node on this engine may have just freed the image.
                raise api.Temporary("the image was removed before the container was created") from error
            for path, node in bundle.required_directories.items():
                if str(error).rstrip("/").endswith(f"bind source path does not exist: {path.rstrip('/')}"):
                    raise build_missing_directory_error(path, node) from error
            raise build_prepare_error(str(error)) from error

    def _assign_host_port(self, need: PortNeed) -> PortNeed:
        """Choose the host port for an ingress port. The engine would choose it too late for the firewall."""
        if self._node_ports is None or need.publish_mode is PublishMode.HOST:
            return need
        if need not in self._host_ports:
            # A restarted agent has no record of the ports of created containers, so don't repeat its sequence.
            self._node_ports.seek(self._bundle.id)
            self._host_ports[need] = ChosenPort(need=need, number=self._node_ports.choose(need))
        return structs.replace(need, fixed_port=self._host_ports[need].number)

    def _release_host_ports(self) -> None:
        if self._node_ports is not None:
            self._node_ports.release(tuple(self._host_ports.values()))
            self._host_ports.clear()

    async def list_endpoints(self) -> tuple[TaskEndpoint, ...]:
        network = get_primary_network(self._bundle)
        ports, needs = self._bundle.ports, self._get_routed_ports()
        if not needs or (container := await self._find_container()) is None:
            return ()
        bindings = container.network.ports or container.host_config.ports or {}
        addresses = await self._list_bridge_addresses(container)
        found: list[TaskEndpoint] = []
        for key, need in needs.items():
            endpoint = partial(TaskEndpoint, protocol=need.protocol, is_open_to_network=network != "bridge")
            hosted = [each for each in ports if each.addresses and format_port_and_protocol(each) == key]
            own = [
                each for each in bindings.get(key) or () if each.port and not _is_published(each.ip, each.port, hosted)
            ]
            found += [endpoint(port=int(each.port)) for each in own]
            if not hosted:  # The engine forwards a host-mode port's clients to the container's own address.
                found += [endpoint(port=need.target_port, address=address) for address in addresses]
        return tuple(found)

    async def describe_source(self) -> TaskSource:
        if (container := await self._find_container()) is None:
            raise api.Temporary("the container does not exist yet")
        if not container.network.networks:
            raise api.Rejected("the container has no network of its own")
        for name in container.network.networks:
            if (driver := (await self._engine.inspect_network(name)).get("Driver")) not in {"bridge", "null"}:
                raise api.Rejected(f"the container has a network with the {driver} driver")
        allocated = (address.partition("/")[0] for each in self._bundle.task.networks for address in each.addresses)
        return TaskSource(addresses=(*await self._list_bridge_addresses(container), *allocated))

    async def _list_bridge_addresses(self, container: InspectedContainer) -> list[str]:
        """Return the addresses that a container has or may get, except those that the overlay process protects."""
        found: list[str] = []
        allocated = {to_engine_network_name(each.network_id): each.addresses for each in self._bundle.task.networks}
        for name, own in (container.network.networks or {}).items():
            with suppress(NotFound):  # The container then fails to start.
                details = await self._engine.inspect_network(name)
                if not is_overlay_bridge(details):
                    known = allocated.get(name) or own.list_addresses()
                    found += known if known or container.started else list_free_address_ranges(details)
        return found

    async def _create_container(self, config: Json) -> None:
        """Create the container's networks, and then the container."""
        attachments = self._bundle.attachments
        if not attachments:
            await create_with_log_limit(self._engine, self._name, config)
            return
        async with self._engine.networking:
            for each in attachments:
                await self._engine.ensure_network(
                    each.network, build_network_create_options(each.network, self._bundle.overlay)
                )
            container_id = await create_with_log_limit(self._engine, self._name, config)
            try:
                for each in attachments[1:]:
                    await self._engine.connect(
                        to_engine_network_name(each.network.id), container_id, build_network_connect_options(each)
                    )
            except BaseException:
                # Remove the container, so that a retry doesn't treat a container that lacks some of its networks as
                # prepared.
                await asyncio.shield(self._engine.remove(container_id))
                raise

    async def start(self) -> api.Handle:
        container = await self._find_container()
        if container is None:
            raise api.Failed("the task's container no longer exists")
        handle = api.Handle(container.id.encode())
        if container.started:
            raise api.AlreadyStarted(handle)
        for need in self._bundle.ports:
            # Check for port conflicts here, because the engine can miss them. It can bind the port on the node's
            # address even though another task is listening on the same port on loopback.
            if self._node_ports is not None and self._node_ports.is_in_use(need.fixed_port, need.protocol):
                raise api.Failed(f"cannot publish port {need.fixed_port}: it is assigned to another task on this node")
        try:
            await self._engine.start(container.id)
        except api.Temporary:
            raise
        except (api.DriverError, NotFound, AlreadyExists) as error:
            raise api.Failed(add_gpu_hint_to_error(str(error))) from error
        finally:
            # The engine binds the ports while the container runs. Finished tasks must not use up the range.
            self._release_host_ports()
        return handle

    async def ready(self) -> None:
        """Wait for the first passing result of a health check that the image defines."""
        # Return unless the engine runs the health check. The agent runs a check from the task's spec itself, because
        # the agent probes sooner than the engine would.
        if not self._uses_engine_check:
            return
        with self._engine.subscribe_to_container(self._name) as changed:
            while True:
                changed.clear()
                container = await self._require_started_container()
                if not container.has_health_check:
                    # Without a health check, the task is ready as soon as it starts. If it has exited since, ``wait``
                    # reports that.
                    return
                if container.ended:
                    end = await self._get_exit(container)
                    raise api.ExitedBeforeHealthy(end)
                if self._is_unhealthy(container):
                    await self.shutdown(self._bundle.container.stop_grace_period_s)
                    raise api.Failed(container.unhealthy_reason)
                if container.healthy:
                    return
                await _wait_for_change(container, changed)

    def _is_unhealthy(self, container: InspectedContainer) -> bool:
        """Return the engine's verdict, unless its last probe may have failed because a backup paused the container."""
        probes = container.state.health and container.state.health.results
        is_excused = probes and self._was_paused_since(parse_engine_timestamp(probes[-1].started_at))
        return container.unhealthy and not is_excused

    async def watch_health(self) -> bool:
        """Switch to the health check that Docker Engine runs, and return whether that succeeded.

        It fails if the engine has no check for the container, or considers it unhealthy.
        """
        container = await self._require_started_container()
        self._uses_engine_check = container.has_health_check and not container.unhealthy
        return self._uses_engine_check

    async def inspect(self) -> api.Observed:
        container = await self._require_started_container()
        host_network = get_primary_network(self._bundle) == "host"
        is_internal = {each.network.spec.internal for each in self._bundle.attachments} == {True}
        ports = build_port_statuses(self._bundle.ports, container, host_network=host_network, is_internal=is_internal)
        note = (container.config.labels or {}).get(IMAGE_LABEL, "")
        address = (self._addr or LOOPBACK) if host_network else container.network.address
        return api.Observed(
            container_id=container.id,
            pid=container.state.pid,
            ports=ports,
            address=address,
            word=note,
            has_network=bool(address or ports),
            needs_ready_call=self._uses_engine_check and container.has_health_check,
        )

    async def wait(self) -> api.Exit:
        """Wait for the container to exit, even across engine outages."""
        watched: InspectedContainer | None = None
        with self._engine.subscribe_to_container(self._name) as changed:
            while True:
                changed.clear()
                try:
                    container = await self._require_started_container()
                    end = await self._get_exit(container) if container.ended else None
                except api.Temporary as error:
                    if watched is not None and await self._engine.is_stopped() and not _has_process(watched):
                        self._files.remove(self._bundle.id)
                        return build_node_exit(ReasonCode.ENGINE_STOPPED)
                    await wait_at_most(max(ENGINE_RETRY_S, error.retry_after_s), changed)
                    continue
                if end is not None:
                    # Delete the container's secret files, which it doesn't need after it exits. Its log is kept until
                    # the container is removed.
                    self._files.remove(self._bundle.id)
                    return end
                # An engine can't change a container's ports, so only a new task can listen on another address.
                if (reason := self._find_reason_to_rebind(container)) is not None:
                    self._stop_reason = reason
                    await self.shutdown(self._bundle.container.stop_grace_period_s)
                    continue
                # A container's process shows that it stopped with its engine, if the agent can see that process. With
                # live restore, the container exits only on its own, and the engine reports the exit code later.
                if (info := self._engine.info) is not None and not info.live_restore and _has_process(container):
                    watched = container
                if self._is_unhealthy(container) and self._uses_engine_check:
                    await self.shutdown(self._bundle.container.stop_grace_period_s)
                    return api.Exit(
                        code=exit_status(await self._require_started_container()).code,
                        message=container.unhealthy_reason,
                    )
                await _wait_for_change(container, changed)

    def _find_reason_to_rebind(self, container: InspectedContainer) -> ReasonCode | None:
        if self._is_addr_known and container.has_ports_on_other_address(self._addr, self._bundle.ports):
            return ReasonCode.ADDRESS_CHANGED
        return ReasonCode.PORT_ACCESS_CHANGED if container.contradicts(self._access) else None

    async def _get_exit(self, container: InspectedContainer) -> api.Exit:
        """Return a container's exit result. An application may exit with 0 when the engine stops it."""
        if self._stop_reason is not None:
            return build_node_exit(self._stop_reason)
        end = exit_status(container)
        if not end.oom and await self._engine.has_restarted_since(end.finished_at):
            return build_node_exit(ReasonCode.ENGINE_STOPPED)
        return end

    async def shutdown(self, grace_s: float) -> None:
        container = await self._find_container()
        if container is None or not container.started or container.ended:
            return
        if await self._kill_and_wait(container, container.config.stop_signal or "SIGTERM", grace_s):
            return
        await self.terminate()

    async def terminate(self) -> None:
        container = await self._find_container()
        if container is not None and container.started and not container.ended:
            await self._kill_and_wait(container, "SIGKILL", None)

    async def remove(self) -> None:
        container = await self._find_container()
        if container is not None:
            try:
                await self._engine.remove(container.id)
            except AlreadyExists as error:
                # The engine returns HTTP 409 if the container's removal is already in progress.
                raise api.Temporary(str(error), retry_after_s=0.5) from error
            except NotFound:
                container = None
        self._release_host_ports()
        self._files.remove(self._bundle.id)
        await self._engine.remove_unused_networks(
            to_engine_network_name(each.target) for each in self._bundle.spec.task.networks
        )

    async def close(self) -> None:
        """Do nothing, because there are no local resources."""

    async def logs(self, options: LogOptions) -> AsyncGenerator[tuple[api.Line, ...]]:
        container = await self._find_container()
        if container is None:
            return
        wanted = options.streams or tuple(LogStream)
        parameters = {
            "stdout": str(int(LogStream.STDOUT in wanted)),
            "stderr": str(int(LogStream.STDERR in wanted)),
            "follow": str(int(options.follow)),
            "timestamps": "1",
            "tail": "all" if options.tail < 0 else str(options.tail),
            "since": f"{options.since:.9f}" if options.since else "0",
        }
        reader = LogReader(tty=container.config.tty)
        async with self._engine.logs(container.id, parameters) as chunks:
            async for chunk in chunks:
                if lines := reader.feed(chunk):
                    yield lines
        if lines := reader.flush_partial_lines():
            yield lines

    async def open_exec(self, command: api.Command) -> api.ExecSession:
        container = await self._require_started_container()
        if container.ended:
            raise api.TaskGone("cannot access the task: the container has exited")
        config = {
            "Cmd": list(command.argv),
            "Env": list(command.env),
            "WorkingDir": command.dir,
            "User": command.user,
            "Tty": command.terminal,
            "AttachStdin": command.input,
            "AttachStdout": True,
            "AttachStderr": True,
        }
        try:
            exec_id = await self._engine.create_exec(container.id, config)
            attached = await self._engine.start_exec(exec_id, terminal=command.terminal)
        except api.Temporary:
            raise
        except (api.DriverError, NotFound, AlreadyExists) as error:
            raise api.Failed(str(error)) from error
        return DockerExecSession(self._engine, self._name, container.id, exec_id, attached)

    async def attach(self) -> api.ExecSession:
        """Attach to the container's main process."""
        container = await self._require_started_container()
        if container.ended:
            raise api.TaskGone("cannot access the task: the container has exited")
        try:
            attached = await self._engine.attach(container.id, terminal=container.config.tty)
        except api.Temporary:
            raise
        except (api.DriverError, NotFound, AlreadyExists) as error:
            raise api.Failed(str(error)) from error
        return DockerAttachSession(self._engine, self, container.id, attached)

    def on_progress(self, callback: Callable[[str], None]) -> None:
        self._on_progress = callback

    async def signal(self, number: int) -> None:
        container = await self._require_started_container()
        try:
            await self._engine.kill(container.id, str(number))
        except AlreadyExists:
            raise api.TaskGone("cannot access the task: the container has exited") from None

    async def stats(self) -> api.Stats:
        container = await self._require_started_container()
        stats = convert_container_stats(await self._engine.stats(container.id))
        return replace(stats, memory_kills=self._engine.oom_events.get(self._name, 0))

    async def locate_usage(self) -> api.UsageSource | None:
        container = await self._require_started_container()
        return await asyncio.to_thread(find_container_cgroups, container.id, container.state.pid)

    async def fetch_app(self, image: str) -> None:
        await self._fetch_image(image)

    async def export_app(self, image: str, checkout: Path, roots: Mapping[str, str]) -> None:
        """Only root can keep the files' owners, and only if the engine doesn't map its users to others."""
        if os.geteuid() or not {"userns", "rootless"}.isdisjoint((await self._engine.get_features()).security):
            return
        await self._fetch_image(image)
        name = f"swarmbus-export-{self._bundle.id}"
        with suppress(NotFound):
            await self._engine.remove(name)
        await self._engine.create(name, {"Image": image, "Entrypoint": ["none"], "NetworkDisabled": True})
        try:
            container = await self._engine.inspect(name)
            assert container is not None, "the container was just created"
            roots = app_files.choose_roots(container.config.working_dir, container.config.volumes or (), roots)
            for root, path in roots.items():
                (checkout / root).mkdir(mode=0o755)
                extract = partial(app_files.extract_archive, checkout, root, lambda *_: True)
                with suppress(NotFound):
                    await self._engine.read_archive(name, f"{path}/.", extract)
            (checkout / ROOTS_FILE).write_bytes(msgspec.json.encode(roots))
        finally:
            await asyncio.shield(self._engine.remove(name))

    def get_file_owner(self) -> None:
        return None

    async def list_own_files(self, is_data: Callable[[str], bool]) -> list[str]:
        found: list[str] = []

        def find_first(top: str, is_own: Callable[[str, TarInfo], bool], stream: IO[bytes]) -> None:
            members = app_files.iter_archive(top, stream)
            found.extend(
                islice((path for path, member, _ in members if not member.isdir() and is_own(path, member)), 1)
            )

        await self._read_own_files(is_data, find_first, PATHS_MAX)
        return found

    async def export_own_files(self, is_data: Callable[[str], bool], directory: Path) -> None:
        with ExitStack() as placeholders:
            self._create_missing_mount_sources(placeholders)
            await self._read_own_files(is_data, partial(app_files.extract_archive, directory), None)

    async def _read_own_files(
        self,
        is_data: Callable[[str], bool],
        read: Callable[[str, Callable[[str, TarInfo], bool], IO[bytes]], None],
        archives_max: int | None,
    ) -> None:
        """Read the changes of the container's file system, and of its anonymous volumes."""
        if (container := await self._find_container()) is None:
            raise api.TaskGone(f"the container of task {self._bundle.id} is gone")
        mounted = {each.destination: each for each in container.mounts}
        anonymous = [
            path for path, each in mounted.items() if ANONYMOUS_VOLUME.fullmatch(each.name) and is_data(f"{path}/")
        ]
        skipped = (
            *mounted,
            *(x for x in app_files.SYSTEM_DIRECTORIES if not is_covered(container.config.working_dir, [x])),
        )
        changed, since = await self._engine.list_changes(container.id), int(parse_engine_timestamp(container.created))
        archives = app_files.select_archives(changed, lambda path: is_data(path) and not is_covered(path, skipped))

        def is_own(path: str, member: TarInfo) -> bool:
            if is_covered(path, anonymous):
                is_written = member.isdir() or member.mtime >= since
            else:
                is_written = path in changed and not is_covered(path, skipped)
            return is_written and is_data(f"{path}/" if member.isdir() else path)

        paths = [*archives, *anonymous][:archives_max]
        unread = await self._export_paths(
            container, paths, lambda path, stream: read(posixpath.dirname(path), is_own, stream)
        )
        if volumes := [each for each in unread if each in anonymous]:
            raise api.Failed(f"cannot read the volume at {volumes[0]}, because another mount's source is missing")
        if unread:
            await self._engine.read_file_system(
                container.id, partial(read, "/", lambda path, member: is_covered(path, unread) and is_own(path, member))
            )

    async def _export_paths(
        self, container: InspectedContainer, paths: list[str], extract: Callable[[str, IO[bytes]], None]
    ) -> list[str]:
        """Extract the paths that exist. Return those that can't be read, because a mount's source is missing."""
        for index, path in enumerate(paths):
            try:
                await self._engine.read_archive(container.id, path, partial(extract, path))
            except NotFound:
                try:  # Every container has this file.
                    await self._engine.read_archive(container.id, "/.dockerenv", lambda _: None)
                except NotFound:
                    return paths[index:]
        return []

    def _create_missing_mount_sources(self, cleanup: ExitStack) -> None:
        """Put empty files in the place of the secrets, configs, and socket that were deleted when the task exited.

        The engine mounts them to read single paths and anonymous volumes of a stopped container.
        """
        task_id, container = self._bundle.id, self._bundle.container
        if not self._files.get_task_directory(task_id).exists():
            # The count comes from the spec, because the bundle of a restarted agent may lack the payloads.
            names = (*map(str, range(len(container.secrets) + len(container.configs))), "resolv.conf")
            empty = Payload(kind=PayloadKind.CONFIG, target=FileTarget(name="empty"), data=b"", sensitive=False)
            cleanup.callback(self._files.remove, task_id)
            self._files.write(task_id, (TaskFile(name, empty, b"") for name in names), None)
        if has_lease(self._bundle.spec.task) and not self._files.get_socket_directory(task_id).exists():
            cleanup.callback(self._files.remove_socket, task_id)
            self._files.listen_on_socket(task_id).close()

    async def import_own_files(self, directory: Path) -> bool:
        container = await self._find_container()
        # Only root has kept the files' owners, and the engine rejects an archive for a read-only container.
        if container is None or os.geteuid() != 0 or self._bundle.container.read_only:
            return False
        written_at = parse_engine_timestamp(container.created) + 1
        await self._engine.write_archive(container.id, partial(app_files.create_archive, directory, written_at))
        return True

    async def _find_container(self) -> InspectedContainer | None:
        """Return the task's container, ignoring an unrelated container with the same name."""
        container = await self._engine.inspect(self._name)
        if container is None or (container.config.labels or {}).get(TASK_LABEL) != self._bundle.id:
            return None
        return container

    async def _require_started_container(self) -> InspectedContainer:
        container = await self._find_container()
        if container is None:
            raise api.TaskGone(f"the container of task {self._bundle.id} is gone")
        if not container.started:
            raise api.TaskGone(f"the container of task {self._bundle.id} was not started")
        return container

    async def _kill_and_wait(self, container: InspectedContainer, signal: str, limit_s: float | None) -> bool:
        """Send a signal, wait up to ``limit_s`` for the container to exit, and return whether it did."""
        try:
            async with asyncio.timeout(limit_s):
                with self._engine.subscribe_to_container(self._name) as changed:
                    try:
                        await self._engine.kill(container.id, signal)
                    except NotFound, AlreadyExists:
                        return True
                    while True:
                        changed.clear()
                        now = await self._find_container()
                        if now is None or now.ended:
                            return True
                        await changed.wait()
        except TimeoutError:
            return False

    async def _fetch_image(self, image: str) -> str:
        """Ensure that the image is on the node, and return the status message from ``Images.ensure_image``."""
        stored = self._find_logins(self._bundle.id)
        logins = (self._bundle.container.registry_auth, *(stored or ()))
        try:
            checks = self._checks_registry(self._bundle.id) and may_resolve_locally(image)
            return await self._images.ensure_image(image, logins, self._on_progress, checks_registry=checks)
        except api.Temporary:
            raise
        except (api.DriverError, NotFound, ValueError) as error:
            if stored is None or stored != self._find_logins(self._bundle.id):
                raise api.Temporary(
                    f"waiting for the current registry logins, because the pull failed: {error}"
                ) from error
            reason = Reason(code=ReasonCode.IMAGE_UNAVAILABLE, subject=image, detail=str(error))
            raise build_prepare_error(reason) from error

    async def _volume_mismatch_note(self) -> str:
        """Return a status message that lists existing volumes whose settings differ from those in the task's mounts.

        Such volumes and their data are left unchanged.
        """
        notes = []
        for mount in self._bundle.container.mounts:
            driver, options = mount.volume_driver, mount.volume_driver_options
            if mount.type is MountType.VOLUME and mount.source and (driver or options):
                existing = await self._engine.find_volume(mount.source)
                if existing is not None and (names := existing.describe_mismatched_settings(driver, options)):
                    notes.append(
                        f"volume {mount.source} was created with different settings ({names}) and keeps them "
                        "until it is removed from this node"
                    )
        return "; ".join(notes)

    def _write_secrets_and_configs(self) -> dict[str, Path]:
        """Write secrets and configs, and return a map from container paths to the written files."""
        bundle = self._bundle
        files = tuple(files_by_index(bundle, container_ports_by_name(bundle)))
        if names := build_resolv_conf(bundle, read_search_domains()):
            target = FileTarget(name=RESOLVER, mode=0o644)
            payload = Payload(kind=PayloadKind.CONFIG, target=target, data=names.encode(), sensitive=False)
            files += (TaskFile("resolv.conf", payload, payload.data),)
        try:
            self._files.write(bundle.id, files, None)
        except OSError as error:
            raise api.Rejected(f"cannot write the task's secrets and configs: {error}") from error
        top = self._files.get_task_directory(bundle.id)
        return {get_container_path(file.payload): top / file.name for file in files}


async def _wait_for_change(container: InspectedContainer, changed: asyncio.Event) -> None:
    """The engine sends no event if a probe of an unhealthy container fails again, so such a container is polled."""
    await (wait_at_most(UNHEALTHY_POLL_S, changed) if container.unhealthy else changed.wait())


def _is_published(address: str, port: str, needs: list[PortNeed]) -> bool:
    return any(address in each.addresses and each.fixed_port in {0, int(port)} for each in needs)


def _has_process(container: InspectedContainer) -> bool:
    """Return whether a container's main process exists and is visible to the agent."""
    try:
        return container.id.encode() in Path(f"/proc/{container.state.pid}/cgroup").read_bytes()
    except FileNotFoundError, ProcessLookupError, PermissionError:
        return False


def find_container_cgroups(container_id: str, pid: int) -> api.UsageSource | None:
    """Return a container's cgroups, or None if the agent can't read them.

    The engine may run in another PID namespace or in a VM, so only cgroups that are named after the container are used.
    """
    try:
        cgroups = find_cgroups_of_process(pid, container_id)
    except OSError, ValueError:
        return None
    return api.UsageSource(cgroups=cgroups) if CgroupUsageFiles.find(cgroups).is_complete else None


def build_prepare_error(cause: str | Reason) -> api.Rejected:
    """Return the error for a container that the engine failed to prepare."""
    error = api.Rejected(cause)
    return api.NoSpace(cause) if DISK_FULL.search(error.message) else error
