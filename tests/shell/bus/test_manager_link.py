"""Tests ``ManagerLink`` over the in-memory bus in virtual time: redirects, backoff, and changes to the manager list."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from itertools import pairwise
from typing import Any, NoReturn

import pytest
from msgspec.structs import replace

from swarmbus.kit.bus.accepted_connections import AcceptedConnections
from swarmbus.kit.bus.api import Caller, Context
from swarmbus.kit.bus.ports import parse_address
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.bus.session import BACK_OFF_MAX_S, ManagerLink
from swarmbus.kit.errors import Details, NotFound, SwarmError, Unauthenticated, Unavailable
from swarmbus.kit.messages.method import MANAGER, WORKER
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import ManagerPeer
from tests.sim.loop import run_virtual
from tests.support.components.buses import ECHO, Word
from tests.support.fakes.memory_bus import MemoryBus, MemoryListener, MemoryNetwork
from tests.support.fakes.pki import CLUSTER
from tests.support.waiting import scaled

SEED = 5


class Managers:
    """A set of managers with one leader, and a worker's link to them."""

    def __init__(self, count: int, leader: int) -> None:
        self.network = MemoryNetwork()
        self.leader = leader
        self.sends_certificate = False
        """Whether redirects include the leader's certificate."""
        self.sends_address = False
        """Whether redirects include the leader's address in addition to its ID."""
        self.called: list[int] = []
        self.listeners: dict[int, MemoryListener] = {}
        self.buses = {number: self._bus(f"m{number}", MANAGER) for number in range(count)}
        self.worker = self._bus("w", WORKER)
        self.link = ManagerLink(self.worker, self.peers(), rng=random.Random(SEED), takes_turns=True)

    def _bus(self, name: str, role: str) -> MemoryBus:
        return MemoryBus(self.network, Caller(node_id=name, role=role, cluster_id=CLUSTER), host=name)

    def peers(self, *numbers: int) -> list[ManagerPeer]:
        return [
            ManagerPeer(node_id=NodeId(f"m{number}"), addr=f"10.0.0.{number}:4242", certificate=b"pem")
            for number in numbers or self.buses
        ]

    async def start(self, number: int) -> None:
        """Start a manager's listener."""

        async def handle(context: Context, request: Word) -> Word:
            self.called.append(number)
            if request.text == "not-found":
                raise NotFound("no such word")
            if number != self.leader:
                raise Unavailable("not the leader", self._redirect_details())
            return request

        table = Table()
        table.on_call(ECHO, handle)
        host, port = parse_address(f"10.0.0.{number}:4242")
        self.listeners[number] = await self.buses[number].listen_remote(host, port, table)

    def _redirect_details(self) -> Details:
        if self.leader < 0:
            return Details()
        leader = self.peers(self.leader)[0]
        if not self.sends_certificate:
            return Details(leader=leader.node_id, leader_addr=leader.addr if self.sends_address else "")
        return Details(leader=leader.node_id, leader_addr=leader.addr, leader_certificate=leader.certificate)

    async def call_until_success(self) -> Word:
        """Retry a call until it succeeds, as an agent does."""
        while True:
            connection = await self.link.wait_for_connection()
            try:
                reply = await connection.call(ECHO, Word(number=len(self.called)))
            except SwarmError as error:
                await self.link.report(connection, error)
            else:
                self.link.record_success()
                return reply

    async def close(self) -> None:
        await self.link.close()
        for bus in (self.worker, *self.buses.values()):
            await bus.close()


def run_scenario(scenario: Callable[[Managers], Awaitable[None]], count: int = 3, leader: int = 0) -> None:
    async def run() -> None:
        managers = Managers(count, leader)
        try:
            await scenario(managers)
        finally:
            await managers.close()

    run_virtual(lambda loop: run())


def now() -> float:
    return asyncio.get_running_loop().time()


def test_node_follows_redirect_to_leader_and_stays_connected_to_it() -> None:
    async def scenario(managers: Managers) -> None:
        for number in range(3):
            await managers.start(number)
        started_at = now()
        for _ in range(5):
            await managers.call_until_success()
        assert managers.called.count(0) == 5
        assert len(managers.called) <= 6, "at most one redirect is allowed"
        assert now() - started_at < 0.1, "a redirect must be followed immediately"
        assert managers.called[-1] == 0

    run_scenario(scenario)


def test_node_connects_to_unknown_leader_using_certificate_included_in_redirect() -> None:
    async def scenario(managers: Managers) -> None:
        for number in range(3):
            await managers.start(number)
        managers.link.set_managers(managers.peers(1))
        managers.sends_certificate = True
        await managers.call_until_success()
        assert managers.called == [1, 2]

    run_scenario(scenario, leader=2)


def test_node_uses_leader_address_from_redirect_instead_of_outdated_address() -> None:
    async def scenario(managers: Managers) -> None:
        for number in range(2):
            await managers.start(number)
        managers.sends_address = True
        moved = replace(managers.peers(0)[0], addr="10.0.9.9:4242")
        managers.link.set_managers([moved, *managers.peers(1)])
        async with asyncio.timeout(scaled(30)):
            await managers.call_until_success()

    run_scenario(scenario, count=2)


class FailingBus(MemoryBus):
    """Records each attempt to connect. The manager on ``rejecting_host`` rejects the node, and the others are down."""

    def __init__(self, network: MemoryNetwork, rejecting_host: str = "") -> None:
        super().__init__(network, Caller(), host="worker")
        self._rejecting_host = rejecting_host
        self.dialed_hosts: list[str] = []

    async def dial(self, address: Any, **options: Any) -> NoReturn:
        self.dialed_hosts.append(address.host)
        raise Unauthenticated("unknown node") if address.host == self._rejecting_host else Unavailable("no route")


def test_node_tries_all_other_managers_before_retrying_unresponsive_one() -> None:
    async def scenario(managers: Managers) -> None:
        bus = FailingBus(managers.network)
        link = ManagerLink(bus, managers.peers(), rng=random.Random(SEED))
        with pytest.raises(Unavailable):
            await link.wait_for_connection(timeout_s=30 * BACK_OFF_MAX_S)
        assert [len(set(bus.dialed_hosts[start : start + 6])) for start in range(0, 30, 6)] == [6] * 5
        await link.close()
        await bus.close()

    run_scenario(scenario, count=6)


def test_removed_node_prefers_manager_that_rejected_it_to_managers_that_are_down() -> None:
    async def scenario(managers: Managers) -> None:
        bus = FailingBus(managers.network, rejecting_host="10.0.0.0")
        link = ManagerLink(bus, managers.peers(), rng=random.Random(SEED))
        for _ in range(10):
            with pytest.raises(Unauthenticated):
                await link.wait_for_connection()
        assert len(bus.dialed_hosts) <= 10 + 9 + 5, "after the first round, one attempt separates two rejections"
        await link.close()
        await bus.close()

    run_scenario(scenario, count=6)


def test_node_finds_new_leader_after_leader_failure() -> None:
    async def scenario(managers: Managers) -> None:
        for number in range(3):
            await managers.start(number)
        await managers.call_until_success()
        await managers.listeners[0].close()
        managers.leader = 2
        await managers.call_until_success()
        assert managers.called[-1] == 2
        assert managers.link.problem is None

    run_scenario(scenario)


def test_reconnect_backoff_grows_during_manager_outage_and_resets_afterward() -> None:
    async def scenario(managers: Managers) -> None:
        with pytest.raises(Unavailable, match="no process is listening"):
            await managers.link.wait_for_connection(timeout_s=60)
        await managers.start(0)
        await managers.start(1)
        started_at = now()
        await managers.call_until_success()
        assert now() - started_at <= 5 * BACK_OFF_MAX_S
        await managers.listeners[0].close()
        managers.leader = 1
        started_at = now()
        await managers.call_until_success()
        assert now() - started_at <= 1.0

    run_scenario(scenario, count=2)


def test_node_backs_off_when_there_is_no_leader() -> None:
    async def scenario(managers: Managers) -> None:
        for number in range(3):
            await managers.start(number)
        call_task = asyncio.get_running_loop().create_task(managers.call_until_success())
        await asyncio.sleep(60)
        assert 5 < len(managers.called) < 40
        managers.leader = 1
        await call_task

    run_scenario(scenario, leader=-1)


def test_node_follows_redirect_without_backoff_even_after_earlier_failures() -> None:
    async def scenario(managers: Managers) -> None:
        managers.sends_certificate = True
        for number in (1, 2):
            await managers.start(number)
        for seed in range(20):
            managers.link = ManagerLink(managers.worker, managers.peers(0, 3, 4, 5, 6), rng=random.Random(seed))
            searching = asyncio.create_task(managers.link.wait_for_connection())
            await asyncio.sleep(30.0)
            managers.link.set_managers(managers.peers(1))
            connection = await searching
            started_at = now()
            with pytest.raises(Unavailable) as caught:
                await connection.call(ECHO, Word(number=0))
            await managers.link.report(connection, caught.value)
            await managers.call_until_success()
            assert managers.called[-2:] == [1, 2]
            assert now() - started_at < 0.1
            await managers.link.close()

    run_scenario(scenario, count=7, leader=2)


def test_reconnect_backoff_is_shortened_by_time_since_last_attempt() -> None:
    async def scenario(managers: Managers) -> None:
        for _ in range(10):
            with pytest.raises(Unavailable):
                await managers.link.wait_for_connection(timeout_s=30.0)
        await managers.start(0)
        managers.link.set_managers(managers.peers())
        await asyncio.sleep(BACK_OFF_MAX_S)
        started_at = now()
        await managers.call_until_success()
        assert now() - started_at < 0.1

    run_scenario(scenario, count=1)


def test_node_backs_off_when_managers_redirect_to_each_other() -> None:
    async def scenario(managers: Managers) -> None:
        called: list[int] = []

        def naming(number: int, other: int) -> Table:
            async def handle(context: Context, request: Word) -> Word:
                called.append(number)
                raise Unavailable("not the leader", Details(leader_addr=f"10.0.0.{other}:4242"))

            table = Table()
            table.on_call(ECHO, handle)
            return table

        for number, other in ((0, 1), (1, 0)):
            await managers.buses[number].listen_remote(f"10.0.0.{number}", 4242, naming(number, other))
        call_task = asyncio.get_running_loop().create_task(managers.call_until_success())
        await asyncio.sleep(60)
        call_task.cancel()
        await asyncio.wait([call_task])
        assert 5 < len(called) < 40

    run_scenario(scenario, count=2)


def test_updated_manager_list_interrupts_reconnect_backoff() -> None:
    async def scenario(managers: Managers) -> None:
        managers.link.set_managers([])
        await managers.start(0)
        waiting = asyncio.get_running_loop().create_task(managers.link.wait_for_connection())
        await asyncio.sleep(100)
        assert not waiting.done()
        managers.link.set_managers(managers.peers(0))
        started_at = now()
        assert (await waiting).peer.node_id == "m0"
        assert now() - started_at < 0.1

    run_scenario(scenario)


def test_manager_connection_is_kept_after_application_error() -> None:
    async def scenario(managers: Managers) -> None:
        await managers.start(0)
        connection = await managers.link.wait_for_connection()
        with pytest.raises(NotFound) as caught:
            await connection.call(ECHO, Word(text="not-found"))
        await managers.link.report(connection, caught.value)
        assert await managers.link.wait_for_connection() is connection

    run_scenario(scenario, count=1)


def test_late_failure_of_old_connection_does_not_close_current_manager_connection() -> None:
    async def scenario(managers: Managers) -> None:
        await managers.start(0)
        old = await managers.link.wait_for_connection()
        await managers.link.report(old, Unavailable("first"))
        new = await managers.link.wait_for_connection()
        assert new is not old
        await managers.link.report(old, Unavailable("late"))
        assert await managers.link.wait_for_connection() is new

    run_scenario(scenario, count=1)


def test_concurrent_callers_share_one_dial() -> None:
    async def scenario(managers: Managers) -> None:
        await managers.start(0)
        connections = await asyncio.gather(*(managers.link.wait_for_connection() for _ in range(10)))
        assert len(set(map(id, connections))) == 1

    run_scenario(scenario, count=1)


def test_workers_of_a_busy_manager_reconnect_in_turns_within_its_ping_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AcceptedConnections, "_choose_pause_s", lambda _: 40.0)

    async def scenario(managers: Managers) -> None:
        await managers.start(0)
        delays = []
        for _ in range(10):
            connection = await managers.link.wait_for_connection()
            await asyncio.sleep(200)
            assert connection.lost is None
            await managers.link.report(connection, Unavailable("the dispatcher restarted"))
            lost_at = now()
            await managers.call_until_success()
            delays.append(now() - lost_at)
        assert min(delays) < 20 < max(delays) <= 41

    run_scenario(scenario, count=1)


@pytest.mark.parametrize("is_restarted", [False, True])
def test_workers_spread_their_attempts_further_after_a_leader_change(
    monkeypatch: pytest.MonkeyPatch, is_restarted: bool
) -> None:
    monkeypatch.setattr(AcceptedConnections, "_choose_pause_s", lambda _: 40.0)

    async def scenario(managers: Managers) -> None:
        for number in range(3):
            await managers.start(number)
        delays = []
        for _ in range(20):
            await managers.call_until_success()
            await asyncio.sleep(60)
            old, managers.leader, managers.called = managers.leader, (managers.leader + 1) % 3, []
            await managers.listeners[old].close()
            if is_restarted:
                await managers.start(old)
            lost_at = now()
            await managers.call_until_success()
            delays.append(now() - lost_at)
            assert len(managers.called) <= 2
            if not is_restarted:
                await managers.start(old)
        assert 120 < max(delays) <= 201

    run_scenario(scenario)


def test_manager_that_is_down_does_not_cost_a_worker_another_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AcceptedConnections, "_choose_pause_s", lambda _: 40.0)

    async def scenario(managers: Managers) -> None:
        for _ in range(20):
            await managers.start(managers.leader)
            lost_at = now()
            await managers.call_until_success()
            assert now() - lost_at < 220
            await asyncio.sleep(60)
            await managers.listeners[managers.leader].close()
            managers.leader = (managers.leader + 1) % 3

    run_scenario(scenario)


def test_failed_attempts_do_not_raise_the_rate_of_reconnections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AcceptedConnections, "_choose_pause_s", lambda _: 40.0)

    async def scenario(managers: Managers) -> None:
        await managers.start(0)
        connection = await managers.link.wait_for_connection()
        await asyncio.sleep(60)
        times = []
        for _ in range(12):
            await managers.link.report(connection, Unavailable("the cluster currently has no leader"))
            connection = await managers.link.wait_for_connection()
            times.append(now())
        assert all(155 < later - earlier < 161 for earlier, later in pairwise(times[1:]))

    run_scenario(scenario, count=1)


@pytest.mark.parametrize(("connected_s", "takes_turns"), [(20, True), (400, False)])
def test_worker_remembers_the_size_of_the_cluster_while_other_workers_reconnect(
    monkeypatch: pytest.MonkeyPatch, connected_s: float, takes_turns: bool
) -> None:
    """A new leader that has few workers yet requests no pause, and can fail too."""
    pause_s = 0.0
    monkeypatch.setattr(AcceptedConnections, "_choose_pause_s", lambda _: pause_s)

    async def reconnect(managers: Managers) -> float:
        await managers.link.report(await managers.link.wait_for_connection(), Unavailable("the leader has failed"))
        lost_at = now()
        await managers.call_until_success()
        return now() - lost_at

    async def scenario(managers: Managers) -> None:
        nonlocal pause_s
        await managers.start(0)
        await managers.call_until_success()
        delays = []
        for _ in range(10):
            pause_s = 40.0
            await asyncio.sleep(60)
            pause_s = 0.0
            await reconnect(managers)
            assert managers.link.pause_s == pytest.approx(40, abs=1)
            await asyncio.sleep(connected_s)
            delays.append(await reconnect(managers))
        assert (max(delays) > BACK_OFF_MAX_S) is takes_turns

    run_scenario(scenario, count=1)
