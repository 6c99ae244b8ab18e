"""A client whose state store passes each request to a function, and an uploader for an in-memory cluster."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock, Mock

import msgspec

from swarmbus.dispatcher.core.base.object_lookup import find_cluster
from swarmbus.dispatcher.core.sessions.needed_images import NeededImageIndex
from swarmbus.features.recovery.core.state_capture import CapturedState, capture_state
from swarmbus.features.recovery.core.store_service import AnyStoreRequest, StoreReply, build_store_service
from swarmbus.features.recovery.messages import KitSecrets
from swarmbus.features.recovery.records import Mode, Settings, Status
from swarmbus.features.recovery.workflows.inspector import Inspector
from swarmbus.features.recovery.workflows.uploader import Uploader
from swarmbus.features.volume_backups.core.cluster_location import ClusterDestination
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.states import LogStream, TaskState
from swarmbus.operations.context import CallbackReporter, Context
from tests.support.running import run_async
from tests.support.simulated.convergence import MemorySwarm

MASTER_KEY = "master-key-of-the-test"
SERVER = "s3:http://127.0.0.1:1"


class UploadingCluster(MemorySwarm):
    def __init__(self, run_request: Callable[[AnyStoreRequest], StoreReply]) -> None:
        super().__init__(1)
        self.cluster_id = find_cluster(self.state, "").id
        self.settings = Settings(mode=Mode.ENABLED, to=f"{SERVER}/bucket", cluster_id=self.cluster_id, key_id="")
        self.destination = ClusterDestination(to=self.settings.format_location(), secrets=(), image="")
        self.status = Status()
        self.time = 1_800_000_000.0
        client = _build_client(self.destination, run_request)
        self.context = Context(client, CallbackReporter(None), Mock(monotonic=lambda: self.time))
        self.change_leader()

    def change_leader(self) -> None:
        async def store(status: Status) -> None:
            self.status = status

        capture = AsyncMock(side_effect=self.capture)
        self._uploader = Uploader(
            self.context, self.settings, self.destination, MASTER_KEY, self.status, store, capture
        )
        target = self.settings, self.destination, MASTER_KEY
        self._inspector = Inspector(self.context, *target, self._uploader, lambda: self.state, lambda: self.time)

    def capture(self) -> CapturedState:
        return capture_state(self.state, NeededImageIndex(self.state), self.time)

    def upload_after(self, *delays_s: float) -> None:
        """Run the uploader's check after each delay."""
        self.settle()
        for each in delays_s:
            self.time += each
            run_async(self._uploader.upload_changes())

    def inspect_after(self, *delays_s: float, is_requested: bool = False) -> None:
        """Run the inspector and the uploader after each delay."""
        for each in delays_s:
            self.time += each
            run_async(self._inspector.inspect(self.time if is_requested else 0.0))
            self.upload_after(0)


def _build_client(destination: ClusterDestination, run_request: Callable[[AnyStoreRequest], StoreReply]) -> Mock:
    @asynccontextmanager
    async def open_session(*_: object) -> AsyncIterator[Mock]:
        requests = asyncio.Queue[bytes]()

        async def output() -> AsyncIterator[Mock]:
            request = msgspec.msgpack.decode(await requests.get(), type=AnyStoreRequest)
            yield Mock(stream=LogStream.STDOUT, data=msgspec.msgpack.encode(run_request(request)))

        yield Mock(send_all=requests.put, output=output, exit_code=0)

    spec, client = build_store_service(destination), Mock()
    task = Mock(spec_version=1, desired_state=TaskState.RUNNING, status=Mock(state=TaskState.RUNNING))
    client.services.list = AsyncMock(return_value=[Service(id=ServiceId("store"), spec=spec)])
    client.tasks.list_with_specs = AsyncMock(return_value=Mock(tasks=[task], specs=[Mock(version=1, task=spec.task)]))
    client._connection.call = AsyncMock(return_value=KitSecrets(master_key=MASTER_KEY, values={}))
    client.exec.open = open_session
    return client
