"""Tests the route tables that the gateways of a large cluster receive and apply."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, aclosing
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.planning.time_slicing import run_to_completion
from swarmbus.dispatcher.core.routing.backend_subsets import BACKENDS_PER_ROUTE, GROUPS
from swarmbus.dispatcher.shell import table_streams
from swarmbus.dispatcher.shell.routing import RoutingTablePublisher
from swarmbus.dispatcher.shell.stream_signals import TurnQueue
from swarmbus.gateway.core.http.policy_settings import HttpPolicySettings
from swarmbus.gateway.core.load_balancing.route_table import RouteTableChange, RouteTableReplica
from swarmbus.gateway.plane.messages import PortSettings, RouteScaling
from swarmbus.gateway.shell.data_plane_routes import to_data_plane_route
from swarmbus.kit.bus.api import Caller
from swarmbus.kit.messages.routes import AckRoutes, Backend, Route, RouteTable, WatchRoutes
from swarmbus.kit.model.networking.route_costs import MESH_PORT
from swarmbus.kit.model.objects import PortStatus
from swarmbus.kit.model.specs import EndpointSpec, PortConfig
from swarmbus.kit.model.states import Protocol, TaskState
from swarmbus.kit.wire.chunking import join_parts, join_stream_parts
from swarmbus.kit.wire.codec import decode, encode
from tests.support.components.stepped_plane import HTTP, stepped_plane
from tests.support.fakes.clock_and_ids import ManualClock
from tests.support.running import run_async
from tests.support.simulated.convergence import MemorySwarm
from tests.support.waiting import eventually, scaled

NODES, TASKS = GROUPS + 44, 100
SUBSET = BACKENDS_PER_ROUTE // NODES


class Gateway:
    def __init__(self, routing, node, **fields):
        self.context, self.table = SimpleNamespace(caller=Caller(node_id=node)), RouteTableReplica()
        self.parts = routing.watch_routes(
            self.context, WatchRoutes(**{"mesh_port": MESH_PORT, "has_policies": True, **fields})
        )
        self.decoded = (decode(RouteTable, encode(part)) async for part in self.parts)
        self.updates = join_stream_parts(self.decoded)

    async def receive(self):
        """Apply the next update, and return the backends."""
        assert isinstance(self.table.apply(await asyncio.wait_for(anext(self.updates), scaled(30))), RouteTableChange)
        [route] = self.table.routes.values()
        return route.backends


class LargeCluster(AsyncExitStack):
    def __init__(self):
        super().__init__()
        self.swarm, self.clock, self.released = MemorySwarm(NODES), ManualClock(), []
        self.swarm.create_service(endpoint=EndpointSpec(ports=(PortConfig(target_port=80, published_port=8080),)))
        self.swarm.scale("web", TASKS)
        self.swarm.settle()
        for task in self.swarm.running():
            self.swarm.end_task(task, TaskState.RUNNING, ports=(PortStatus(target_port=80, port=20000),))
        self.swarm.settle()
        self.swarm.responsive_nodes.clear()
        self.tasks = self.swarm.running()
        self.routing = RoutingTablePublisher(
            self.swarm.state, self.clock, 0.0, wake=lambda: None, release=self.released.append
        )
        run_to_completion(self.routing.load())
        self.swarm.on_events.append(lambda events: [self.routing.on_store_event(each) for each in events])

    async def connect(self, node, **fields):
        gateway = Gateway(self.routing, node, **fields)
        for stream in (gateway.parts, gateway.decoded, gateway.updates):
            await self.enter_async_context(aclosing(stream))
        return gateway

    def flush(self):
        self.clock.advance(0.5)
        self.routing.flush(self.clock.wall(), self.clock.wall())


def test_gateway_gets_a_subset_and_its_own_backends_until_it_is_busy():
    async def scenario():
        async with LargeCluster() as cluster:
            for task in cluster.tasks[:6]:
                gateway = await cluster.connect(task.node_id)
                ids = [each.task_id for each in await gateway.receive() if not each.is_standby]
                assert task.id in ids
                assert SUBSET <= len(set(ids)) == len(ids) <= SUBSET + 1
            assert cluster.routing.record_gateway_load(task.node_id, 5.0)
            assert len(await gateway.receive()) == TASKS

    run_async(scenario())


def test_gateway_has_no_routes_while_its_node_is_unsupported():
    async def receive_routes(gateway):
        change = gateway.table.apply(await asyncio.wait_for(anext(gateway.updates), scaled(30)))
        assert isinstance(change, RouteTableChange)
        return list(gateway.table.routes)

    async def scenario():
        async with LargeCluster() as cluster:
            assert not await receive_routes(await cluster.connect("n2", has_policies=False))
            gateway = await cluster.connect("n1")
            assert await receive_routes(gateway)
            cluster.routing.record_node_support("n1", is_supported=False)
            assert not await receive_routes(gateway)
            cluster.swarm.scale("web", TASKS - 1)
            cluster.swarm.settle()
            cluster.flush()
            assert not await receive_routes(gateway)
            assert not await receive_routes(await cluster.connect("n1"))
            cluster.routing.record_node_support("n1", is_supported=True)
            assert await receive_routes(gateway)

    run_async(scenario())


def test_route_of_large_cluster_extends_wait_of_clients():
    async def scenario():
        async with LargeCluster() as cluster:
            gateway = await cluster.connect("n1")
            await gateway.receive()
            [route] = gateway.table.routes.values()
            assert to_data_plane_route(route, "n1", 1).scaling.update_delay_s == 3

    run_async(scenario())


@pytest.mark.parametrize(("update_delay_s", "status"), [(0.0, b"503"), (10.0, b"200")])
def test_client_waits_for_paced_replacement_of_only_task(tmp_path, update_delay_s, status):
    with stepped_plane(tmp_path) as plane:
        old, new = plane.add_task("old"), plane.add_task("new")
        plane.route(HTTP, old)
        plane.route(HTTP, draining=[old], update_delay_s=update_delay_s)
        clients = [plane.send()]
        plane.advance(7.0)
        clients.append(plane.send())
        plane.advance(3.0)
        plane.route(HTTP, new, update_delay_s=update_delay_s)
        assert [plane.receive(each, 0.01)[9:12] for each in clients] == [status] * 2


@pytest.mark.parametrize("is_remote", [False, True])
@pytest.mark.parametrize("tasks", [1, 2, 4])
def test_standby_serves_clients_only_while_subset_rejects_them(tmp_path, is_remote, tasks):
    with stepped_plane(tmp_path) as plane:
        subset = [plane.add_task(f"new{each}", listens=False, is_remote=is_remote) for each in range(tasks)]
        standby = plane.add_task("old", is_remote=is_remote)
        standby.is_standby = True
        plane.route(HTTP, *subset, draining=[standby])
        plane.advance(10.0)
        assert {plane.fetch(body=body) for body in ("", "order") * 5} == {"200 old"}
        for task in subset:
            task.listen()
        assert all(plane.fetch().startswith("200 new") for _ in range(10))
        assert plane.near.count_draining_connections() == {}, "idle standbys would inflate acknowledgments"


def test_standby_on_failed_node_is_skipped(tmp_path):
    with stepped_plane(tmp_path) as plane:
        subset = [plane.add_task(f"lost{each}", is_remote=True) for each in range(4)]
        standbys = [plane.add_task("lost", is_remote=True), plane.add_task("spare")]
        for task in standbys:
            task.is_standby = True
        plane.route(HTTP, *subset, draining=standbys)
        plane.advance(10.0)
        plane.far.end(listening=True)
        assert {plane.fetch() for _ in range(10)} == {"200 spare"}


@pytest.mark.parametrize(("elapsed_s", "status"), [(9.0, b"200"), (11.0, b"503")])
@pytest.mark.parametrize("is_taken_over", [False, True])
def test_removed_route_is_relayed_until_other_gateways_have_its_removal(tmp_path, is_taken_over, elapsed_s, status):
    with stepped_plane(tmp_path) as plane:
        plane.route(HTTP, plane.add_task("old", is_remote=True), update_delay_s=10.0)
        plane.advance(20.0)
        if is_taken_over:
            plane.far.route("1/tcp/web", [], HTTP, RouteScaling("renamed"))
        else:
            plane.far.unroute("1/tcp/web")
        plane.advance(elapsed_s)
        assert plane.receive(plane.send())[9:12] == status


def test_forward_auth_waits_for_paced_replacement_of_login_task(tmp_path):
    with stepped_plane(tmp_path) as plane:
        policy = HttpPolicySettings(forward_auth_path="/", forward_auth_route="2/tcp")
        login = {"key": "2/tcp", "service_id": "login", "update_delay_s": 10.0}
        plane.route(HTTP._replace(policy=policy), plane.add_task("web"))
        plane.route(HTTP, draining=[plane.add_task("old")], **login)
        client = plane.send()
        plane.advance(8.0)
        plane.route(HTTP, plane.add_task("new"), **login)
        plane.advance(0.5)
        assert plane.receive(client).endswith(b"\r\n\r\nweb")


def test_renamed_service_takes_over_port_in_one_table():
    async def scenario():
        async with LargeCluster() as cluster:
            gateway = await cluster.connect("n1")
            await gateway.receive()
            endpoint = cluster.swarm.service().spec.endpoint
            cluster.swarm.remove_service("web")
            cluster.flush()
            cluster.swarm.create_service(name="renamed", endpoint=endpoint)
            cluster.swarm.settle()
            for _ in range(table_streams.HANDOVER_WAITS_MAX):
                cluster.flush()
            await gateway.receive()
            assert [each.service_name for each in gateway.table.routes.values()] == ["renamed"]

    run_async(scenario())


@pytest.mark.parametrize(
    ("key", "settings", "stays_open"),
    [
        ("1/tcp/other", HTTP, True),
        ("1/tcp/other", HTTP._replace(is_tls=True), False),
        ("1/tcp/other", HTTP._replace(proxy_from=["10.0.0.0/8"]), False),
        ("1/tcp", PortSettings(), False),
        ("2/tcp/other", HTTP, False),
    ],
)
def test_http_connection_stays_open_only_if_its_port_still_accepts_clients_alike(tmp_path, key, settings, stays_open):
    with stepped_plane(tmp_path) as plane:
        plane.route(HTTP, plane.add_task("old"))
        client = plane.connect()
        assert plane.fetch(client=client) == "200 old"
        with plane.near.updating_routes():
            plane.near.unroute("1/tcp/web")
            plane.route(settings, plane.add_task("new"), key=key, service_id="other")
        assert plane.fetch(client=client) == "200 new" if stays_open else plane.receive(client) == b""


@pytest.mark.parametrize("name", ["a.test", "*.test", "other.test"])
def test_http_connection_is_closed_only_if_it_requests_the_name_of_a_service_without_http(tmp_path, name):
    with stepped_plane(tmp_path) as plane:
        plane.route(HTTP, plane.add_task("web"))
        client = plane.connect()
        assert plane.fetch(client=client) == "200 web"
        with plane.near.updating_routes():
            plane.route(PortSettings(hosts=[name]), plane.add_task("tcp"), key="1/tcp/x", service_id="x")
        client.sendall(b"GET / HTTP/1.1\r\nHost: a.test\r\n\r\n")
        assert plane.receive(client)[9:12] == (b"200" if name == "other.test" else b"404")
        assert plane.fetch(client=client) == "200 web" if name == "other.test" else plane.receive(client) == b""


def test_obsolete_http_connection_is_closed_after_the_response_that_has_started(tmp_path):
    with stepped_plane(tmp_path) as plane:
        task = plane.add_task("web")
        backends = []
        task.respond = lambda sock, status=200: (
            backends.append(sock),
            sock.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\na"),
        )
        plane.route(HTTP, task)
        client = plane.send()
        assert plane.receive(client).endswith(b"a")
        plane.near.unlisten(*plane.near.listeners)
        backends[0].sendall(b"b")
        assert [plane.receive(client), plane.receive(client)] == [b"b", b""]


def test_http_connection_is_closed_when_its_address_is_no_longer_published(tmp_path):
    with stepped_plane(tmp_path) as plane:
        plane.route(HTTP, plane.add_task("web"))
        client = plane.connect()
        assert plane.fetch(client=client) == "200 web"
        plane.near.unlisten(*plane.near.listeners)
        assert plane.receive(client) == b""


def test_gateways_that_need_every_backend_get_them_in_their_first_table():
    async def scenario():
        async with LargeCluster() as cluster:
            cases = ({"serves_discovery": True}, {"was_busy": True})
            for task, fields in zip(cluster.tasks, cases, strict=False):
                assert len(await (await cluster.connect(task.node_id, **fields)).receive()) == TASKS

    run_async(scenario())


def test_gateway_that_serves_discovery_opens_no_task_port():
    async def scenario():
        async with LargeCluster() as cluster:
            await (await cluster.connect("n1", serves_discovery=True)).receive()
            cluster.flush()
            assert not any(each.is_discoverable for each in await (await cluster.connect("n2")).receive())

    run_async(scenario())


def test_tasks_are_reachable_before_their_own_gateways_have_reconnected():
    async def scenario():
        async with LargeCluster() as cluster:
            gateway = await cluster.connect(node := cluster.tasks[0].node_id)
            assert all(each.via.endswith(f":{MESH_PORT}") for each in await gateway.receive())
            for number in (1, 2, 3):
                await (await cluster.connect(f"n{number}", mesh_port=4244)).receive()
            cluster.flush()
            assert all(each.via.endswith(":4244") for each in await gateway.receive() if each.node_id != node)

    run_async(scenario())


def test_task_that_left_a_subset_stops_only_after_its_connections_have_finished():
    async def scenario():
        async with LargeCluster() as cluster:
            gateway = await cluster.connect("n1")
            used = next(each.task_id for each in await gateway.receive() if each.node_id != "n1")
            cluster.swarm.scale("web", 0)
            cluster.swarm.settle()
            cluster.flush()
            assert used not in [each.task_id for each in await gateway.receive()]
            assert not cluster.released
            for connections, count in ({used: 1}, TASKS - 1), ({}, TASKS):
                ack = AckRoutes(epoch=gateway.table.epoch, connections=connections)
                await cluster.routing.acknowledge_routes(gateway.context, ack)
                cluster.flush()
                assert len(cluster.released) == count

    run_async(scenario())


def test_node_of_a_new_task_gets_its_route_first_and_the_next_change_waits_for_the_round(monkeypatch):
    order = []

    async def scenario():
        async with LargeCluster() as cluster:
            task = cluster.tasks[0]
            idle, busy = (each.node_id for each in cluster.tasks[1:3])
            cluster.swarm.end_task(task, TaskState.RUNNING, ports=())
            cluster.swarm.settle()
            cluster.flush()
            gateways = [await cluster.connect(node, was_busy=node == busy) for node in (idle, busy, task.node_id)]
            await asyncio.gather(*(each.receive() for each in gateways))
            waiting = asyncio.gather(*(each.receive() for each in gateways))
            await eventually(lambda: all(each._woken._waiters for each in cluster.routing._routes.wake_ups._all))
            order.clear()
            monkeypatch.setattr(table_streams._SharedRoutes, "get_turn_s", lambda *_, **__: 100.0)
            monkeypatch.setattr(TurnQueue, "wait", lambda _self, node, _turn_s: asyncio.sleep(0, order.append(node)))
            cluster.swarm.end_task(cluster.swarm.state.tasks[task.id], TaskState.RUNNING, ports=task.status.ports)
            cluster.swarm.settle()
            cluster.flush()
            await waiting
            assert order == [task.node_id, busy, idle]

            cluster.swarm.scale("web", 0)
            cluster.swarm.settle()
            cluster.clock.advance(290)
            cluster.flush()
            assert cluster.routing._routes.builder.is_stale
            assert not cluster.released

    run_async(scenario())


def test_own_backends_are_added_to_a_table_with_a_route_that_is_split():
    backends = tuple(Backend(task_id=f"t{each}", node_id="n", addr="10.0.0.1", port=1) for each in range(2500))
    whole = Route(service_id="a", published_port=1, protocol=Protocol.UDP, backends=backends)
    table = RouteTable(epoch=1, full=True, routes=(whole, replace(whole, service_id="b", protocol=Protocol.TCP)))
    parts = table_streams._SharedRoutes(table, NODES).get_parts("n", 0)
    change = RouteTableReplica().apply(join_parts(decode(RouteTable, encode(each)) for each in parts))
    assert [set(route.backends) for route in change.routes] == [set(backends)] * 2


def test_many_streams_of_one_node_do_not_delay_route_updates():
    async def scenario():
        async with LargeCluster() as cluster:
            cluster.flush()
            streams = cluster.routing._routes
            for _ in range(1000):
                streams.wake_ups.add()
            cluster.swarm.scale("web", 0)
            cluster.swarm.settle()
            streams._flushed_at = 0.0
            assert streams.seconds_until_flush(0.1) == 0

    run_async(scenario())


@pytest.mark.parametrize(("backends", "long_turns"), [(TASKS, 2), (SUBSET, 1)])
def test_only_the_gateway_for_which_a_variant_is_built_takes_a_long_turn(backends, long_turns):
    """Otherwise, building every group's table would keep a new leader from storing anything for many seconds."""
    tasks = tuple(Backend(task_id=f"t{each}", node_id=f"n{each}", addr="10.0.0.1", port=80) for each in range(backends))
    routes = tuple(Route(service_id=f"s{each}", published_port=each, backends=tasks) for each in range(1, 200))
    shared, groups = table_streams._SharedRoutes(RouteTable(epoch=1, full=True, routes=routes), NODES), set()
    turns = [shared.get_turn_s(group, groups) for group in (0, 1, 0, 1)]
    assert [each > 4 * turns[-1] for each in turns] == [each < long_turns for each in range(4)]


def test_only_the_backends_of_a_subset_are_compressed():
    """Compressing a key together with text that users choose would let the size of a message reveal the key."""
    tasks = tuple(Backend(task_id=f"t{each}", node_id=f"n{each}", addr="10.0.0.1", port=80) for each in range(TASKS))
    routes = tuple(Route(service_id=f"s{each}", published_port=each, backends=tasks) for each in range(1, 200))
    routes = (replace(routes[0], certificate=b"private key"), *routes[1:], Route(service_id="s", published_port=200))
    shared = table_streams._SharedRoutes(RouteTable(epoch=1, full=True, routes=routes), NODES)
    parts = [encode(each) for each in shared.get_parts("other", 3)]
    expected = shared._subsets.build_group_table(3)
    assert RouteTableReplica().apply(join_parts(decode(RouteTable, each) for each in parts)).routes == expected.routes
    assert b"private key" in parts[0]
    assert sum(map(len, parts)) < len(encode(expected)) / 3


@pytest.mark.parametrize("has_reconnected", [False, True])
@pytest.mark.parametrize("replicas", [1, TASKS - 10])
def test_stopping_task_is_a_standby_while_the_other_tasks_gateways_have_an_earlier_table(replicas, has_reconnected):
    async def scenario():
        async with LargeCluster() as cluster:
            cluster.swarm.scale("web", replicas)
            cluster.swarm.settle()
            stopping = {each.id for each in cluster.swarm.tasks() if each.desired_state > TaskState.RUNNING}
            if has_reconnected:
                cluster.routing._routes.builder.refresh(cluster.swarm.state)
                node = next(each.node_id for each in cluster.tasks if each.id not in stopping)
                cluster.routing._routes.builder.record_gateway_mesh_port(cluster.swarm.state, node, MESH_PORT)
            cluster.flush()
            gateway = await cluster.connect("other", serves_discovery=replicas == 1)
            standbys = {each.task_id for each in await gateway.receive() if each.is_standby and each.draining}
            assert bool(standbys & stopping) is not has_reconnected

    run_async(scenario())
