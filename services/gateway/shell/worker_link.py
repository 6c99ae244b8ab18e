"""The gateway's connection to one data plane worker, a process that proxies traffic on published ports.

The link connects to the worker if it is already running, or else starts one, and relays its messages. ``plane_workers``
owns one link per worker.

Invariants:

- A worker is always running or starting, and an unresponsive one of this release is replaced.
- A worker from another release keeps serving until the gateway has its listening sockets and a route table.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from pathlib import Path
from typing import Protocol

from swarmbus.gateway.plane.channel import ChannelLost, WorkerControlChannel
from swarmbus.gateway.plane.messages import (
    BUILD,
    DrainCommand,
    HealthRequest,
    KeepRunningCommand,
    ListenerHandoff,
    ListenerHandoffComplete,
    Message,
    RetireWorkerCommand,
    WorkerHello,
)
from swarmbus.gateway.shell import data_plane_process
from swarmbus.kit.bus.reconnect import BackOff
from swarmbus.kit.runtime.log import Log

RETIREMENT_S = 3600.0
"""How long a worker from another release may keep serving its connections alongside its replacement."""

STABLE_S = 5.0
"""If a worker ran for this long before it failed, the restart backoff is reset."""

SILENT_S = 20.0
"""A worker that doesn't respond to health checks for this long is considered hung.

A worker that is only short of CPU would respond within this time.
"""
HELLO_S = 10.0
"""The delay before the first health check, which lets a worker start on a busy host."""
HEALTH_CHECKS = 4
"""The number of health checks within ``SILENT_S``."""


class WorkerHung(ChannelLost):
    """The worker didn't respond to repeated health checks."""


class WorkerLinkCallbacks(Protocol):
    """Owns the listeners and the route table, and receives events about the workers."""

    def on_listener_received(self, number: int, key: str, listener: socket.socket) -> None:
        """Receive one of a worker's listeners."""

    def on_worker_connected(self, number: int, held: frozenset[str]) -> None:
        """Handle a newly connected worker by sending it the state that it lacks. ``held`` names its listeners."""

    def on_worker_message(self, number: int, message: Message) -> None:
        """Handle a message from a worker."""

    def has_routes(self) -> bool:
        """Return whether the leader has sent a route table, without which a new worker can't serve clients."""

    def on_worker_retired(self, channel: WorkerControlChannel) -> None:
        """Take over the channel of a worker from another release, which is finishing its open connections."""

    def on_worker_lost(self, number: int, why: str) -> None:
        """Handle the loss of a worker and its connections."""


class WorkerLink:
    def __init__(
        self, run_dir: Path, number: int, owner: WorkerLinkCallbacks, *, orphan_s: float, silent_s: float = SILENT_S
    ) -> None:
        self.path = run_dir / ("plane.sock" if number == 0 else f"plane-{number}.sock")
        self.pid = 0
        """The worker's PID. A worker that was already running reports it in ``WorkerHello``."""
        self.has_listeners = asyncio.Event()
        """Set when the first worker has handed over its listening sockets, whichever release it runs."""
        self.up = asyncio.Event()
        self._is_other_release = False
        self._number = number
        self._owner = owner
        self._orphan_s = orphan_s
        self._check_interval_s = silent_s / HEALTH_CHECKS
        self._next_check_at = 0.0
        self._missed_checks = 0
        self._channel: WorkerControlChannel | None = None
        self._arrived = asyncio.Event()
        self._log = Log("plane", worker=number)

    async def supervise(self) -> None:
        back_off = BackOff()
        clock = asyncio.get_running_loop().time
        while True:
            started_at = clock()
            sock = data_plane_process.connect_to_worker(self.path)
            if sock is None:
                self.pid = data_plane_process.start_worker(self.path, self._number, orphan_s=self._orphan_s)
                sock = data_plane_process.connect_to_worker(self.path)
                assert sock is not None, "the control socket listens before the worker starts"
            try:
                if not await self._relay_messages(WorkerControlChannel(sock)):
                    self.pid = data_plane_process.start_worker(self.path, self._number, orphan_s=self._orphan_s)
                    continue
            except ChannelLost as lost:
                if clock() - started_at > STABLE_S:
                    back_off.reset()
                self.up.clear()
                log_lines = data_plane_process.last_log_lines(self.path)
                self._log.warning(
                    "lost connection to data plane worker", cause=str(lost), plane_pid=self.pid, last_words=log_lines
                )
                self._owner.on_worker_lost(self._number, str(lost))
                if isinstance(lost, WorkerHung):
                    self.pid = data_plane_process.start_worker(self.path, self._number, orphan_s=self._orphan_s)
                    continue
            await back_off.wait()

    def send(self, message: Message, listener: socket.socket | None = None) -> None:
        """Send a message to the worker. If the worker is lost, the owner resends its state to the replacement.

        A worker from another release gets only the commands for a stopping gateway, because it may not decode others.
        """
        channel = self._channel
        if channel is None:
            return
        if self._is_other_release and not isinstance(message, DrainCommand | KeepRunningCommand):
            self._arrived.set()  # The message may be the route table that its retirement waits for.
            return
        try:
            channel.send(message, listener)
        except ChannelLost:
            self._arrived.set()  # Wake the reader, which detects the same error and reports it.
            return
        if channel.has_pending_output:
            asyncio.get_running_loop().add_writer(channel.sock.fileno(), self._flush, channel)

    def close(self) -> None:
        """Close the link. The worker keeps running for a limited time."""
        if (channel := self._detach_channel()) is not None:
            channel.close()

    def _detach_channel(self) -> WorkerControlChannel | None:
        channel, self._channel = self._channel, None
        if channel is not None:
            loop = asyncio.get_running_loop()
            loop.remove_reader(channel.sock.fileno())
            loop.remove_writer(channel.sock.fileno())
        return channel

    async def _relay_messages(self, channel: WorkerControlChannel) -> bool:
        """Relay the worker's messages until the link is lost.

        Return False if the worker is from another release, in which case it has been sent ``RetireWorkerCommand``.
        """
        self._channel = channel
        self._missed_checks, self._is_other_release = 0, False
        self._next_check_at = asyncio.get_running_loop().time() + HELLO_S
        asyncio.get_running_loop().add_reader(channel.sock.fileno(), self._arrived.set)
        held: set[str] = set()
        version = 0
        try:
            while True:
                await self._wait_for_message(channel)
                for message, listener in channel.receive():
                    match message:
                        case WorkerHello():
                            self.pid, version = message.pid, message.version
                            self._next_check_at, self._is_other_release = 0.0, version != BUILD
                        case ListenerHandoff(name=name):
                            assert listener is not None, "the channel guarantees a socket"
                            held.add(name)
                            self._owner.on_listener_received(self._number, name, listener)
                        case ListenerHandoffComplete():
                            self.has_listeners.set()
                            if self._is_other_release:
                                await self._retire_worker(channel, version)
                                return False
                            self.up.set()
                            self._log.info("data plane worker is ready", plane_pid=self.pid, listeners=len(held))
                            self._owner.on_worker_connected(self._number, frozenset(held))
                        case _:
                            self._owner.on_worker_message(self._number, message)
        finally:
            self.close()

    async def _retire_worker(self, channel: WorkerControlChannel, version: int) -> None:
        """Retire a worker from another release. Without a leader, that waits, and the worker serves its last routes."""
        while not self._owner.has_routes():
            await self._arrived.wait()
            self._arrived.clear()
            channel.receive()  # Discard its reports, but detect its exit.
        self._log.info("draining proxy worker process that runs a different swarmbus version", version=version)
        channel.send(RetireWorkerCommand(RETIREMENT_S))
        self._detach_channel()
        self._owner.on_worker_retired(channel)

    async def _wait_for_message(self, channel: WorkerControlChannel) -> None:
        """Wait for a message from the worker, sending periodic health checks.

        If the worker doesn't respond to them, kill it and raise WorkerHung.
        """
        clock = asyncio.get_running_loop().time
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(self._next_check_at):
                    await self._arrived.wait()
            if self._arrived.is_set():
                self._arrived.clear()
                self._missed_checks = 0
                return
            if self._missed_checks >= HEALTH_CHECKS:
                data_plane_process.kill_worker(self.path, self.pid or data_plane_process.peer_pid(channel.sock))
                raise WorkerHung("the gateway's proxy worker process stopped responding")
            now = clock()
            # Don't count a missed liveness check if the check itself ran very late. This process was paused, so the
            # worker may have been paused too.
            if now < self._next_check_at + self._check_interval_s:
                self._missed_checks += 1
            self._next_check_at = now + self._check_interval_s
            self.send(HealthRequest())

    def _flush(self, channel: WorkerControlChannel) -> None:
        try:
            channel.flush()
        except ChannelLost:
            self._arrived.set()
        if not channel.has_pending_output or self._channel is not channel:
            asyncio.get_running_loop().remove_writer(channel.sock.fileno())
