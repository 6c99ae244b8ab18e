"""Runs the shop in the simulator: the real ``swarmctl`` and node processes, with a simulated engine and programs.

The programs behave like ``shop/shop.py``, PostgreSQL, and Redis. The database's rows are in a real file on its volume.
"""

from __future__ import annotations

import asyncio
import hashlib
import io
import random
import shutil
import traceback
from collections.abc import AsyncGenerator, Awaitable, Callable
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path
from typing import Any, ClassVar
from unittest.mock import patch

from swarmbus.addons.images.space_requests import AgentSocket
from swarmbus.agent.drivers import api
from swarmbus.agent.drivers.api import TaskBundle
from swarmbus.cli import swarmctl
from swarmbus.cli.formatting.output import CommandOutput
from swarmbus.cli.framework import runner
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import build_command_parser
from swarmbus.client.client import Client
from swarmbus.kit.messages.images import RegistryImage
from swarmbus.kit.model.objects import EngineDescription
from swarmbus.kit.model.states import LogStream
from swarmbus.kit.model.syntax.image_names import CLUSTER_IMAGES_PORT, is_in_builtin_registry, split_image
from swarmbus.kit.model.workloads.system_tasks import ImageStore, classify_system_task
from swarmbus.releases.core.rollout import pacing
from tests.reference.cluster import Outcome
from tests.reference.edits import Year, play_year
from tests.reference.simulated_images import SimulatedStores, report_low_disks
from tests.reference.stack_file import MISSPELLED_REPOSITORY, PORT, STACK, read_stack_file
from tests.sim.loop import PARTY
from tests.sim.native_tasks import NativeController, NativeTasks, Program
from tests.sim.node import SimNode
from tests.sim.run import play
from tests.sim.volume_programs import ROWS, VolumePrograms, read_rows
from tests.sim.world import World
from tests.support.fakes.clock_and_ids import SeededIds
from tests.support.fakes.memory_bus import MemoryBus

RAFT_PACE = 6.0
RELEASE_PAUSE_MIN_S, RELEASE_PAUSE_MAX_S = 1.0, 4.0
"""A release reads its stack as rarely as on a busy leader. At the usual rate, that takes most of a run's CPU time."""
Response = tuple[int, str]


@dataclass
class _Server:
    """A program that accepts connections."""

    bundle: TaskBundle
    handle: Callable[[str, str], Response]


class _Programs:
    """The containers of all hosts."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = random.Random(f"{world.seed}/programs")
        self._directories: dict[str, Path] = {}
        self.servers: dict[str, _Server] = {}
        self.second_writers: list[str] = []
        self.runs: list[str] = []
        """The start of each scripted program, as ``SERVICE:VERSION``, and its exit, as ``SERVICE:VERSION=CODE``."""

    async def run(self, host: NativeTasks, bundle: TaskBundle) -> int:
        container = bundle.container
        variables = dict(each.partition("=")[::2] for each in container.env)
        if container.image.startswith(("postgres", "wiki")):  # The wiki has an embedded database.
            return await self._run_database(host, bundle, crashes=variables.get("FAULT") == "crash")
        if container.image.startswith("scripted"):
            return await self._run_script(bundle, variables)
        await asyncio.sleep(self._rng.uniform(0.2, 1.2))
        match (*container.command, *container.args):
            case ("redis-server", *_):
                return await self._serve(bundle, lambda *_: (200, ""))
            case (*_, "init"):
                return 0 if self._call(variables["CACHE_HOST"], "SET", "") else 1
            case (*_, "migrate"):
                return int(not self._call(variables["DB_HOST"], "CREATE", "") or variables.get("FAULT") == "migration")
            case (*_, "work"):
                return await self._serve(bundle, lambda *_: (404, ""))
        return 1 if variables.get("FAULT") == "crash" else await self._run_web(bundle, variables)

    async def _run_script(self, bundle: TaskBundle, variables: dict[str, str]) -> int:
        """Run a program that its variables describe.

        It exits with ``EXIT`` after ``RUN_S`` seconds, if that is set: always, or only in its first ``EXITS`` runs, or
        only while the service ``NEEDS`` doesn't listen. Otherwise, it listens after ``LISTEN_S``. It then responds with
        ``WARM_STATUS`` for ``WARM_S`` seconds, and afterward with ``STATUS``, or with that of the service ``PROXIES``.
        It crashes when it has listened for ``EXIT_AFTER_S``.
        """

        def read(name: str, default: int = 0) -> int:
            return int(variables.get(name, default))

        run = f"{bundle.spec.annotations.name.partition('_')[2]}:{variables.get('V', '1')}"
        self.runs.append(run)
        is_ready = "NEEDS" in variables and self._call(variables["NEEDS"], "GET", "/") is not None
        if "RUN_S" in variables and self.runs.count(run) <= read("EXITS", 1000) and not is_ready:
            await asyncio.sleep(read("RUN_S"))
            self.runs.append(f"{run}={read('EXIT')}")
            return read("EXIT")
        await asyncio.sleep(read("LISTEN_S"))
        warm_at = self._world.loop.time() + read("WARM_S")

        def handle(method: str, path: str) -> Response:
            if self._world.loop.time() < warm_at:
                return read("WARM_STATUS", 503), ""
            if "PROXIES" in variables:
                return self._call(variables["PROXIES"], method, path) or (502, "")
            return 200 if path == "/healthz" else read("STATUS", 200), run

        try:
            return await asyncio.wait_for(self._serve(bundle, handle), read("EXIT_AFTER_S") or None)
        except TimeoutError:
            return 1

    async def _serve(self, bundle: TaskBundle, handle: Callable[[str, str], Response]) -> int:
        self.servers[bundle.id] = _Server(bundle, handle)
        try:
            return await asyncio.Future()
        finally:
            del self.servers[bundle.id]

    def _call(self, host: str, method: str, path: str) -> Response | None:
        """Call a service of the stack by its DNS name. Return None if that fails."""
        servers = [each for each in self.servers.values() if each.bundle.spec.annotations.name == f"{STACK}_{host}"]
        response = servers[0].handle(method, path) if servers else None
        return response if response and response[0] == 200 else None

    async def _run_web(self, bundle: TaskBundle, variables: dict[str, str]) -> int:
        warm_at = self._world.loop.time() + (float(variables["WARM_UP_S"]) if variables.get("FAULT") == "slow" else 0)
        key = next(each.data for each in bundle.payloads if each.target.name.endswith("session-key"))

        def handle(method: str, path: str) -> Response:
            if self._world.loop.time() < warm_at:
                return 503, "warming up"
            if path == "/healthz":
                return 200, "healthy"
            if (response := self._call(variables["DB_HOST"], method, path)) is None:
                return 500, "the database failed"
            return response if path != "/" else (200, f"{variables['VERSION']} {hashlib.sha256(key).hexdigest()[:8]}")

        return await self._serve(bundle, handle)

    async def _run_database(self, host: NativeTasks, bundle: TaskBundle, *, crashes: bool) -> int:
        directory = host.volumes / bundle.container.mounts[0].source.lstrip("/")
        directory.mkdir(parents=True, exist_ok=True)
        self.second_writers += [
            f"{name} and {bundle.name}" for name, at in self._directories.items() if at == directory
        ]
        self._directories[bundle.name] = directory

        def handle(method: str, path: str) -> Response:
            if method != "CREATE" and not (directory / ROWS).exists():
                return 500, "relation does not exist"
            if method != "GET":
                with (directory / ROWS).open("a") as file:
                    file.write(f"{path.rpartition('/')[2]}\n")
            return 200, " ".join(map(str, read_rows(directory))) if path == "/orders" else ""

        try:
            (directory / "PG_VERSION").touch()
            await asyncio.sleep(self._rng.uniform(0.5, 3.0))
            return 1 if crashes else await self._serve(bundle, handle)
        finally:
            del self._directories[bundle.name]


class _Engine(NativeTasks):
    """The simulator's ``docker`` driver."""

    name: ClassVar[str] = "docker"

    def __init__(self, node: SimNode, programs: _Programs, ports: dict[str, int]) -> None:
        super().__init__(node, programs.run)
        self.volumes = node.directory / "engine"
        self.programs = programs
        self.ports = ports

    def capabilities(self) -> api.Capabilities:
        return replace(super().capabilities(), filesystem=api.Filesystem.IMAGE, networks=True)

    async def fingerprint(self) -> AsyncGenerator[api.Fingerprint]:
        yield api.Fingerprint(healthy=True, engine=EngineDescription(name="docker", plugins=("Network/bridge",)))
        await asyncio.Event().wait()

    async def controller(self, bundle: TaskBundle, handle: api.Handle | None = None) -> NativeController:
        return _Container(self, bundle)

    async def resolve_image(self, image: str, registry_auth: str) -> RegistryImage:
        """Like Docker Hub, don't reveal whether a repository exists."""
        if image.startswith(MISSPELLED_REPOSITORY):
            raise api.Rejected("denied: requested access to the resource is denied")
        return RegistryImage(digest=f"sha256:{hashlib.sha256(image.encode()).hexdigest()}")


class _EngineDriver:
    """Adds the engine's volumes, because ``NativeTasks`` has an attribute with the name of that driver method."""

    def __init__(self, engine: _Engine) -> None:
        self._engine = engine
        self.resolve_image = engine.resolve_image

    def __getattr__(self, name: str) -> Any:
        return getattr(self._engine, name)

    async def volumes(self) -> api.EngineVolumes:
        paths = sorted(self._engine.volumes.glob("[!.]*"))
        volumes = tuple(api.EngineVolume(name=each.name, made_at=1.0, path=str(each)) for each in paths)
        return api.EngineVolumes(run=str(self._engine.node.boots), volumes=volumes)

    async def make_volume(self, name: str) -> str:
        (path := self._engine.volumes / name).mkdir(parents=True, exist_ok=True)
        return str(path)

    async def remove_volume(self, name: str) -> None:
        shutil.rmtree(self._engine.volumes / name, ignore_errors=True)


class _Container(NativeController):
    _host: _Engine

    async def prepare(self) -> None:
        await asyncio.sleep(self._host.rng.uniform(0.1, 2.0))  # the pull
        if self._bundle.container.image.startswith(MISSPELLED_REPOSITORY):
            raise api.Rejected(f"cannot pull image {self._bundle.container.image}: pull access denied")
        await super().prepare()

    async def inspect(self) -> api.Observed:
        observed = await super().inspect()
        port = self._host.ports.setdefault(self._bundle.id, 20000 + len(self._host.ports))
        return replace(observed, ports=tuple(type(each)(target_port=each.port, port=port) for each in observed.ports))

    async def open_exec(self, command: api.Command) -> _FinishedCommand:
        """Run ``pg_isready``."""
        return _FinishedCommand(0 if self._bundle.id in self._host.programs.servers else 2)


class _Processes(NativeTasks):
    """The simulator's ``process`` driver, with image stores and uploaded applications."""

    def __init__(self, node: SimNode, program: Program, stores: SimulatedStores) -> None:
        super().__init__(node, self._run)
        self._other_program, self.stores = program, stores

    async def _run(self, host: NativeTasks, bundle: TaskBundle) -> int:
        if isinstance(classify_system_task(bundle.spec.task), ImageStore):
            return await self.stores.serve(host, bundle)
        if is_in_builtin_registry(bundle.container.image):
            return await asyncio.Future()
        return await self._other_program(host, bundle)

    async def controller(self, bundle: TaskBundle, handle: api.Handle | None = None) -> NativeController:
        is_store = isinstance(classify_system_task(bundle.spec.task), ImageStore)
        uses_images = is_store or is_in_builtin_registry(bundle.container.image)
        return (_ImageUser if uses_images else NativeController)(self, bundle)


class _ImageUser(NativeController):
    _host: _Processes

    async def prepare(self) -> None:
        image = self._bundle.container.image
        if image and not self._host.stores.fetch_image(self._host.node, split_image(image)[2]):
            raise api.Rejected(f"no node has the image {image}")
        await super().prepare()

    async def open_exec(self, command: api.Command) -> _FinishedCommand:
        assert "fetch" in command.argv, f"the simulated store can't run {command.argv}"
        return _FinishedCommand(int(not self._host.stores.fetch_image(self._host.node, command.argv[-1])))


@dataclass
class _FinishedCommand:
    code: int

    async def output(self) -> AsyncGenerator[tuple[LogStream, bytes]]:
        yield LogStream.STDOUT, b"no response\n" if self.code else b"accepting connections\n"

    async def write(self, data: bytes) -> None:
        """Discard the input."""

    async def close_input(self) -> None:
        """Do nothing, because the command has exited."""

    async def wait(self) -> int:
        return self.code

    async def close(self) -> None:
        """Do nothing, because the command has exited."""


class _Connection(asyncio.Transport):
    """A connection to a web server, for health checks and the HTTP check of a release."""

    def __init__(self, protocol: asyncio.Protocol, handle: Callable[[str, str], Response]) -> None:
        super().__init__()
        self._protocol, self._handle, self._is_closing = protocol, handle, False
        protocol.connection_made(self)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        status, text = self._handle(*bytes(data).decode().split()[:2])
        self._protocol.data_received(f"HTTP/1.1 {status} -\r\nConnection: close\r\n\r\n{text}".encode())
        self._protocol.eof_received()

    def write_eof(self) -> None:
        """Do nothing, because the request is complete."""

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            asyncio.get_running_loop().call_soon(self._protocol.connection_lost, None)

    abort = close


class _UncheckedCopies:
    def replace_copy(self, *_: object) -> None:
        """Do nothing, because the rules check the rows through the site."""


class SimulatedCluster:
    """One manager and two workers. Create it before ``World.boot``."""

    backup_destination = "sftp://shop@backups.invalid/shop"
    watch_s = 6.0
    time_scale = 1.0
    fill_disks = staticmethod(report_low_disks)

    def __init__(self, world: World, transcript: list[str]) -> None:
        self.world, self._transcript = world, transcript
        self._programs, self._ports = _Programs(world), dict[str, int]()
        self._ids, self._turns = SeededIds(world.seed), count()
        self.nodes, self.directory = list(world.nodes), world.directory
        self.second_writers, self.runs = self._programs.second_writers, self._programs.runs
        self.stack_file = read_stack_file("containers.yaml", first_node=self.nodes[0])
        self.stack_file["networks"] = {"default": {"driver": "bridge"}}  # The simulator has no overlay process.
        self.state_directories = [node.directory for node in world.nodes.values()]
        self._stores = SimulatedStores()
        copies = VolumePrograms(_UncheckedCopies())
        for node in world.nodes.values():
            node.native = _Processes(node, copies.run, self._stores)
            node.engine = _EngineDriver(_Engine(node, self._programs, self._ports))
        world.loop.create_connection = self._connect

    async def _connect(self, create_protocol: Callable[[], asyncio.Protocol], _: str, port: int, **__: Any) -> Any:
        if port == CLUSTER_IMAGES_PORT:
            protocol = create_protocol()
            return _Connection(protocol, self._serve_blob), protocol
        task_id = next((each for each, number in self._ports.items() if number == port), "")
        if task_id not in self._programs.servers:
            raise ConnectionRefusedError(111, "Connection refused")
        protocol = create_protocol()
        return _Connection(protocol, self._programs.servers[task_id].handle), protocol

    def _serve_blob(self, _: str, path: str) -> Response:
        return 200 if self._stores.fetch_blob(PARTY.get().node, path.rpartition("/")[2]) else 404, ""

    async def swarmctl(self, *arguments: str) -> Outcome:
        group = swarmctl._find_command_group(list(arguments))
        command, rest = group.find_command(list(arguments[1:]))
        assert command is not None, f"there is no command {arguments}"
        flags = swarmctl._parse_arguments(build_command_parser(group, command), command.tail, rest)
        node = next((each for each in self.world.managers if each.up), self.world.managers[0])
        stdout, stderr = io.StringIO(), io.StringIO()
        bus = MemoryBus(self.world.network, host=node.name, process="user")
        async with Client(str(node.directory / "control.sock"), bus=bus, clock=node.clock, ids=self._ids) as client:
            context = Context(client, CommandOutput(stdout, stderr), node.clock)
            try:
                code = await runner._run_and_report(command, context, flags)
            except Exception:  # noqa: BLE001 - the interpreter would print the traceback
                code = 1
                traceback.print_exc(file=stderr)
        return Outcome(int(code), stdout.getvalue(), stderr.getvalue())

    async def request(self, method: str, path: str) -> str | None:
        """Like a gateway, skip the tasks that don't listen."""
        node = next(each for each in self.world.nodes.values() if each.up)
        backends = (each for route in node.plane.routes if route.published_port == PORT for each in route.backends)
        servers = [self._programs.servers.get(each.task_id) for each in backends if not each.draining]
        if not (listening := list(filter(None, servers))):
            return None
        status, text = listening[next(self._turns) % len(listening)].handle(method, path)
        return text if status == 200 else None

    async def build(self, version: int) -> None:
        """Do nothing, because the simulated registry has every version."""

    async def power_off(self, node: str) -> None:
        self.world.nodes[node].power_off()
        await asyncio.sleep(self.world.nodes[node].rng.choice((3.0, 30.0)))

    async def power_on(self, node: str) -> None:
        self.world.nodes[node].power_on()
        await self.world.nodes[node].wait_ready("agent")

    def note(self, text: str) -> None:
        self.world.trace.note("owner", text)
        self._transcript.append(f"[{self.world.loop.time():.0f} s] {text}")


def simulate(year: Year) -> tuple[BaseException | None, str]:
    """Return the failure of a year, if any, and its transcript."""
    return run_scenario(lambda cluster: play_year(cluster, year), year.seed)


def run_scenario(
    scenario: Callable[[SimulatedCluster], Awaitable[None]], seed: int = 1
) -> tuple[BaseException | None, str]:
    """Run a function on a new cluster, and return its failure, if any, and the transcript."""
    transcript: list[str] = []

    async def story(world: World) -> None:
        world.raft_pace, world.builds.new_names = RAFT_PACE, frozenset()  # Every host has the current build.
        cluster = SimulatedCluster(world, transcript)
        await world.boot()
        await scenario(cluster)

    with (
        patch.object(AgentSocket, "request_space", return_value=[]),
        patch.multiple(pacing, PAUSE_MIN_S=RELEASE_PAUSE_MIN_S, PAUSE_MAX_S=RELEASE_PAUSE_MAX_S),
    ):
        result = play(seed, faults=(), story=story, make_world=lambda *rest: World(*rest, (), managers=1, workers=2))
    return result.failure, "\n".join(transcript)
