"""Runs the health checks of tasks, in the same way for every driver.

``shell.tasks`` uses this module to wait for a task to become healthy (the READY operation) and to exit (the WAIT
operation). A task with a health check is probed from its start until it exits. If a task exits while a probe completes,
the exit is reported instead of the probe's result. An unhealthy task is stopped.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import replace

from msgspec import Struct

from swarmbus.agent.core import health, probes
from swarmbus.agent.core.health import HealthCheckStateMachine
from swarmbus.agent.core.probes import format_probe_failure, parse_probe, truncate_reason
from swarmbus.agent.drivers import api
from swarmbus.agent.shell.port_locator import PortLocator, list_listening_ports
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.specs import ContainerSpec
from swarmbus.kit.model.status.reasons import Reason, ReasonCode
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.tasks import TaskOwner

COMMANDS_MAX = 8
"""Maximum number of concurrent health check commands on this node, so that they can't delay the agent's heartbeats."""
PORTS_LISTED_MAX = 5
STATUS_LINE_BYTES_MAX = 1024
OUTPUT_BYTES_MAX = 4 << 10
"""Command output beyond this limit is read and discarded."""


class HealthCheckRunner:
    def __init__(
        self, clock: Clock, node_addr: str, was_paused_since: Callable[[float], bool] = lambda _: False
    ) -> None:
        self._clock = clock
        self._was_paused_since = was_paused_since
        self._prober = HealthProber(node_addr)
        self._starting_tasks = 0

    def validate_health_check(self, controller: api.Controller, driver: str, container: ContainerSpec) -> None:
        """Verify that the task's health check can be run. Raises InvalidHealthCheck or Unsupported."""
        probe_spec = parse_probe(container)
        if isinstance(probe_spec, probes.CommandProbe) and not isinstance(controller, api.SupportsExec):
            raise api.Unsupported(driver, ("container.health_check.test",))

    def requires_readiness_check(
        self, controller: api.Controller, container: ContainerSpec, observed: api.Observed
    ) -> bool:
        """Return whether the task must pass a health or readiness check before it is reported as running."""
        has_own_check = isinstance(controller, api.SupportsHealth) and observed.needs_ready_call
        return has_own_check or parse_probe(container) is not None

    async def wait_until_healthy(
        self, controller: api.Controller, container: ContainerSpec, on_stop: Callable[[], None] = lambda: None
    ) -> None:
        """Return once the task is first healthy. Raises Failed if it exits first or never becomes healthy.

        ``on_stop`` is called before an unhealthy task is stopped.
        """
        if isinstance(controller, api.SupportsHealth):
            await controller.ready()
        if parse_probe(container) is None:
            return
        self._starting_tasks += 1
        try:
            end, reason = await self._wait_for_exit_or_health_change(controller, container, healthy=False)
        finally:
            self._starting_tasks -= 1
        if end is not None:
            raise api.ExitedBeforeHealthy(end)
        if reason:
            if isinstance(parse_probe(container), probes.TcpProbe):
                reason += await _describe_listening_ports(controller)
            on_stop()
            end = await _stop_task_and_wait(controller, container)
            raise api.Failed(Reason(code=ReasonCode.NEVER_HEALTHY, detail=reason), end)

    async def wait_for_exit(
        self, controller: api.Controller, container: ContainerSpec, on_stop: Callable[[], None] = lambda: None
    ) -> api.Exit:
        """Wait for a healthy task to exit. If it becomes unhealthy, stop it and put the reason in its exit status."""
        if parse_probe(container) is None:
            return await controller.wait()
        if isinstance(controller, api.SupportsHealthWatch) and await controller.watch_health():
            return await controller.wait()
        end, reason = await self._wait_for_exit_or_health_change(controller, container, healthy=True)
        if end is None:
            on_stop()
            end = replace(await _stop_task_and_wait(controller, container), message=f"unhealthy: {reason}")
            # Report exit code 1 for a task that was stopped because it was unhealthy. The task has failed, even if it
            # exited cleanly.
            return replace(end, code=1) if end.ok else end
        return end

    async def _wait_for_exit_or_health_change(
        self, controller: api.Controller, container: ContainerSpec, *, healthy: bool
    ) -> tuple[api.Exit | None, str]:
        """Probe a task until it exits or its health changes, and return its exit status and the reason that it is
        unhealthy.

        Only one of the two is set. Neither is set if the task became healthy for the first time.
        """
        async with TaskOwner("health") as owner:
            exiting = owner.spawn("end", controller.wait())
            probing = owner.spawn("ask", self._run_probes(controller, container, healthy=healthy))
            await asyncio.wait({exiting, probing}, return_when=asyncio.FIRST_COMPLETED)
            if exiting.done():
                return exiting.result(), ""
            return None, probing.result()

    async def _run_probes(self, controller: api.Controller, container: ContainerSpec, *, healthy: bool) -> str:
        probe_spec = parse_probe(container)
        assert probe_spec is not None, "only tasks with a health check are probed"
        assert container.health_check is not None, "a probe implies a health check"
        observed = await controller.inspect()
        machine = HealthCheckStateMachine(container.health_check, self._clock.monotonic(), healthy=healthy)
        event: health.Event = health.ProbeTimerExpired()
        while True:
            for action in machine.step(self._clock.monotonic(), event):
                match action:
                    case health.Healthy():
                        return ""
                    case health.Unhealthy(reason):
                        return reason
                    case health.RunProbe(timeout_s):
                        event = await self._probe_once(probe_spec, controller, observed, timeout_s)
            if (deadline := machine.deadline()) is not None:
                await asyncio.sleep(max(0.0, deadline - self._clock.monotonic()))
                event = health.ProbeTimerExpired()

    async def _probe_once(
        self, probe_spec: probes.Probe, controller: api.Controller, observed: api.Observed, timeout_s: float
    ) -> health.Event:
        started_at = self._clock.wall()
        try:
            reason = await self._prober.probe(probe_spec, controller, observed, timeout_s)
        except api.Temporary:
            return health.ProbeSkipped()
        if reason and self._was_paused_since(started_at):
            return health.ProbeSkipped()
        return health.ProbeResult(reason, self._starting_tasks)


async def _describe_listening_ports(controller: api.Controller) -> str:
    """Return a suffix for the reason of a failed TCP check, which names the other ports that the task listens on."""
    with suppress(api.DriverError):
        observed = await controller.inspect()
        ports = await asyncio.to_thread(list_listening_ports, observed.pid) if observed.pid else []
        if ports and {each.port for each in observed.ports}.isdisjoint(ports):
            return f"; the task listens on port {', '.join(map(str, ports[:PORTS_LISTED_MAX]))} instead"
    return ""


async def _stop_task_and_wait(controller: api.Controller, container: ContainerSpec) -> api.Exit:
    await controller.shutdown(container.stop_grace_period_s)
    return await controller.wait()


class HealthProber:
    def __init__(self, node_addr: str) -> None:
        self._ports = PortLocator(node_addr)
        self._commands = asyncio.Semaphore(COMMANDS_MAX)

    async def probe(
        self, probe_spec: probes.Probe, controller: api.Controller, observed: api.Observed, timeout_s: float
    ) -> str:
        """Run one probe. Return the failure reason, or an empty string if it passes.

        Raises Temporary if it can't run now.
        """
        try:
            match probe_spec:
                case probes.CommandProbe(command):
                    return await self._probe_command(command, controller, timeout_s)
                case probes.TcpProbe(port):
                    async with asyncio.timeout(timeout_s), self._connect_to_task_port(port, observed):
                        return ""
                case probes.HttpProbe(port, path):
                    async with asyncio.timeout(timeout_s):
                        return await self._probe_http(port, path, observed)
        except TimeoutError:
            return f"no response within {timeout_s:g} s"
        except api.Temporary:
            raise
        except (OSError, SwarmError) as error:
            return truncate_reason(str(error)) or type(error).__name__

    async def _probe_command(self, command: tuple[str, ...], controller: api.Controller, timeout_s: float) -> str:
        assert isinstance(controller, api.SupportsExec), (
            "prepare rejects command probes if the driver doesn't support exec"
        )
        async with self._commands:
            result = await run_command(controller, command, timeout_s)
        if result.code == 0:
            return ""
        return format_probe_failure(result.code, result.output.decode(errors="replace"))

    async def _probe_http(self, port: str, path: str, observed: api.Observed) -> str:
        async with self._connect_to_task_port(port, observed) as (reader, writer):
            writer.write(f"GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n".encode())
            received = b""
            while (
                b"\n" not in received
                and len(received) < STATUS_LINE_BYTES_MAX
                and (more := await reader.read(STATUS_LINE_BYTES_MAX))
            ):
                received += more
            line = received.partition(b"\n")[0].rstrip().decode(errors="replace")
        version, _, status = line.partition(" ")
        code = status[:3]
        if not version.startswith("HTTP/") or not code.isdecimal():
            return truncate_reason(f"received {line!r}, which is not an HTTP response")
        return "" if 200 <= int(code) < 400 else truncate_reason(f"HTTP {status}")

    @asynccontextmanager
    async def _connect_to_task_port(
        self, port: str, observed: api.Observed
    ) -> AsyncGenerator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
        reader, writer = await self._ports.connect(port, observed, asyncio.open_connection)
        try:
            yield reader, writer
        finally:
            writer.transport.abort()


class CommandResult(Struct, frozen=True):
    code: int | None
    output: bytes
    """The start of the combined stdout and stderr, in the order received."""


async def run_command(controller: api.SupportsExec, argv: tuple[str, ...], timeout_s: float) -> CommandResult:
    """Run a short command inside a task. Raises a driver error, or TimeoutError after killing the command."""
    received = bytearray()
    async with asyncio.timeout(timeout_s):
        session = await controller.open_exec(api.Command(argv=argv))
        try:
            async with aclosing(session.output()) as chunks:
                async for _, chunk in chunks:
                    received += chunk[: OUTPUT_BYTES_MAX - len(received)]
            return CommandResult(await session.wait(), bytes(received))
        finally:
            await session.close()
