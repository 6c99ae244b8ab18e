"""Tests raft processes over the in-memory bus: joining, writing, losing the leader, and recovering from disk."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import suppress
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.kit.bus.api import Caller, Meta
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, SwarmError, Unavailable
from swarmbus.kit.messages import store
from swarmbus.kit.messages.consensus import RAFT, RaftMessage
from swarmbus.kit.messages.method import MANAGER, Call
from swarmbus.kit.model.ids import ClusterId, NodeId
from swarmbus.kit.model.objects import Cluster, Node
from swarmbus.kit.model.states import Reachability
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.encrypted_key_file import KEY_BYTES, decrypt_keys, is_encrypted
from swarmbus.kit.runtime.files import FileLock
from swarmbus.kit.state.transaction import Op, create
from tests.support.components.raft_managers import CLUSTER, RaftManager, RaftManagers, simulate_managers
from tests.support.fakes.memory_bus import MemoryBus
from tests.support.waiting import eventually, scaled


def node(name: str) -> Op:
    return create(Node(id=NodeId(name)))


async def versions_equal(raft_cluster: RaftManagers, *names: str) -> None:
    """Wait until the members have applied the same version, and then compare their states."""
    leader = await raft_cluster.leader()
    wanted = (await leader.status()).version
    states = []
    for name in names:
        raft_node = raft_cluster.all[name]
        replica = raft_node.replica()
        async with asyncio.timeout(scaled(10)):
            async for _ in replica.watch():
                if replica.version >= wanted:
                    break
        states.append(list(replica.state.iter_objects_as_creates()))
    assert all(state == states[0] for state in states)


def test_single_member_leads_and_accepts_writes(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a")
        leader = await raft_cluster.leader()
        client = leader.client()
        assert (await client.propose([node("x")])).version == 1
        assert await client.read_barrier() == 1
        with pytest.raises(FailedPrecondition, match="already running"):
            FileLock(leader.directory / "raft" / "lock", "raft").acquire()

    simulate_managers(tmp_path, scenario)


def test_three_members_survive_leader_loss_and_restart_with_equal_state(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a", "b", "c")
        leader = await raft_cluster.leader()
        await asyncio.gather(*(leader.client().propose([node(f"before-{n}")]) for n in range(50)))
        await leader.kill()
        second = await raft_cluster.leader()
        assert second is not leader
        assert (await second.client().propose([node("after")])).version == 51
        await leader.start()
        await versions_equal(raft_cluster, "a", "b", "c")
        for raft_node in raft_cluster.all.values():
            await raft_node.kill()
        for raft_node in raft_cluster.all.values():
            await raft_node.start()
        third = await raft_cluster.leader()
        assert await third.client().read_barrier() == 51
        await versions_equal(raft_cluster, "a", "b", "c")

    simulate_managers(tmp_path, scenario)


def test_member_joins_during_writes(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a")
        client = raft_cluster.all["a"].client()
        stop = False
        written = 0

        async def write() -> None:
            nonlocal written
            while not stop:
                await client.propose([node(f"n{written}")])
                written += 1

        writing = asyncio.ensure_future(write())
        await raft_cluster.grow("b", "c")
        stop = True
        await writing
        assert (await client.status()).version == written
        await versions_equal(raft_cluster, "a", "b", "c")

    simulate_managers(tmp_path, scenario)


def test_autolock_can_be_enabled_during_concurrent_writes(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a")
        raft_node = raft_cluster.all["a"]
        assert raft_node.app is not None
        app, client = raft_node.app, raft_node.client()

        async def write(writer: int) -> None:
            written = 0
            while not app._keys.sealed_under:
                await client.propose([node(f"n{writer}-{written}")])
                written += 1

        writing = [asyncio.ensure_future(write(writer)) for writer in range(8)]
        await client.propose([create(Cluster(id=ClusterId("c"), unlock_key=bytes(32)))])
        async with asyncio.timeout(scaled(10)):
            await asyncio.gather(*writing)

    simulate_managers(tmp_path, scenario)


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_autolock_retires_exposed_data_key_only_after_no_file_needs_it(tmp_path: Path, is_interrupted: bool) -> None:
    directory, key, reports = tmp_path / "a" / "raft", b"u" * KEY_BYTES, []
    read_keys = (directory / "data.key").read_bytes

    async def report_lock(unlock_key: bytes, *, is_done: bool) -> None:
        reports.append((unlock_key, is_done, is_encrypted(read_keys())))

    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a")
        manager, exposed = await raft_cluster.leader(), read_keys()
        manager.node.report_lock, manager.unlock_keys = report_lock, (key,)
        await manager.client().propose([create(Cluster(id=ClusterId("c"), unlock_key=key))])
        await manager.snapshot_taken()
        assert reports == [(key, False, False), (key, True, True)], "the supervisor must get the key before its use"
        if is_interrupted:
            await manager.kill()
            await manager.start()
        await (await raft_cluster.leader()).client().propose([node("x")])
        await eventually(lambda: exposed not in decrypt_keys(read_keys(), key))
        await manager.kill()
        await manager.start()
        assert await (await raft_cluster.leader()).client().read_barrier() == 2
        assert {path.stat().st_mode & 0o077 for path in directory.rglob("*")} == {0}

    simulate_managers(tmp_path, scenario)


def test_joining_member_fetches_snapshot_when_far_behind(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a")
        client = raft_cluster.all["a"].client()
        for batch in range(20):
            await asyncio.gather(*(client.propose([big_node(f"n{batch}-{n}")]) for n in range(5)))
        log = raft_cluster.all["a"].app.member.log  # type: ignore[union-attr]
        async with asyncio.timeout(scaled(10)):
            while log.entries.first_index == 1:
                await client.propose([big_node(f"more-{log.entries.last_index}")])
        await raft_cluster.grow("b")
        await versions_equal(raft_cluster, "a", "b")

    simulate_managers(tmp_path, scenario, snapshot_log_bytes=200_000)


def big_node(name: str) -> Op:
    return create(Node(id=NodeId(name), remote_addr="x" * 3000))


def test_joining_member_becomes_voter_only_after_it_knows_other_members(tmp_path: Path) -> None:
    """Otherwise, if the leader fails, the joiner can't cast its vote, because it doesn't know any of the candidates."""

    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a", "b")
        leader, joiner = await raft_cluster.leader(), raft_cluster.add("c")
        await joiner.start()
        assert leader.app is not None
        assert joiner.app is not None
        while "c" not in leader.app.member.member_ids:
            await leader.app.driver.turned.wait()
        assert joiner.app.member.log.membership.latest.ids >= {"a", "b"}

    simulate_managers(tmp_path, scenario)


def test_joining_member_becomes_voter_only_after_applying_log(tmp_path: Path) -> None:
    """A joiner that runs an older version may exit at any entry, which would leave a single leader without a quorum."""

    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a")
        leader, joiner = raft_cluster.all["a"], raft_cluster.add("b")
        for number in range(40):
            await leader.client().propose([create(Node(id=NodeId(f"n{number}"), remote_addr="x" * 300_000))])
        await joiner.start()
        assert leader.app is not None
        assert joiner.app is not None
        while "b" not in leader.app.member.member_ids:
            await leader.app.driver.turned.wait()
        assert len(joiner.app.member.machine.state.nodes) == 40

    simulate_managers(tmp_path, scenario)


def test_two_managers_reconnect_when_one_changed_address_while_both_were_down(tmp_path: Path) -> None:
    """The new address isn't in any log yet, and can't be written until there is a leader."""

    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a", "b")
        moved = raft_cluster.all["b"]
        for raft_node in raft_cluster.all.values():
            await raft_node.kill()
        moved.port += 7
        for raft_node in raft_cluster.all.values():
            await raft_node.start()
        status = await raft_cluster.until(
            await raft_cluster.leader(), lambda status: moved.peer.addr in addresses(status)
        )
        assert len(status.members) == 2

    simulate_managers(tmp_path, scenario)


def test_joining_member_finds_leader_whose_address_changed(tmp_path: Path) -> None:
    """The joiner's part of the log has the old address, but its supervisor knows the new one."""

    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a")
        leader, joiner = raft_cluster.all["a"], raft_cluster.add("b")
        assert leader.app is not None
        leader.app.roster._is_ready_to_vote = lambda joiner: not joiner  # type: ignore[method-assign]
        await joiner.start()
        assert joiner.app is not None
        while not joiner.app.member.log.membership.latest.ids:
            await joiner.app.driver.turned.wait()
        await joiner.kill()
        await leader.kill()
        leader.port += 7
        joiner.known = (leader.peer,)
        await leader.start()
        await joiner.start()
        await raft_cluster.until(joiner, lambda status: member_ids(status) == {"a", "b"})

    simulate_managers(tmp_path, scenario)


def addresses(status: store.RaftStatus) -> set[str]:
    return {member.remote_addr for member in status.members}


def test_queued_membership_change_does_not_busy_loop(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a", "b")
        leader = await raft_cluster.leader()
        app = leader.app
        assert app is not None
        other = next(raft_node for raft_node in raft_cluster.all.values() if raft_node is not leader)
        await other.kill()
        record = app.member.log.membership.latest.members[NodeId(other.name)]
        first = asyncio.ensure_future(app.roster.add_or_update_member(replace(record, remote_addr="elsewhere:1")))
        while app.member.log.membership.last_index <= app.member.commit_index:
            await app.driver.turned.wait()
        first.cancel()
        second = asyncio.ensure_future(app.roster.add_or_update_member(replace(record, remote_addr="elsewhere:2")))
        turns = 0
        with suppress(TimeoutError):
            async with asyncio.timeout(0.3):
                while True:
                    await app.driver.turned.wait()
                    turns += 1
        assert turns < 200, "expected about 20 timer iterations, plus those that the links cause"
        second.cancel()
        await asyncio.gather(first, second, return_exceptions=True)

    simulate_managers(tmp_path, scenario)


def test_follower_redirects_to_leader(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a", "b")
        leader = await raft_cluster.leader()
        follower = next(raft_node for raft_node in raft_cluster.all.values() if raft_node is not leader)
        with pytest.raises(Unavailable) as rejected:
            await follower.client().propose([node("x")])
        assert rejected.value.details.leader == leader.name
        assert rejected.value.details.leader_addr == leader.peer.addr
        assert not rejected.value.details.maybe_executed

    simulate_managers(tmp_path, scenario)


def test_leadership_transfer_causes_no_failed_writes(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a", "b", "c")
        leader = await raft_cluster.leader()
        client = leader.client()
        writes = [asyncio.ensure_future(client.propose([node(f"n{n}")])) for n in range(100)]
        await leader.app.roster.transfer_leadership_and_wait(None)  # type: ignore[union-attr]
        outcomes = await asyncio.gather(*writes, return_exceptions=True)
        assert not [e for e in outcomes if isinstance(e, SwarmError) and e.details.maybe_executed]
        assert await raft_cluster.leader() is not leader

    simulate_managers(tmp_path, scenario)


async def join_three(raft_cluster: RaftManagers) -> tuple[RaftManager, list[RaftManager]]:
    """Start three members and return the leader and the others."""
    await raft_cluster.grow("a", "b", "c")
    leader = await raft_cluster.leader()
    return leader, [raft_node for raft_node in raft_cluster.all.values() if raft_node is not leader]


async def call[RequestT: Value, ReplyT: Value](
    raft_node: RaftManager, method: Call[RequestT, ReplyT], request: RequestT
) -> ReplyT:
    connection = await raft_node.dial()
    try:
        return await connection.call(method, request)
    finally:
        await connection.close()


def member_ids(status: store.RaftStatus) -> set[str]:
    return {member.node_id for member in status.members}


def test_cluster_continues_after_member_leaves(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        leader, (leaving, other) = await join_three(raft_cluster)
        await call(leader, store.LEAVE, store.LeaveRequest(node_id=NodeId(leaving.name)))
        await raft_cluster.until(other, lambda status: member_ids(status) == {leader.name, other.name})
        await leaving.kill()
        assert (await leader.client().propose([node("x")])).version == 1

    simulate_managers(tmp_path, scenario)


def test_restarted_member_catches_up_from_leader_that_joined_while_it_was_down(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        leader, (away, _) = await join_three(raft_cluster)
        await away.kill()
        await raft_cluster.grow("d")
        await call(leader, store.TRANSFER, store.TransferRequest(to=NodeId("d")))
        newcomer = raft_cluster.all["d"]
        await raft_cluster.until(newcomer, lambda status: status.ready)
        await newcomer.client().propose([node("x")])
        await away.start()
        await raft_cluster.until(away, lambda status: status.version == 1 and status.leader == "d")
        await versions_equal(raft_cluster, "a", "b", "c", "d")

    simulate_managers(tmp_path, scenario)


def test_removed_member_cannot_rejoin_with_old_state(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        leader, (leaving, _) = await join_three(raft_cluster)
        assert leaving.app is not None
        remembered = leaving.app.member.record
        await call(leader, store.LEAVE, store.LeaveRequest(node_id=NodeId(leaving.name)))
        assert leader.app is not None
        with pytest.raises(FailedPrecondition, match="was removed"):
            await leader.app.roster.add_or_update_member(remembered)

    simulate_managers(tmp_path, scenario)


def test_removed_member_learns_of_removal_without_disrupting_cluster(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        leader, (leaving, _) = await join_three(raft_cluster)
        await leaving.kill()
        await call(leader, store.LEAVE, store.LeaveRequest(node_id=NodeId(leaving.name)))
        term = (await leader.status()).term
        await leaving.start()
        await raft_cluster.until(leaving, lambda status: status.state == "removed")
        assert leaving.node is not None, "the node must be running"
        assert {peer.node_id for peer in leaving.node.facts.managers} == set(raft_cluster.all), (
            "the node's agent must know the managers"
        )
        assert (await leader.status()).term == term
        assert leaving.name not in member_ids(await leader.status())
        await leader.client().propose([node("x")])

    simulate_managers(tmp_path, scenario)


def test_removal_is_rejected_when_it_would_lose_quorum(tmp_path: Path) -> None:
    """This also applies while a member that just failed is still considered reachable."""

    async def scenario(raft_cluster: RaftManagers) -> None:
        leader, (dead, other) = await join_three(raft_cluster)
        await dead.kill()
        with pytest.raises(Unavailable, match="quorum"):
            await call(leader, store.LEAVE, store.LeaveRequest(node_id=NodeId(other.name)))
        await call(leader, store.LEAVE, store.LeaveRequest(node_id=NodeId(dead.name)))
        assert member_ids(await leader.status()) == {leader.name, other.name}

    simulate_managers(tmp_path, scenario)


def test_leaving_leader_transfers_leadership_and_redirects(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        leader, _ = await join_three(raft_cluster)
        request = store.LeaveRequest(node_id=NodeId(leader.name))
        with pytest.raises(Unavailable) as handed_over:
            await call(leader, store.LEAVE, request)
        successor = raft_cluster.all[handed_over.value.details.leader]
        await raft_cluster.until(successor, lambda status: status.ready)
        await call(successor, store.LEAVE, request)
        await raft_cluster.until(successor, lambda status: leader.name not in member_ids(status))

    simulate_managers(tmp_path, scenario)


def test_last_member_cannot_leave(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a")
        leader = await raft_cluster.leader()
        with pytest.raises(FailedPrecondition, match="last"):
            await call(leader, store.LEAVE, store.LeaveRequest(node_id=NodeId("a")))

    simulate_managers(tmp_path, scenario)


def test_removed_member_can_rejoin_with_empty_directory(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        leader, (leaving, _) = await join_three(raft_cluster)
        await call(leader, store.LEAVE, store.LeaveRequest(node_id=NodeId(leaving.name)))
        await leaving.kill()
        shutil.rmtree(leaving.directory / "raft")
        leaving.known = tuple(raft_node.peer for raft_node in raft_cluster.all.values() if raft_node is not leaving)
        await leaving.start()
        await raft_cluster.until(leaving, lambda status: leaving.name in member_ids(status))
        await versions_equal(raft_cluster, "a", "b", "c")

    simulate_managers(tmp_path, scenario)


def test_member_with_lost_directory_rejoins_under_same_name(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        leader, (wiped, _) = await join_three(raft_cluster)
        await leader.client().propose([node("x")])
        await wiped.kill()
        shutil.rmtree(wiped.directory / "raft")
        wiped.known = tuple(raft_node.peer for raft_node in raft_cluster.all.values() if raft_node is not wiped)
        await wiped.start()
        await raft_cluster.until(wiped, lambda status: status.state == "follower" and status.version == 1)
        await versions_equal(raft_cluster, "a", "b", "c")

    simulate_managers(tmp_path, scenario)


def test_member_address_changes_without_rejoining(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        leader, (moving, _) = await join_three(raft_cluster)
        await moving.kill()
        moving.port += 7
        await moving.start()
        moved = str(moving.port + 2)
        await raft_cluster.until(leader, lambda status: any(m.raft_addr.endswith(f":{moved}") for m in status.members))
        assert len((await leader.status()).members) == 3
        await leader.client().propose([node("x")])
        await versions_equal(raft_cluster, "a", "b", "c")

    simulate_managers(tmp_path, scenario)


def test_member_is_unreachable_when_it_can_send_but_advertises_wrong_address(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        leader, (moving, _) = await join_three(raft_cluster)
        await moving.kill()
        moving.advertised_port, moving.port = moving.port + 7, moving.port + 14
        await moving.start()
        await raft_cluster.until(leader, lambda status: f"{moving.name}:{moving.advertised_port}" in addresses(status))
        for _ in range(100):
            found = {each.node_id: each.reachability for each in (await leader.status()).members}
            assert [name for name in found if found[name] is not Reachability.REACHABLE] == [moving.name]
            await asyncio.sleep(0.1)

    simulate_managers(tmp_path, scenario)


def test_force_new_cluster_keeps_state_and_has_no_effect_on_second_start(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        leader, (survivor, other) = await join_three(raft_cluster)
        await leader.client().propose([node("x")])
        await versions_equal(raft_cluster, "a", "b", "c")
        for raft_node in raft_cluster.all.values():
            await raft_node.kill()
        await survivor.start(force_new_cluster=True)
        await raft_cluster.until(survivor, lambda status: status.ready and member_ids(status) == {survivor.name})
        assert await survivor.client().read_barrier() == 1
        shutil.rmtree(other.directory / "raft")
        other.known = (survivor.peer,)
        await other.start()
        await raft_cluster.until(other, lambda status: other.name in member_ids(status))
        await survivor.kill()
        await survivor.start(force_new_cluster=True)
        await raft_cluster.until(survivor, lambda status: status.leader is not None)
        assert member_ids(await survivor.status()) == {survivor.name, other.name}
        assert (await survivor.status()).forced_at > (await other.status()).forced_at == 0

    simulate_managers(tmp_path, scenario)


def test_force_new_cluster_has_no_effect_after_member_has_joined_again(tmp_path: Path) -> None:
    """A supervisor keeps the option while it runs, so it also passes it on after a demotion has cleared the store."""

    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a", "b")
        member = raft_cluster.add("c")
        await member.start(force_new_cluster=True)
        await raft_cluster.until(member, lambda status: len(member_ids(status)) == 3)
        await member.kill()
        await member.start(force_new_cluster=True)
        await raft_cluster.until(member, lambda status: status.leader is not None)
        assert member_ids(await member.status()) == {"a", "b", "c"}

    simulate_managers(tmp_path, scenario)


def test_join_is_rejected_when_new_member_is_unreachable(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a")
        leader = await raft_cluster.leader()
        with pytest.raises(FailedPrecondition, match="could not connect to prospective new cluster member"):
            await request_join(leader, "x", "x:9")

    simulate_managers(tmp_path, scenario)


async def request_join(leader: RaftManager, name: str, raft_addr: str) -> None:
    """Send a join request as a manager with this name and address."""
    connection = await leader.dial()
    caller = Caller(node_id=name, role=MANAGER, cluster_id=CLUSTER)
    request = store.JoinRequest(raft_addr=raft_addr, remote_addr=raft_addr, certificate=b"x", incarnation="1")
    try:
        await connection.call(store.JOIN, request, meta=Meta(caller=caller))
    finally:
        await connection.close()


def test_join_is_rejected_when_address_belongs_to_another_member(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a", "b")
        leader = await raft_cluster.leader()
        with pytest.raises(FailedPrecondition, match="b:202 is node b, not x"):
            await request_join(leader, "x", "b:202")

    simulate_managers(tmp_path, scenario)


def test_joining_member_does_not_become_voter_when_it_does_not_catch_up(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a")
        leader = await raft_cluster.leader()
        sent: list[RaftMessage] = []
        deaf = Table()
        deaf.on_cast(RAFT, lambda _context, message: sent.append(message))
        bus = MemoryBus(
            raft_cluster.network, Caller(node_id="x", role=MANAGER, cluster_id=CLUSTER), host="x", process="raft"
        )
        await bus.listen_remote("x", 9, deaf)
        with pytest.raises(Unavailable, match="entries behind"):
            await request_join(leader, "x", "x:9")
        assert sent
        status = await leader.status()
        assert [member.node_id for member in status.members] == ["a"]
        await leader.client().propose([node("written without the joiner")])
        await bus.close()

    simulate_managers(tmp_path, scenario, join_timeout_s=0.3)


def test_store_replica_keeps_receiving_changes_after_raft_process_restarts(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a")
        raft_node = await raft_cluster.leader()
        await raft_node.client().propose([node("one")])
        replica = raft_node.replica()
        raft_node.clients.clear()
        following = asyncio.ensure_future(replica.run())
        async with asyncio.timeout(scaled(10)):
            await replica.wait_for_version(1)
        await raft_node.kill()
        await raft_node.start()
        await raft_cluster.leader()
        await raft_node.client().propose([node("two")])
        async with asyncio.timeout(scaled(10)):
            await replica.wait_for_version(2)
        assert set(replica.state.nodes) == {"one", "two"}
        following.cancel()
        await asyncio.gather(following, return_exceptions=True)
        await replica.close()

    simulate_managers(tmp_path, scenario)


def test_oversized_transaction_is_rejected_with_its_size(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a")
        leader = await raft_cluster.leader()
        with pytest.raises(InvalidArgument, match="more than 1572864 bytes"):
            await leader.client().propose([create(Node(id=NodeId("big"), remote_addr="x" * 1_600_000))])

    simulate_managers(tmp_path, scenario)
