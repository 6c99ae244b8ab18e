"""The interface between a job of the runner process and the function that performs it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.client.connection import IN_NAME_OF, RUNS_ON_LEADER
from swarmbus.kit.bus.api import Bus
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.reconnect import Dial
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.method import Call
from swarmbus.kit.messages.runner import REPORT_EVENT, JobOutput, JobRequest, RunnerJob
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.ids import IdSource
from swarmbus.kit.wire.codec import decode, encode
from swarmbus.operations.context import CallbackReporter, Context


@dataclass(frozen=True)
class RunningJob:
    """A job can be canceled at any ``await``. The dispatcher receives its events, calls, and result in order."""

    context: Context
    """A client with the permissions of the job's user."""
    dial_store: Dial
    """Connects to the raft process, for the cluster's own work. Work in the name of a user must not use it."""
    _job: RunnerJob
    _dispatcher: Connection

    def decode_arguments[ArgumentsT: Value](self, kind: type[ArgumentsT]) -> ArgumentsT:
        return decode(kind, self._job.arguments)

    def send_event(self, event: Value) -> None:
        with suppress(SwarmError, UnicodeError):  # Output that can't be sent must not fail the work.
            self._dispatcher.cast(REPORT_EVENT, JobOutput(job_id=self._job.id, value=encode(event)))

    async def call[RequestT: JobRequest, ReplyT: Value](
        self, method: Call[RequestT, ReplyT], request: RequestT
    ) -> ReplyT:
        return await self._dispatcher.call(method, replace(request, job_id=self._job.id))


@asynccontextmanager
async def connect_on_leader(
    control_socket: str, user_key: bytes, bus: Bus, clock: Clock, ids: IdSource
) -> AsyncIterator[Context]:
    """Make the current task a client whose requests are judged with a user's current permissions.

    An empty key has the permissions of the control socket. ``clock`` must have the cluster's time.
    """
    IN_NAME_OF.set(user_key)
    RUNS_ON_LEADER.set(True)
    async with Client(control_socket, bus=bus, clock=clock, ids=ids) as client:
        yield Context(client, CallbackReporter(None), clock)
