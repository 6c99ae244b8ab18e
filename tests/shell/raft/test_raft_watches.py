"""Tests table-filtered watches: which changes are sent, and how a watcher tracks its version."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Literal

from swarmbus.kit.bus.api import Caller, Context, Meta
from swarmbus.kit.bus.rpc import FeedEntry, Table
from swarmbus.kit.messages import store
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.model.ids import ConfigId, NodeId, SecretId
from swarmbus.kit.model.objects import Config, Node, Secret
from swarmbus.kit.model.specs import Annotations, ConfigSpec, SecretSpec
from swarmbus.kit.model.states import Role
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.tables import Table as StoreTable
from swarmbus.kit.state.transaction import ANY_VERSION, Op, Transaction, build_remove_op, create
from swarmbus.kit.store.replica import ChangeBatch, StoreReplica
from swarmbus.kit.wire.codec import encode
from swarmbus.raft.core.watch_buffer import WatchRingBuffer
from swarmbus.raft.shell.service import (
    ITEM_BYTES,
    SKIPPED_MAX,
    StoreService,
    find_next_watch_item,
    iter_full_state_watch_items,
)
from tests.support.components.raft_managers import RaftManager, RaftManagers, run_with_managers
from tests.support.waiting import scaled

NODES = frozenset({StoreTable.NODE})


def node(name: str, size: int = 0) -> Op:
    return create(Node(id=NodeId(name), remote_addr="x" * size))


def secret(name: str) -> Op:
    return create(Secret(id=SecretId(name), spec=SecretSpec(annotations=Annotations(name=name), data=b"x")))


def filled(*steps: tuple[Op, ...]) -> tuple[StoreState, WatchRingBuffer]:
    state, ring = StoreState(), WatchRingBuffer()
    for sequence, ops in enumerate(steps):
        result, changes = state.apply(Transaction(client="c", sequence=sequence, at=1.0, ops=ops))
        assert result.conflict is None
        ring.append(result.version, changes)
    return state, ring


def test_filtered_watch_skips_changes_to_other_tables() -> None:
    _, ring = filled((secret("a"),), (secret("b"), node("n")), (secret("c"),))
    step = find_next_watch_item(ring, 0, NODES)
    assert (step.version, [change.id for change in step.changes]) == (2, ["n"])
    rest = find_next_watch_item(ring, step.version, NODES)
    assert (rest.version, rest.changes) == (3, ())


def test_filtered_watch_reports_current_version_after_many_skipped_changes() -> None:
    _, ring = filled(*((secret(f"s{number}"),) for number in range(SKIPPED_MAX + 10)))
    assert find_next_watch_item(ring, 0, NODES) == store.WatchItem(version=SKIPPED_MAX)


def test_initial_state_of_watch_is_streamed_lazily_and_has_only_requested_tables() -> None:
    state, _ = filled((secret("a"),), *((node(f"n{number}", ITEM_BYTES),) for number in range(5)))
    frozen = state.take_snapshot()
    items = iter_full_state_watch_items(frozen, NODES)
    first = next(items)
    assert (first.reset, first.synced, len(first.changes)) == (True, False, 1)
    rest = list(items)
    assert [item.synced for item in rest] == [False] * (len(rest) - 1) + [True]
    assert not any(item.reset for item in rest)
    assert [c.id for item in (first, *rest) for c in item.changes] == [f"n{number}" for number in range(5)]


def test_watch_of_empty_store_sends_one_item_marking_initial_sync_complete() -> None:
    assert list(iter_full_state_watch_items(StoreState().take_snapshot(), NODES)) == [
        store.WatchItem(version=0, reset=True, synced=True)
    ]


async def follow_to(replica: StoreReplica, version: int) -> None:
    """Run a replica until it reaches a version, and then cancel it."""
    following = asyncio.ensure_future(replica.run())
    async with asyncio.timeout(scaled(10)):
        await replica.wait_for_version(version)
    following.cancel()
    await asyncio.gather(following, return_exceptions=True)


def replica_of(raft_node: RaftManager, *tables: StoreTable) -> StoreReplica:
    replica = StoreReplica(raft_node.dial, tables=tables)
    raft_node.clients.append(replica)
    return replica


def test_table_filtered_replica_tracks_store_version_and_resumes_after_disconnect(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a")
        raft_node = await raft_cluster.leader()
        client = raft_node.client()
        await client.propose([node("before")])
        await client.propose([secret("before")])
        replica = replica_of(raft_node, StoreTable.NODE)
        await follow_to(replica, 2)
        await client.propose([secret("after"), node("after")])
        await client.propose([secret("later")])
        await follow_to(replica, 4)
        assert set(replica.state.nodes) == {"before", "after"}
        assert not replica.state.secrets

    run_with_managers(tmp_path, scenario)


def test_watcher_gets_full_state_when_too_far_behind(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a")
        raft_node = await raft_cluster.leader()
        for name in ("one", "two", "three"):
            await raft_node.client().propose([node(name)])
        connection = await raft_node.dial()

        async def first_item(version: int) -> store.WatchItem:
            async with connection.open(store.WATCH, store.WatchRequest(version=version)) as items:
                return await anext(items)

        assert raft_node.app is not None
        known = await first_item(1)
        assert (known.version, known.reset, len(known.changes)) == (2, False, 1)
        raft_node.app.member.machine.ring.reset_to_version(3)
        expired_item = await first_item(1)
        assert (expired_item.version, expired_item.reset, len(expired_item.changes)) == (3, True, 3)
        await connection.close()

    run_with_managers(tmp_path, scenario)


def test_status_watch_does_not_miss_change_made_while_previous_status_is_being_sent(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a")
        raft_node = await raft_cluster.leader()
        assert raft_node.app is not None
        table, anybody = Table(trusted=True), Caller()
        StoreService(raft_node.app.driver, raft_node.app.roster, SystemClock(), forced_at=0.0).register(table)
        feed = table.find(store.STATUS_FEED.name)
        assert isinstance(feed, FeedEntry)
        statuses = feed.open(Context(caller=anybody, peer=anybody, meta=Meta(), remaining_s=None), encode(Empty()))
        assert (await anext(statuses)).managers == ()
        for name in ("m", "n"):
            await raft_node.client().propose([create(Node(id=NodeId(name), role=Role.MANAGER))])
        async with asyncio.timeout(scaled(5)):
            assert "m" in (await anext(statuses)).managers

    run_with_managers(tmp_path, scenario)


class ContentionLock(asyncio.Lock):
    """A lock that sets an event when a caller has to wait for it."""

    def __init__(self) -> None:
        super().__init__()
        self.contended = asyncio.Event()

    async def acquire(self) -> Literal[True]:
        if self.locked():
            self.contended.set()
        return await super().acquire()


def test_replica_defers_updates_while_reader_holds_state_lock(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a")
        raft_node = await raft_cluster.leader()
        replica = replica_of(raft_node)
        replica.state_lock = doorbell = ContentionLock()
        client = raft_node.client()
        await client.propose([node("before")])
        await follow_to(replica, 1)
        following = asyncio.ensure_future(replica.run())
        async with doorbell:
            await client.propose([node("after")])
            await doorbell.contended.wait()
            assert set(replica.state.nodes) == {"before"}
        async with asyncio.timeout(scaled(10)):
            await replica.wait_for_version(2)
        following.cancel()
        assert set(replica.state.nodes) == {"before", "after"}

    run_with_managers(tmp_path, scenario)


def test_watcher_version_never_regresses_during_log_replay(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a", "b")
        leader = await raft_cluster.leader()
        await leader.client().propose([node("one")])
        raft_node = next(raft_node for raft_node in raft_cluster.all.values() if raft_node is not leader)
        replica = raft_node.replica()
        raft_node.clients.clear()
        batches: list[ChangeBatch] = []
        replica.add_listener(batches.append)
        following = asyncio.ensure_future(replica.run())
        async with asyncio.timeout(scaled(20)):
            await replica.wait_for_version(1)
            await raft_node.kill()
            await leader.kill()
            dial_count = raft_node.connection_count
            await raft_node.start()
            assert raft_node.app is not None
            while raft_node.connection_count == dial_count:
                await raft_node.app.driver.turned.wait()
            await leader.start()
            await (await raft_cluster.leader()).client().propose([node("two")])
            await replica.wait_for_version(2)
        versions = [batch.version for batch in batches]
        assert versions == sorted(set(versions))
        assert not any(batch.reset for batch in batches[1:])
        following.cancel()
        await asyncio.gather(following, return_exceptions=True)
        await replica.close()

    run_with_managers(tmp_path, scenario)


def test_replica_applies_removal_transaction_larger_than_frame_size(tmp_path: Path) -> None:
    """Removing a config removes all of its versions, and each can be 1 MB."""

    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a")
        raft_node = await raft_cluster.leader()
        client = raft_node.client()
        configs = [
            Config(id=ConfigId(f"c{n}"), spec=ConfigSpec(annotations=Annotations(name=f"c{n}"), data=b"x" * 1_000_000))
            for n in range(6)
        ]
        for config in configs:
            await client.propose([create(config)])
        replica = replica_of(raft_node)
        await follow_to(replica, len(configs))
        await client.propose([build_remove_op(config, base=ANY_VERSION) for config in configs])
        await follow_to(replica, len(configs) + 1)
        assert not replica.state.configs

    run_with_managers(tmp_path, scenario)


def test_new_watcher_gets_no_old_state_during_log_replay(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a", "b")
        leader = await raft_cluster.leader()
        for name in ("one", "two", "three"):
            written = await leader.client().propose([node(name)])
        raft_node = next(raft_node for raft_node in raft_cluster.all.values() if raft_node is not leader)
        await raft_node.kill()
        await leader.kill()
        await raft_node.start()
        replica = raft_node.replica()
        batches: list[ChangeBatch] = []
        replica.add_listener(batches.append)
        following = asyncio.ensure_future(replica.run())
        assert raft_node.app is not None
        while replica._shared._connection is None:
            await raft_node.app.driver.turned.wait()
        await leader.start()
        async with asyncio.timeout(scaled(20)):
            await replica.wait_for_version(written.version)
        assert [batch.version for batch in batches] == [written.version]
        following.cancel()
        await asyncio.gather(following, return_exceptions=True)

    run_with_managers(tmp_path, scenario)
