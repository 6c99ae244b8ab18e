"""The interfaces through which every swarmbus process is started, run, and stopped.

Each process implements ``App``. The app is created with a ``AppDependencies``, which provides its dependencies, and is then
started, served, and stopped.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from typing import Protocol

from swarmbus.kit.bus.api import Bus
from swarmbus.kit.messages.supervise import Facts, NodeReport, ShutdownNotice
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.ids import IdSource


class Node(Protocol):
    """A child process's connection to the node's supervisor."""

    @property
    def facts(self) -> Facts:
        """The supervisor's current information about the node."""

    def changes(self) -> AsyncIterator[Facts]:
        """Yield the supervisor's current information about the node, and then yield it again after each change.

        The current value comes first, so that a process that starts slowly doesn't miss a change. If the node's
        identity has changed, the bus already uses the new identity when the value is yielded.
        """

    async def report_managers(self, managers: tuple[ManagerPeer, ...]) -> None:
        """Report the current managers to the supervisor, which stores and distributes them."""

    async def report_lock(self, unlock_key: bytes, *, is_done: bool) -> None:
        """Report the cluster's unlock key to the supervisor.

        Call this once before the Raft store is encrypted with the key, and again afterward with ``is_done``.
        """

    async def report_node(self, report: NodeReport) -> None:
        """Report this node's desired state to the supervisor."""

    async def start_process(self, process: str) -> None:
        """Request that the supervisor start an on-demand process, which then runs until the node stops."""

    async def get_shutdown(self) -> ShutdownNotice | None:
        """Return the node's shutdown details, or None if it isn't shutting down or the supervisor is gone."""

    async def report_ready(self) -> None:
        """Report that this process is ready.

        This is called automatically after ``App.start``, unless the app inherits from ``DeferredReadinessMixin``.
        """


class AppDependencies(FrozenStruct):
    """The external dependencies that an app may use."""

    process: str
    clock: Clock
    ids: IdSource
    rng: random.Random
    bus: Bus
    node: Node


class App(Protocol):
    """The main logic of a process. ``start``, ``serve``, and ``stop`` are each called once.

    ``stop`` is called when the supervisor requests it, when a signal arrives, or when the supervisor is lost.
    """

    async def start(self) -> None:
        """Open files, bind sockets, and recover state. Return when the process is ready."""

    async def serve(self) -> None:
        """Run until canceled. An exception makes the process exit."""

    async def stop(self) -> None:
        """Reject new work, finish work in progress within a time limit, flush, and close."""


class DeferredReadinessMixin:
    """A mixin for an app, such as the agent, that calls ``node.report_ready`` itself some time after ``start``."""
