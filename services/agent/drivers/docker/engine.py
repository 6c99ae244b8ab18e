"""Async wrapper around Docker Engine for the docker driver. This is the only module that imports the docker package.

The package's calls block, so they run in a bounded thread pool, and each stream (events, logs) has its own thread.
Expensive calls (create, start, kill, remove) are limited to two per CPU core, because additional calls would only queue
inside the engine.

A call that has started is awaited even if its caller is canceled. The engine completes the call anyway, and the next
operation must see its effect.

Responses are converted to typed structs. Failures raise one of four errors: NotFound, AlreadyExists (HTTP 409),
Temporary (the engine isn't responding), or EngineError (any other error response).
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import IO, Any
from urllib.parse import quote

import docker
import msgspec
import requests
from docker.auth import AuthConfig, encode_header, load_config
from docker.errors import APIError, DockerException
from docker.errors import NotFound as NoSuchThing
from docker.types import CancellableStream

from swarmbus.agent.drivers.api import DriverError, Temporary
from swarmbus.agent.drivers.docker import containerd as docker_containerd
from swarmbus.agent.drivers.docker import state as docker_state
from swarmbus.agent.drivers.docker.attach import DockerAttachStream, EngineError, RegistryTimeout
from swarmbus.agent.drivers.docker.devices import is_missing_gpu_driver_error
from swarmbus.agent.drivers.docker.image_rules import EngineImage
from swarmbus.agent.drivers.docker.networks import conflicting_networks, list_foreign_subnets
from swarmbus.agent.drivers.docker.pull_progress import PullProgress
from swarmbus.agent.drivers.docker.spec import TASK_LABEL, EngineFeatures, Json, standalone_task_id
from swarmbus.agent.drivers.docker.streams import AsyncStreamAdapter
from swarmbus.kit.errors import AlreadyExists, FailedPrecondition, NotFound
from swarmbus.kit.messages.images import RegistryImage
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.kit.model.networking.engine_names import NODE_LABEL, STANDALONE_LABEL
from swarmbus.kit.model.objects import Network
from swarmbus.kit.model.security.stored_logins import decode_auth, encode_auth, get_image_registry, get_server_address
from swarmbus.kit.model.syntax.image_names import DEFAULT_TAG, is_immutable_reference, split_image
from swarmbus.kit.model.text import parse_assignments
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.notifier import ChangeNotifier
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.runtime.threads import await_completion
from swarmbus.kit.wire.codec import prepare_type
from swarmbus.spec.registry import run_credential_helper

CALL_TIMEOUT_S = 60
CORES = os.cpu_count() or 1
EXPENSIVE_CALLS_MAX = 2 * CORES
THREADS_MAX = EXPENSIVE_CALLS_MAX + 6
PULLS_MAX = 2
RECONNECT_FIRST_S = 0.5
RECONNECT_MAX_S = 10.0
_ON_NETWORKS = ("created", "running", "paused", "restarting")
"""Container states in which a container's networks must not be removed. Exited containers don't need their networks."""
REFRESH_INTERVAL_S = 30.0
EVENTS = ("start", "die", "oom", "health_status", "destroy", "kill", "exec_die")
_STREAM_HEADERS = {"Connection": "close"}
"""Otherwise, a stream that is closed just as it finishes leaves a closed socket in the connection pool."""


class DockerEngineClient:
    """A Docker Engine, accessed through its local socket."""

    def __init__(self, socket: str, node_id: NodeId, changed: ChangeNotifier, clock: Clock) -> None:
        self.info: docker_state.EngineInfo | None = None
        """The engine's most recent info response, or None while it is unreachable."""
        self.image_directory = ""
        """The directory of the containerd image store, if the engine uses it."""
        self.subnets: frozenset[str] = frozenset()
        """The subnets of the engine's networks that don't belong to swarmbus."""
        self.problem = ""
        """The reason that the engine is unreachable and ``info`` is None. Empty until the first connection attempt."""
        self.run = 0
        """Incremented on each reconnect, because the engine may have restarted."""
        self.run_with_unlimited_logs = -1
        """The value of ``run`` at which the engine's default log configuration was found to have no size limit."""
        self.is_task_finished: Callable[[TaskId], bool] = lambda _: False
        self._no_gpus = ""
        """The error from a failed attempt to give a container GPUs.

        It is cached until the next reconnect, because the engine detects GPU drivers only at startup.
        """
        self._log = Log("docker")
        self._clock = clock
        self._changed = changed
        self._socket = socket
        self._node_id = node_id
        self._pool = ThreadPoolExecutor(max_workers=THREADS_MAX, thread_name_prefix="docker")
        self._expensive_calls = asyncio.Semaphore(EXPENSIVE_CALLS_MAX)
        self._pulls = asyncio.Semaphore(PULLS_MAX)
        self._shared_client: _RefCountedClient | None = None
        self._client_lock = threading.Lock()
        self._watched: dict[str, set[asyncio.Event]] = {}
        self.oom_events: dict[str, int] = {}
        """The number of out-of-memory events by container name, for containers whose cgroups the agent can't read."""
        self.networking = asyncio.Lock()
        """Held while a container is being connected to networks, so that those networks aren't removed as unused
        meanwhile.
        """
        self.reserved_networks: dict[str, Collection[str]] = {}
        """Networks retained for standalone containers, by task ID. The container may not have been created yet."""
        self.removed_standalone_tasks: set[str] = set()
        """Task IDs of standalone containers that have been removed.

        They are recorded because a container can start and be removed before the agent first inspects it.
        """

    # -- watching the engine --

    async def monitor_engine(self) -> None:
        """Until canceled, monitor the engine's availability, announce changes, and wake waiters on container events."""
        pause_s = RECONNECT_FIRST_S
        while True:
            try:
                await self._refresh_info()
                self.problem = self._no_gpus = ""
                self.run += 1
                self.wake_container_watchers(None)
                pause_s = RECONNECT_FIRST_S
                async with TaskOwner("docker") as owner:
                    watches = (
                        owner.spawn("refresh", self._poll_periodically()),
                        owner.spawn("events", self._watch_events()),
                    )
                    done, _ = await asyncio.wait(watches, return_when=asyncio.FIRST_COMPLETED)
                    done.pop().result()
                self.problem = "the Docker engine closed its event stream"
            except (DriverError, NotFound, AlreadyExists) as error:
                self.problem = str(error)
            self.info = None
            self._changed.notify_all()
            self.wake_container_watchers(None)
            await asyncio.sleep(pause_s)
            pause_s = min(pause_s * 2, RECONNECT_MAX_S)

    @contextmanager
    def subscribe_to_container(self, name: str) -> Iterator[asyncio.Event]:
        """Yield an event that is set when a container may have changed.

        The caller must inspect the container to find out.
        """
        event = asyncio.Event()
        self._watched.setdefault(name, set()).add(event)
        try:
            yield event
        finally:
            events = self._watched[name]
            events.discard(event)
            if not events:
                del self._watched[name]

    async def is_stopped(self) -> bool:
        """Return whether nothing listens on the engine's socket, as opposed to an engine that is slow or hung."""
        try:
            _, writer = await asyncio.open_unix_connection(self._socket)
        except OSError as error:
            return isinstance(error, ConnectionRefusedError | FileNotFoundError)
        writer.close()
        return False

    async def has_restarted_since(self, at: float) -> bool:
        """Return whether the engine has started, without live restore, after a time on its own clock.

        The engine doesn't report its start time, but it recreates its default bridge network at each start.
        """

        def query(shared: docker.APIClient) -> bool:
            # Use a new connection, because an engine that is shutting down may still respond on existing ones.
            with docker.APIClient(f"unix://{self._socket}", shared.api_version, CALL_TIMEOUT_S) as client:
                started_at = docker_state.parse_engine_timestamp(client.inspect_network("bridge").get("Created", ""))
                return 0 < at < started_at and not client.info().get("LiveRestoreEnabled")

        with suppress(NotFound, EngineError):
            return await self._call_in_thread_pool(query)
        return False

    def close(self) -> None:
        """Disconnect from the engine. Calls in progress run to completion."""
        self._pool.shutdown(wait=False, cancel_futures=True)
        self._discard_shared_client()

    # -- containers --

    async def inspect(self, name: str) -> docker_state.InspectedContainer | None:
        try:
            return await self._fetch(docker_state.InspectedContainer, lambda client: client.inspect_container(name))
        except NotFound:
            return None

    async def find_task_containers(self) -> tuple[docker_state.ContainerSummary, ...]:
        """Return this node's task containers, identified by their labels."""
        return await self.list_containers(f"{NODE_LABEL}={self._node_id}", TASK_LABEL)

    async def find_standalone_containers(self) -> tuple[docker_state.ContainerSummary, ...]:
        """Return the standalone containers that users of this node attached to cluster networks."""
        found = await self.list_containers(f"{NODE_LABEL}={self._node_id}", STANDALONE_LABEL)
        return tuple(each for each in found if standalone_task_id(each.labels))

    async def list_containers(self, *labels: str) -> tuple[docker_state.ContainerSummary, ...]:
        """Return the containers in any state that have all of these labels."""
        filters = {"label": list(labels)} if labels else None
        found = await self._call_in_thread_pool(lambda client: client.containers(all=True, filters=filters))
        return msgspec.convert(found, tuple[docker_state.ContainerSummary, ...])

    async def find_standalone_container(self, task_id: str) -> docker_state.InspectedContainer | None:
        """Return the standalone container that a placeholder task represents.

        Several containers can have the task's label, because an image that is committed from the container inherits the
        label. The oldest of them is the original container.
        """
        filters = {"label": f"{STANDALONE_LABEL}={task_id}"}
        found = await self._call_in_thread_pool(lambda client: client.containers(all=True, filters=filters))
        found = [each for each in found if standalone_task_id(each["Labels"])]
        return await self.inspect(found[-1]["Id"]) if found else None

    async def create(self, name: str, config: Json) -> str:
        """Create a container and return its ID. Raises AlreadyExists if the name is in use."""
        async with self._expensive_calls:
            response = await self._call_in_thread_pool(lambda client: client.create_container_from_config(config, name))
        for warning in response.get("Warnings") or ():
            self._log.warning("Docker engine returned a warning", container=name, text=str(warning))
        return str(response["Id"])

    async def start(self, name: str) -> None:
        try:
            async with self._expensive_calls:
                await self._call_in_thread_pool(lambda client: client.start(name))
        except EngineError as error:
            self._no_gpus = str(error) if is_missing_gpu_driver_error(str(error)) else self._no_gpus
            raise

    async def kill(self, name: str, signal: str) -> None:
        """Send a signal. Raises AlreadyExists (HTTP 409) if the container isn't running."""
        async with self._expensive_calls:
            await self._call_in_thread_pool(lambda client: client.kill(name, signal))

    async def remove(self, name: str) -> None:
        """Remove a container and its anonymous volumes, running or not."""
        async with self._expensive_calls:
            await self._call_in_thread_pool(lambda client: client.remove_container(name, v=True, force=True))

    async def ensure_network(self, network: Network, config: Json) -> None:
        """Create a network unless one with its name exists.

        Raises Temporary while tasks are still stopping on an older network with the same addresses.
        """
        existing = await self._call_in_thread_pool(lambda client: client.networks())
        if any(each["Name"] == config["name"] for each in existing):
            return
        for earlier in conflicting_networks(network, existing):
            if not await self._remove_network_if_unused(earlier):
                raise Temporary(
                    "cannot create the network yet: tasks are still stopping on an earlier network with the same "
                    "addresses"
                )
        with suppress(AlreadyExists):
            await self._call_in_thread_pool(lambda client: client.create_network(**config))

    async def inspect_network(self, name: str) -> Mapping[str, Any]:
        network: Mapping[str, Any] = await self._call_in_thread_pool(lambda client: client.inspect_network(name))
        return network

    async def connect(self, network: str, container: str, config: Json) -> None:
        """Connect a container to an additional network, unless it is already connected."""
        with suppress(AlreadyExists):
            await self._call_in_thread_pool(
                lambda client: client.connect_container_to_network(container, network, **config)
            )

    async def disconnect_from_network(self, network: str, container: str) -> None:
        """Disconnect a container from a network, whether or not it is running."""
        with suppress(NotFound):
            await self._call_in_thread_pool(
                lambda client: client.disconnect_container_from_network(container, network, force=True)
            )

    async def remove_unused_networks(self, names: Iterable[str]) -> None:
        """Remove the listed networks that have no containers.

        A failed removal is retried when another container is removed.
        """
        for name in names:
            async with self.networking:
                with suppress(DriverError):
                    await self._remove_network_if_unused(name)

    async def _remove_network_if_unused(self, name: str) -> bool:
        """Remove a network unless a running or created container uses it, and return whether it is gone.

        Stopped standalone containers count too, because their users may restart them.
        """
        if any(name in names for names in self.reserved_networks.values()):
            return False
        found = await self._call_in_thread_pool(lambda client: client.containers(all=True, filters={"network": name}))
        if any(each["State"] in _ON_NETWORKS or standalone_task_id(each["Labels"]) for each in found):
            return False
        with suppress(NotFound):
            await self._call_in_thread_pool(lambda client: client.remove_network(name))
        return True

    # -- volumes --

    async def find_volume(self, name: str) -> docker_state.LocalVolume | None:
        try:
            return await self._fetch(docker_state.LocalVolume, lambda client: client.inspect_volume(name))
        except NotFound:
            return None

    async def list_local_volumes(self) -> tuple[docker_state.LocalVolume, ...]:
        """Return the volumes that use the engine's local driver."""
        found = await self._call_in_thread_pool(lambda client: client.volumes(filters={"driver": [docker_state.LOCAL]}))
        return msgspec.convert(found["Volumes"] or (), tuple[docker_state.LocalVolume, ...])

    async def list_all_volumes(self) -> tuple[docker_state.LocalVolume, ...]:
        """Return the volumes of every driver. This can be slow, because the engine queries its volume plugins."""
        found = await self._call_in_thread_pool(lambda client: client.volumes())
        return msgspec.convert(found["Volumes"] or (), tuple[docker_state.LocalVolume, ...])

    async def make_volume(self, name: str) -> docker_state.LocalVolume:
        """Create a volume, or return the existing one."""
        return await self._fetch(docker_state.LocalVolume, lambda client: client.create_volume(name))

    async def remove_volume(self, name: str) -> None:
        """Remove a volume, after removing the exited task containers that still reference it.

        Raises AlreadyExists (HTTP 409) if another container uses the volume.
        """
        filters = {"volume": name, "label": [f"{NODE_LABEL}={self._node_id}", TASK_LABEL], "status": ["exited", "dead"]}
        for each in await self._call_in_thread_pool(lambda client: client.containers(all=True, filters=filters)):
            with suppress(NotFound):
                await self.remove(each["Id"])
        with suppress(NotFound):
            await self._call_in_thread_pool(lambda client: client.remove_volume(name))

    # -- images --

    async def find_image(self, image: str) -> docker_state.LocalImage | None:
        """Return the engine's local copy of an image, or None. A tag that was built or loaded has no digests."""
        try:
            found = await self._fetch(docker_state.LocalImage, lambda client: client.inspect_image(image))
        except NotFound:
            return None
        if not found.digests or is_immutable_reference(image):
            return found
        if (info := self.info) is None:
            raise Temporary(f"the Docker engine at {self._socket} is still starting")
        async with self._expensive_calls:  # This may start a process.
            is_pulled = await docker_containerd.is_from_registry(found, info, await self._get_api_version())
        return found if is_pulled else msgspec.structs.replace(found, digests=None)

    async def list_image_names(self) -> dict[str, frozenset[str]]:
        """Return the names of every image by its ID, including unnamed and intermediate images."""
        found = await self._call_in_thread_pool(lambda client: client.images(all=True))
        return {each.id: each.names for each in msgspec.convert(found or (), tuple[docker_state.ImageSummary, ...])}

    async def inspect_image(self, image: str) -> EngineImage | None:
        try:
            found = await self._fetch(docker_state.InspectedImage, lambda client: client.inspect_image(image))
        except NotFound:
            return None
        return found.to_engine_image()

    async def list_step_sizes(self, image: str) -> tuple[int, ...]:
        """Return the bytes that each build step of an image added, oldest first, without the empty steps."""
        steps = await self._call_in_thread_pool(lambda client: client.history(image))
        return tuple(int(each["Size"]) for each in reversed(steps or ()) if each.get("Size"))

    async def remove_image(self, image: str) -> None:
        """Remove a name or an image, but not its parents. Raises AlreadyExists (HTTP 409) if it is in use."""
        async with self._expensive_calls:
            await self._call_in_thread_pool(lambda client: client.remove_image(image, force=False, noprune=True))

    async def _get_api_version(self) -> tuple[int, int]:
        major, minor = str(await self._call_in_thread_pool(lambda client: client.api_version)).split(".")
        return int(major), int(minor)

    async def find_node_logins(self, image: str) -> tuple[list[str], str]:
        """Read the node's Docker configuration, which can change at any time."""
        return await asyncio.to_thread(_read_node_logins, get_image_registry(image))

    async def check_login(self, registry_auth: str, *, timeout_s: float) -> None:
        """Raise EngineError unless the registry accepts a login. The engine doesn't store it."""

        def query(client: docker.APIClient) -> None:
            url = f"{client.base_url}/v{client.api_version}/auth"
            with _translate_registry_timeout(timeout_s):
                response = client.post(url, json=decode_auth(registry_auth), timeout=timeout_s)
            client._raise_for_status(response)

        await self._call_in_thread_pool(query)

    async def resolve_image(self, image: str, registry_auth: str, *, timeout_s: float) -> RegistryImage:
        """Return the image that a name currently resolves to in the registry. Raises NotFound or EngineError."""

        def query(client: docker.APIClient) -> docker_state.ImageDistributionInfo:
            url = f"{client.base_url}/v{client.api_version}/distribution/{quote(image, safe='/:@')}/json"
            with _translate_registry_timeout(timeout_s):
                response = client.get(url, headers=_build_registry_auth_header(registry_auth), timeout=timeout_s)
            client._raise_for_status(response)
            return msgspec.convert(response.json(), prepare_type(docker_state.ImageDistributionInfo))

        return (await self._call_in_thread_pool(query)).to_registry_image()

    async def pull(
        self, image: str, registry_auth: str, on_progress: Callable[[str], None], *, timeout_s: float | None
    ) -> None:
        """Pull an image and report progress. Canceling the call also cancels the pull in the engine.

        The registry must start responding within ``timeout_s``. Raises EngineError.
        """
        repository, tag, digest = split_image(image)
        progress = PullProgress(image)

        def open_stream(client: docker.APIClient) -> CancellableStream:
            with _translate_registry_timeout(timeout_s):
                response = client.post(
                    f"{client.base_url}/v{client.api_version}/images/create",
                    params={"fromImage": repository, "tag": digest or tag or DEFAULT_TAG},
                    headers=_build_registry_auth_header(registry_auth) | _STREAM_HEADERS,
                    stream=True,
                    timeout=timeout_s,
                )
            client._raise_for_status(response)
            if timeout_s is not None:  # The registry has responded, so disable the timeout for the rest of the pull.
                client._disable_socket_timeout(client._get_raw_response_socket(response))
            return CancellableStream(client._stream_helper(response, decode=True), response)

        async with self._pulls, self._open_async_stream(open_stream) as lines:
            async for line in lines:
                if "errorDetail" in line or "error" in line:  # The engine's API deprecates "error".
                    raise EngineError(str((line.get("errorDetail") or {}).get("message") or line.get("error") or line))
                if message := progress.apply(line, self._clock.monotonic()):
                    on_progress(message)

    async def get_features(self) -> EngineFeatures:
        """Return the engine's features and the negotiated API version.

        Raises Temporary until the engine has reported them.
        """
        api, info = await self._get_api_version(), self.info
        if info is None:
            raise Temporary(f"the Docker engine at {self._socket} is still starting")
        options = (parse_assignments(each.split(",")) for each in info.security or ())
        return EngineFeatures(
            api=api,
            swap=info.swap_limit,
            swappiness=info.cgroup_version != "2",
            security=frozenset(option.get("name", "") for option in options),
            cdi=bool(info.cdi_dirs),
            devices=info.devices,
            no_gpus=self._no_gpus,
            log_driver=info.log_driver,
        )

    async def stats(self, name: str) -> docker_state.ContainerStats:
        found = await self._call_in_thread_pool(lambda client: client.stats(name, stream=False, one_shot=True))
        return msgspec.convert(found, docker_state.ContainerStats, strict=False)

    @asynccontextmanager
    async def logs(self, name: str, options: Mapping[str, str]) -> AsyncGenerator[AsyncGenerator[bytes]]:
        """Open a container's log stream in the engine's frame format. Leaving the context closes the stream."""

        def open_stream(client: docker.APIClient) -> CancellableStream:
            url = f"{client.base_url}/v{client.api_version}/containers/{name}/logs"
            response = client.get(url, params=dict(options), headers=_STREAM_HEADERS, stream=True, timeout=None)
            if response.status_code == requests.codes.not_found:
                raise NotFound(f"container {name} not found")
            if not response.ok:
                raise EngineError(response.text.strip())
            return CancellableStream(response.iter_content(None), response)

        async with self._open_async_stream(open_stream) as items:
            yield items

    async def list_changes(self, name: str) -> dict[str, bool]:
        """Return the paths that a container has modified or added, each with whether it is new."""
        changes = await self._call_in_thread_pool(lambda client: client.diff(name))
        return {each["Path"]: each["Kind"] == 1 for each in changes or () if each["Kind"] in {0, 1}}

    async def read_archive(self, name: str, path: str, read: Callable[[IO[bytes]], None]) -> None:
        """Call ``read`` in a thread, with a tar stream of a container's path.

        The engine mounts a stopped container's volumes for that. If a source is missing, no path is found.
        """
        await self._read_stream(f"containers/{name}/archive", {"path": path}, read)

    async def read_file_system(self, name: str, read: Callable[[IO[bytes]], None]) -> None:
        """Call ``read`` in a thread, with a tar stream of all of a container's files outside its mounts."""
        await self._read_stream(f"containers/{name}/export", {}, read)

    async def _read_stream(self, endpoint: str, query: dict[str, str], read: Callable[[IO[bytes]], None]) -> None:
        def send_request(client: docker.APIClient) -> None:
            url, headers = f"{client.base_url}/v{client.api_version}/{endpoint}", {"Accept-Encoding": "identity"}
            with client.get(url, params=query, headers=headers, stream=True, timeout=CALL_TIMEOUT_S) as reply:
                client._raise_for_status(reply)
                read(reply.raw)

        await self._call_in_thread_pool(send_request)

    async def write_archive(self, name: str, create: Callable[[], Iterator[bytes]]) -> None:
        """Extract a tar stream in a container's root directory. ``create`` is called in a thread."""
        await self._call_in_thread_pool(lambda client: client.put_archive(name, "/", create()))

    # -- processes in containers --

    async def create_exec(self, name: str, config: Json) -> str:

        def send_request(client: docker.APIClient) -> str:
            url = f"{client.base_url}/v{client.api_version}/containers/{name}/exec"
            response = client.post(url, json=config, timeout=CALL_TIMEOUT_S)
            client._raise_for_status(response)
            return str(response.json()["Id"])

        return await self._call_in_thread_pool(send_request)

    async def start_exec(self, exec_id: str, *, terminal: bool) -> DockerAttachStream:
        version = await self._call_in_thread_pool(lambda client: client.api_version)
        path = f"/v{version}/exec/{exec_id}/start"
        return await DockerAttachStream.open(self._socket, path, {"Detach": False, "Tty": terminal}, terminal=terminal)

    async def inspect_exec(self, exec_id: str) -> docker_state.ExecState:
        return await self._fetch(docker_state.ExecState, lambda client: client.exec_inspect(exec_id))

    async def resize_exec(self, exec_id: str, rows: int, columns: int) -> None:
        await self._call_in_thread_pool(lambda client: client.exec_resize(exec_id, height=rows, width=columns))

    async def attach(self, name: str, *, terminal: bool) -> DockerAttachStream:
        version = await self._call_in_thread_pool(lambda client: client.api_version)
        path = f"/v{version}/containers/{name}/attach?stream=1&stdin=1&stdout=1&stderr=1"
        return await DockerAttachStream.open(self._socket, path, {}, terminal=terminal)

    async def resize(self, name: str, rows: int, columns: int) -> None:
        await self._call_in_thread_pool(lambda client: client.resize(name, height=rows, width=columns))

    # -- internals --

    async def _watch_events(self) -> None:
        filters = {"type": ["container"], "label": [f"{NODE_LABEL}={self._node_id}"], "event": list(EVENTS)}
        async with self._open_async_stream(lambda client: client.events(filters=filters, decode=True)) as events:
            async for event in events:
                attributes = event.get("Actor", {}).get("Attributes", {})
                standalone_task = standalone_task_id(attributes)
                if event.get("Action") == "destroy" and standalone_task in self.reserved_networks:
                    self.removed_standalone_tasks.add(standalone_task)
                if event.get("Action") == "oom" and (name := attributes.get("name")):
                    self.oom_events[name] = self.oom_events.get(name, 0) + 1
                elif event.get("Action") == "destroy":
                    self.oom_events.pop(attributes.get("name"), None)
                self.wake_container_watchers(standalone_task or attributes.get("name"))
                if event.get("Action") == "start":
                    await self._kill_if_task_finished(attributes.get("name", ""), attributes)

    async def _kill_if_task_finished(self, name: str, labels: Mapping[str, str]) -> None:
        """Kill a container that was started again, as by ``docker restart``.

        It would have no firewall rules, and would write to the same volumes as its replacement.
        """
        task_id = TaskId(labels.get(TASK_LABEL, ""))
        # Check the name too, because a user's container inherits the labels through ``docker commit``.
        if name.endswith(f".{task_id}") and self.is_task_finished(task_id):
            with suppress(DriverError, NotFound, AlreadyExists):  # The next poll tries again.
                await self.kill(name, "SIGKILL")
                self._log.warning("killed restarted container of finished task", container=name)

    async def _refresh_info(self) -> None:
        """Fetch the engine's system information and subnets, and notify waiters if they changed."""
        info = await self._fetch(docker_state.EngineInfo, lambda client: client.info())
        subnets = self.subnets
        with suppress(EngineError, NotFound):  # Tasks can run even if the engine denies this request.
            subnets = frozenset(list_foreign_subnets(await self._call_in_thread_pool(lambda client: client.networks())))
        if (info, subnets) != (self.info, self.subnets):
            self.image_directory = await docker_containerd.find_image_directory(info)
            self.info, self.subnets = info, subnets
            self._changed.notify_all()

    async def _poll_periodically(self) -> None:
        """Poll the engine periodically to detect changes that produced no event.

        Each poll lists all containers with one request, regardless of how many tasks are waiting. It also refreshes the
        engine's devices and labels.
        """
        before: dict[str, str] = {}
        while True:
            await asyncio.sleep(REFRESH_INTERVAL_S)
            # Let Temporary end the watch, because the event stream of a hung engine stays open.
            with suppress(EngineError):
                containers = await self.find_task_containers()
                for running in (each for each in containers if each.state == "running"):
                    await self._kill_if_task_finished(running.name, running.labels)
                now = {each.name: each.state_and_health for each in containers}
                for name in before.keys() | now.keys():
                    if before.get(name) != now.get(name):
                        self.wake_container_watchers(name)
                before = now
                await self._refresh_info()

    def wake_container_watchers(self, name: str | None) -> None:
        names = list(self._watched) if name is None else [name]
        for each in names:
            for event in self._watched.get(each, ()):
                event.set()

    async def _fetch[ResultT](self, kind: type[ResultT], request: Callable[[docker.APIClient], object]) -> ResultT:
        return msgspec.convert(await self._call_in_thread_pool(request), kind)

    async def _call_in_thread_pool[ResultT](self, work: Callable[[docker.APIClient], ResultT]) -> ResultT:
        return await await_completion(
            asyncio.get_running_loop().run_in_executor(self._pool, self._call_and_translate_errors, work)
        )

    def _call_and_translate_errors[ResultT](self, work: Callable[[docker.APIClient], ResultT]) -> ResultT:
        """Run a call in a pool thread, and translate the docker package's errors."""
        try:
            with self._borrow_shared_client() as client:
                return work(client)
        except NoSuchThing as error:
            raise NotFound(_get_api_error_message(error)) from None
        except APIError as error:
            if error.status_code == requests.codes.conflict:
                raise AlreadyExists(_get_api_error_message(error)) from None
            raise EngineError(_get_api_error_message(error)) from None
        except (DockerException, requests.RequestException, OSError) as error:
            self._discard_shared_client()
            raise Temporary(
                f"the Docker engine at {self._socket} is not responding: {_describe_connection_error(error)}"
            ) from None

    @contextmanager
    def _borrow_shared_client(self) -> Iterator[docker.APIClient]:
        """Yield the Docker API client that all threads share.

        The client is created only on first use, and again after an outage, because creating it queries the engine's API
        version.
        """
        with self._client_lock:
            if self._shared_client is None:
                client = docker.APIClient(
                    base_url=f"unix://{self._socket}", timeout=CALL_TIMEOUT_S, max_pool_size=THREADS_MAX
                )
                client.trust_env = False  # Otherwise, each request looks up proxies and reads ~/.netrc.
                self._shared_client = _RefCountedClient(client)
            shared = self._shared_client
            shared.users += 1
        try:
            yield shared.client
        finally:
            with self._client_lock:
                shared.users -= 1
                shared.close_if_unused()

    def _discard_shared_client(self) -> None:
        """Stop handing out the current API client, and close it once no thread is using it.

        Closing it earlier would have no lasting effect, because a closed client reconnects when it is used.
        """
        with self._client_lock:
            shared, self._shared_client = self._shared_client, None
            if shared is not None:
                shared.dropped = True
                shared.close_if_unused()

    @asynccontextmanager
    async def _open_async_stream(
        self, open_stream: Callable[[docker.APIClient], CancellableStream]
    ) -> AsyncGenerator[AsyncGenerator[Any]]:
        opened: list[CancellableStream] = []
        try:
            await self._call_in_thread_pool(lambda client: opened.append(open_stream(client)))
        except asyncio.CancelledError:  # The thread has finished, and may have opened the stream.
            for stream in opened:
                stream._response.close()
            raise
        pump = AsyncStreamAdapter(opened[0])
        try:
            yield pump.items()
        finally:
            pump.close()


class _RefCountedClient:
    """A client with a count of the threads that are using it."""

    def __init__(self, client: docker.APIClient) -> None:
        self.client = client
        self.users = 0
        self.dropped = False

    def close_if_unused(self) -> None:
        """Close the client if it has been marked as dropped and no thread is using it."""
        if self.dropped and not self.users:
            self.client.close()


def _build_registry_auth_header(registry_auth: str) -> dict[str, str]:
    return {"X-Registry-Auth": registry_auth} if registry_auth else {}


def _read_node_logins(registry: str) -> tuple[list[str], str]:
    """Return the logins of the credential helper and of ``docker login``, and any problem with reading them."""
    try:
        config = load_config()
        helper = config.get_credential_store(registry)
        entry = AuthConfig({"auths": config.auths}).resolve_authconfig(registry)
    except (DockerException, OSError, ValueError, TypeError, AttributeError) as error:
        return [], f"cannot read the node's Docker configuration: {type(error).__name__}"
    logins = [encode_header(entry).decode()] if entry else []
    try:
        provided = run_credential_helper(helper, get_server_address(registry)) if helper else {}
    except FailedPrecondition as error:
        return logins, error.message
    return ([encode_auth(registry, provided)] if provided else []) + logins, ""


@contextmanager
def _translate_registry_timeout(timeout_s: float | None) -> Iterator[None]:
    """Convert a read timeout on an engine request into an error that reports an unresponsive registry."""
    try:
        yield
    except requests.ReadTimeout:
        raise RegistryTimeout(f"the image registry did not respond within {timeout_s:g} s") from None


def _get_api_error_message(error: APIError) -> str:
    return str(error.explanation or error)


def _describe_connection_error(error: BaseException) -> str:
    """Return a short description of the root cause of a connection error from the docker package."""
    text = str(error)
    for known in ("Connection refused", "No such file or directory", "Permission denied", "timed out"):
        if known in text:
            return known
    return text
