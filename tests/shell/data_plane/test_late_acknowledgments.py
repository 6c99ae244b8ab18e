"""Tests that a leader ignores acknowledgments of the previous leader's tables, which a manager may forward to it."""

from __future__ import annotations

from contextlib import AsyncExitStack, aclosing
from types import SimpleNamespace

import pytest

from swarmbus.dispatcher.core.planning.time_slicing import run_to_completion
from swarmbus.dispatcher.shell.routing import RoutingTablePublisher
from swarmbus.kit.bus.api import Caller
from swarmbus.kit.messages.overlay import AckOverlays, WatchOverlays
from swarmbus.kit.messages.routes import AckRoutes, WatchRoutes
from swarmbus.kit.model.objects import PortStatus
from swarmbus.kit.model.specs import EndpointSpec, PortConfig
from swarmbus.kit.model.states import TaskState
from tests.support.fakes.clock_and_ids import ManualClock
from tests.support.running import run_async
from tests.support.simulated.convergence import MemorySwarm

OLD_EPOCH = 1000


class NewLeader(AsyncExitStack):
    """A leader whose only node runs one task with a published port."""

    def __init__(self):
        super().__init__()
        self.swarm, self.clock, self.released = MemorySwarm(1), ManualClock(), []
        self.swarm.create_service(endpoint=EndpointSpec(ports=(PortConfig(target_port=80, published_port=8080),)))
        self.swarm.settle()
        [self.task] = self.swarm.running()
        self.swarm.end_task(self.task, TaskState.RUNNING, ports=(PortStatus(target_port=80, port=20000),))
        self.swarm.settle()
        self.swarm.responsive_nodes.clear()
        self.routing = RoutingTablePublisher(
            self.swarm.state, self.clock, 0.0, wake=lambda: None, release=self.released.append
        )
        run_to_completion(self.routing.load())
        self.swarm.on_events.append(lambda events: [self.routing.on_store_event(each) for each in events])
        self.context = SimpleNamespace(caller=Caller(node_id=self.task.node_id))
        self.flush()

    def flush(self):
        self.routing.flush(self.clock.wall(), self.clock.wall())

    def stop_task(self):
        self.swarm.scale("web", 0)
        self.swarm.settle()
        self.flush()

    async def open(self, watch, request):
        stream = await self.enter_async_context(aclosing(watch(self.context, request)))
        return stream, await anext(stream)

    async def acknowledge(self, epoch):
        await self.routing.acknowledge_routes(self.context, AckRoutes(epoch=epoch))
        self.flush()


def test_late_route_acknowledgment_does_not_cover_tables_of_new_leader():
    async def run():
        async with NewLeader() as leader:
            tables, _ = await leader.open(leader.routing.watch_routes, WatchRoutes(has_policies=True))
            await leader.acknowledge(OLD_EPOCH)
            leader.stop_task()
            assert not leader.released
            await leader.acknowledge((await anext(tables)).epoch)
            assert [task.id for task in leader.released] == [leader.task.id]

    run_async(run())


@pytest.mark.parametrize("is_ahead", [False, True])
def test_acknowledgment_before_first_table_releases_no_task(is_ahead):
    async def run():
        async with NewLeader() as leader:
            leader.routing.expect_acks_from_nodes([leader.task.node_id], leader.clock.wall())
            leader.stop_task()
            await leader.acknowledge(leader.routing._routes.builder.epoch + is_ahead)
            assert not leader.released
            _, table = await leader.open(leader.routing.watch_routes, WatchRoutes(has_policies=True))
            await leader.acknowledge(table.epoch)
            assert [task.id for task in leader.released] == [leader.task.id]

    run_async(run())


def test_late_overlay_acknowledgment_does_not_cover_tables_of_new_leader():
    async def run():
        async with NewLeader() as leader:
            routing, node = leader.routing, leader.task.node_id
            _, table = await leader.open(routing.watch_overlays, WatchOverlays(public_key=bytes(32), port=4245))
            await routing.acknowledge_overlays(leader.context, AckOverlays(epoch=OLD_EPOCH))
            assert dict(routing._overlays.acknowledged_epochs()) == {node: -1}
            await routing.acknowledge_overlays(leader.context, AckOverlays(epoch=table.epoch))
            assert dict(routing._overlays.acknowledged_epochs()) == {node: table.epoch}

    run_async(run())
