"""Tests how the metrics history reaches other managers and a file, in virtual time."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.leadership import DispatcherLeadership
from swarmbus.dispatcher.core.metrics.recorder import HistoryRecorder
from swarmbus.dispatcher.core.metrics.series import build_totals
from swarmbus.dispatcher.shell.history_file import HEADER, MAGIC, SALT_BYTES, load_history, save_history
from swarmbus.dispatcher.shell.history_streams import HistoryStreams
from swarmbus.dispatcher.shell.metrics_history import SAVE_INTERVAL_S, HistoryKeeper
from swarmbus.dispatcher.shell.term import run_cooperatively
from swarmbus.kit.bus.reconnect import make_local_dialer
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.errors import DataLoss, Unavailable
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.messages.metrics_history import WATCH_HISTORY, SeriesCopy
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.runtime.notifier import ChangeNotifier
from swarmbus.kit.runtime.tasks import TaskOwner
from tests.sim.loop import VirtualClock, VirtualLoop, run_virtual
from tests.support.components.dispatching import StubSupervisorLink
from tests.support.fakes.clock_and_ids import SeededIds
from tests.support.fakes.memory_bus import MemoryBus, MemoryNetwork
from tests.support.fakes.one_member_store import OneMemberStore
from tests.support.simulated.convergence import MemorySwarm, a_service_spec

SECRET = bytes(range(32))


def create_keeper(loop: VirtualLoop, swarm: MemorySwarm) -> HistoryKeeper:
    node = StubSupervisorLink()
    node.facts = replace(node.facts, node_secret=SECRET)
    bus = MemoryBus(MemoryNetwork(), process="dispatcher")
    runtime = AppDependencies(
        process="dispatcher", clock=VirtualClock(loop), ids=SeededIds(1), rng=random.Random(1), bus=bus, node=node
    )
    return HistoryKeeper(runtime, swarm.state)


def test_follower_backfills_history_and_resumes_after_stream_fails() -> None:
    async def scenario(loop: VirtualLoop) -> None:
        swarm = MemorySwarm(1)
        for name in ("web", "api"):
            swarm.create_service(a_service_spec(name))
        leader, follower = create_keeper(loop, swarm), create_keeper(loop, swarm)
        recorder = HistoryRecorder(swarm.state, leader.history, lambda node: ())
        streams = HistoryStreams(swarm.state, VirtualClock(loop), leader.history, recorder)
        bus, table = MemoryBus(MemoryNetwork(), process="gateway"), Table(trusted=True)
        table.on_feed(WATCH_HISTORY, streams.watch)
        await bus.listen_local("gateway.sock", table)
        leadership = DispatcherLeadership(NodeId("follower"))
        leadership.apply_raft_status(OneMemberStore("leader").status)

        async def check_copies_after(seconds: float, count: int) -> None:
            await asyncio.sleep(seconds)
            copies = list(leader.history.iter_copies())
            assert len(copies) == count
            assert list(follower.history.iter_copies()) == copies

        async with TaskOwner("test") as tasks:
            tasks.spawn("leader", streams.record(run_cooperatively))
            await asyncio.sleep(605)
            dial = make_local_dialer(bus, "gateway.sock")
            tasks.spawn("follower", follower.copy_from_leaders(dial, leadership, ChangeNotifier()))
            await check_copies_after(1, 2)
            await check_copies_after(10, 2)
            await asyncio.sleep(5)
            streams.wake_ups.fail(Unavailable("the connection was lost"))
            await check_copies_after(3, 2)
            swarm.remove_service("api")
            leader.history.drop_removed_series(swarm.state)
            await check_copies_after(10, 1)
        await bus.close()

    run_virtual(scenario)


def test_history_is_saved_hourly_and_unusable_file_is_ignored(tmp_path: Path) -> None:
    async def scenario(loop: VirtualLoop) -> None:
        swarm, path = MemorySwarm(1), tmp_path / "metrics" / "history"
        first, second, third = (create_keeper(loop, swarm) for _ in range(3))
        first.load(path)
        await first.save()
        assert not path.parent.exists(), "a cluster without services writes no file"
        first.history.add_step(ServiceId("web"), "queue_length", 100, build_totals((7,)))
        async with TaskOwner("test") as tasks:
            tasks.spawn("saves", first.save_periodically())
            await asyncio.sleep(SAVE_INTERVAL_S + 1)
        assert b"queue_length" not in path.read_bytes()
        await second.save()  # A process that stops before it has loaded the file must not replace the file.
        second.load(path)
        assert list(second.history.iter_copies()) == list(first.history.iter_copies())
        path.write_bytes(path.read_bytes()[:-1])
        third.load(path)
        assert not third.history.services

    run_virtual(scenario)


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda data: b"", "corrupt"),
        (lambda data: data[: len(HEADER) + SALT_BYTES], "corrupt"),
        (lambda data: data[: len(data) // 2], "corrupt"),
        (lambda data: data[:100] + bytes([data[100] ^ 1]) + data[101:], "corrupt"),
        (lambda data: data.replace(HEADER, MAGIC + b"2\n"), "newer version"),
    ],
)
def test_damaged_history_file_is_detected(tmp_path: Path, damage: Callable[[bytes], bytes], message: str) -> None:
    path, copies = tmp_path / "history", [SeriesCopy(service_id=ServiceId(f"s{number}")) for number in range(9)]
    save_history(path, SECRET, bytes(SALT_BYTES), copies)
    assert load_history(path, SECRET) == copies
    with pytest.raises(DataLoss, match="another node"):
        load_history(path, bytes(32))
    path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(DataLoss, match=message):
        load_history(path, SECRET)
