"""A demoted manager that still has its old certificate loses all manager permissions immediately."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.kit.bus.api import Caller, RemoteAddress
from swarmbus.kit.bus.identity import Identity
from swarmbus.kit.bus.ports import derive_node_ports
from swarmbus.kit.errors import FailedPrecondition, PermissionDenied
from swarmbus.kit.messages import consensus, control, session
from swarmbus.kit.messages.method import MANAGER
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node, NodeCertificate, NodeDescription
from swarmbus.kit.model.states import Role
from swarmbus.kit.state.transaction import build_update_op, create
from swarmbus.raft.core import messages
from tests.shell.gateway.test_gateway import BEAT, CLUSTER, REMOVE, swarm
from tests.support.components.raft_managers import CLUSTER as HOMES_CLUSTER
from tests.support.components.raft_managers import RaftManagers, run_with_managers
from tests.support.fakes.memory_bus import MemoryBus
from tests.support.fakes.pki import Authority
from tests.support.running import run_async
from tests.support.waiting import eventually

SESSION = session.SessionRequest(description=NodeDescription(hostname="m2"), measures_storage=True)


def test_demotion_revokes_manager_permissions_on_open_connections(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with swarm(tmp_path, 1) as (leader,):
            leader.raft.set_managers("m1", "m2")
            await eventually(lambda: leader.half._leadership.managers)
            caller = Caller(node_id="m2", role=MANAGER, cluster_id=CLUSTER, public_key=b"2" * 32)
            connection = await leader.node(caller)
            await connection.call(control.REMOVE_SERVICE, REMOVE)
            async with connection.open(session.SESSION, SESSION) as messages:
                await anext(messages)
                leader.backend.hold = asyncio.Event()
                pending_call = asyncio.gather(connection.call(control.REMOVE_SERVICE, REMOVE), return_exceptions=True)
                await eventually(lambda: len(leader.backend.seen) == 3)
                leader.raft.set_managers("m1")
                (rejection,) = await pending_call
                assert isinstance(rejection, PermissionDenied)
                assert rejection.details.maybe_executed, "the call had already reached the dispatcher"
                await anext(messages)  # this message reports the demotion
            with pytest.raises(PermissionDenied):
                await connection.call(control.REMOVE_SERVICE, REMOVE)
            await connection.call(session.HEARTBEAT, BEAT)
            await connection.close()

    run_async(scenario())


def test_raft_ignores_former_managers_and_sends_snapshots_only_to_members(tmp_path: Path) -> None:
    authority = Authority()
    certificate = authority.identity("x", role=MANAGER).certificate
    issued_at = Identity.not_before_of(certificate)

    async def scenario(members: RaftManagers) -> None:
        await members.grow("a", "removed")
        leader = await members.leader()
        await leader.app.roster.remove_member(NodeId("removed"))
        await members.all["removed"].kill()
        store = leader.client()
        x = Node(id=NodeId("x"), role=Role.MANAGER, certificate=NodeCertificate(certificate=certificate))
        await store.propose([create(Node(id=NodeId("a"), role=Role.MANAGER)), create(x)])
        await members.until(leader, lambda status: status.managers == ("a", "x"))
        await store.propose([build_update_op(replace(x, role=Role.WORKER), base=1)])
        await members.until(leader, lambda status: status.managers == ("a",))
        assert leader.app is not None
        peers = leader.app.member.peers
        for name, later_s, is_accepted in (("x", 0, False), ("x", 1, True), ("removed", 1, False)):
            certified_at, before = issued_at + later_s, peers.last_contact_at(NodeId(name))
            caller = Caller(node_id=name, role=MANAGER, cluster_id=HOMES_CLUSTER, certified_at=certified_at)
            bus = MemoryBus(members.network, caller, host="x")
            raft_address = derive_node_ports(leader.peer.addr).raft
            raft = await bus.dial(RemoteAddress(host=raft_address.host, port=raft_address.port, certificate=b"a"))
            hello = messages.encode(messages.PreVoteRequest(round=1, term=99, last_index=99, last_term=99, weighs=True))
            raft.cast(consensus.RAFT, consensus.RaftMessage(message=hello))
            with pytest.raises(FailedPrecondition, match="only Raft members"):
                async with raft.open(consensus.SNAPSHOT, consensus.SnapshotRequest()) as chunks:
                    await anext(chunks)
            await store.propose([], raise_conflict=False)
            assert (peers.last_contact_at(NodeId(name)) > before) == is_accepted
            await bus.close()

    run_with_managers(tmp_path, scenario)
