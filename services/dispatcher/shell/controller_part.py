"""The part of a feature that serves its methods and performs its I/O in the dispatcher."""

from __future__ import annotations

from collections.abc import Callable
from typing import ClassVar, Protocol

from swarmbus.dispatcher.config import DispatcherSettings
from swarmbus.dispatcher.shell.requests import RequestProcessor
from swarmbus.dispatcher.shell.runner_jobs import RunnerJobs
from swarmbus.kit.features import FeaturePart
from swarmbus.kit.model.stored_operations import StoredOperation
from swarmbus.kit.model.value import FrozenStruct, Value
from swarmbus.kit.store.replica import StoreReplica


class OperationSubmitter(Protocol):
    async def submit(self, kind: str, arguments: Value) -> StoredOperation:
        """Start an operation in the cluster's own name, or return the active one for an identical request.

        Raises FailedPrecondition if a subject is locked, and Unimplemented if a manager can't run operations.
        """


class ControllerDependencies(FrozenStruct):
    requests: RequestProcessor
    replica: StoreReplica
    settings: DispatcherSettings
    operations: OperationSubmitter
    runner: RunnerJobs


class Controller:
    """A feature's long-running work. An error in either method exits the dispatcher."""

    async def run(self) -> None:
        """Run on every manager, including followers and managers in safe mode, until canceled."""

    async def run_as_leader(self) -> None:
        """Run for one leadership term, until canceled."""


class ControllerPart(FeaturePart, frozen=True, kw_only=True):
    MODULE: ClassVar[str] = "controller"

    start: Callable[[ControllerDependencies], Controller | None]
    """Registers the feature's handlers before the dispatcher listens, and returns its controller if it has one."""
