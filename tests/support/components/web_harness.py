"""Runs the web app on its own thread for real HTTP clients, backed by a scripted control server."""

from __future__ import annotations

import os
import random
import shutil
import subprocess
from collections.abc import AsyncIterator, Callable
from pathlib import Path

from swarmbus.client.blocking import LoopThread
from swarmbus.kit.bus.api import Bus
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.messages.supervise import Facts, NodeReport
from swarmbus.kit.model.ids import ClusterId, NodeId
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.model.states import Role
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.web.config import WebSettings
from swarmbus.web.shell.app import WebApp
from tests.support.fakes.clock_and_ids import SeededIds
from tests.support.fakes.control_server import ControlServer
from tests.support.waiting import scaled


class FixedNode:
    """A fake supervisor connection with fixed facts."""

    def __init__(self, facts: Facts) -> None:
        self.facts = facts
        self.later: tuple[Facts, ...] = ()

    async def changes(self) -> AsyncIterator[Facts]:
        """Yield the facts in ``later``, which is empty by default."""
        for facts in self.later:
            yield facts

    async def report_lock(self, unlock_key: bytes, *, is_done: bool) -> None:
        """Ignore the report."""

    async def report_managers(self, managers: tuple[ManagerPeer, ...]) -> None:
        """Ignore the report."""

    async def report_node(self, report: NodeReport) -> None:
        """Ignore the report."""

    async def report_ready(self) -> None:
        """Ignore the report."""


class WebHarness:
    """One web app with its listeners."""

    def __init__(
        self,
        directory: Path,
        *addresses: str,
        manager: tuple[NodeId, Callable[[Bus], Table]] | None = None,
        **settings: str | float,
    ) -> None:
        """If set, ``manager`` handles requests instead of the scripted control server."""
        self.directory = directory
        self.docker_socket = str(directory / "docker.sock")
        self.server = ControlServer()
        self.clock = SystemClock()
        self._node, self._methods = manager or (self.server.node, lambda bus: self.server.methods())
        self._thread = LoopThread()
        self._settings = WebSettings(
            state_dir=directory,
            listen_control_api=str(directory / "control.sock"),
            listen_http=",".join(addresses or (f"unix://{self.docker_socket}",)),
            **settings,  # type: ignore[arg-type]
        )
        self._buses: list[ZmqBus] = []
        self._app: WebApp | None = None
        try:
            self._thread.run(self._open())
        except BaseException:
            self.close()
            raise

    async def _open(self) -> None:
        server_bus = ZmqBus(clock=SystemClock(), process="gateway")
        client_bus = ZmqBus(clock=SystemClock(), process="web")
        self._buses = [server_bus, client_bus]
        await server_bus.listen_local(self._settings.control_socket, self._methods(server_bus))
        facts = Facts(
            node_id=self._node, cluster_id=ClusterId("c"), role=Role.MANAGER, certificates_dir="", remote_addr=""
        )
        runtime = AppDependencies(
            process="web",
            clock=self.clock,
            ids=SeededIds(3),
            rng=random.Random(3),
            bus=client_bus,
            node=FixedNode(facts),
        )
        self._app = WebApp(self._settings, runtime)
        await self._app.start()

    def call(self, act: Callable[[ControlServer], object]) -> None:
        """Change the control server's state on its own thread."""

        async def run() -> None:
            act(self.server)

        self._thread.run(run())

    def docker(self, *arguments: str, text: str = "") -> subprocess.CompletedProcess[str]:
        """Run the docker command against the first listener."""
        program = shutil.which("docker")
        assert program is not None, "the test must be skipped if the program is missing"
        environment = {"PATH": os.environ["PATH"], "HOME": str(self.directory)}
        command = [program, "-H", f"unix://{self.docker_socket}", *arguments]
        return subprocess.run(
            command, input=text, env=environment, capture_output=True, text=True, timeout=scaled(50), check=False
        )

    def close(self) -> None:
        """Close the listeners, the app, and the buses."""
        if self._buses:  # A test may have closed them already.
            self._thread.run(self._close())
            self._thread.close()
            self._buses = []

    async def _close(self) -> None:
        if self._app is not None:
            await self._app.stop()
        for bus in self._buses:
            await bus.close()
