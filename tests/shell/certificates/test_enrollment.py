"""Tests which managers a node contacts for an identity, and the result when their responses differ."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from swarmbus.kit.bus.api import Caller, Context
from swarmbus.kit.bus.identity import CERTIFICATE_FILE, Identity, save_root_certificates
from swarmbus.kit.bus.join_endpoint import open_join_endpoint
from swarmbus.kit.bus.node_key import is_key_file_encrypted
from swarmbus.kit.bus.ports import derive_node_ports, parse_address
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.errors import SwarmError, Unauthenticated, Unavailable
from swarmbus.kit.messages import identity as messages
from swarmbus.kit.messages.method import MANAGER, WORKER, Empty
from swarmbus.kit.messages.supervise import NodeReport
from swarmbus.kit.model.ids import ClusterId, NodeId
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.model.security.tokens import build_join_token, compute_root_ca_digest
from swarmbus.kit.model.states import Availability, Role
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.supervisor.shell.certificate import CertificateRenewer
from swarmbus.supervisor.shell.enrollment import NodeEnrollment
from swarmbus.supervisor.shell.node_facts import NodeFacts
from tests.sim.loop import run_virtual
from tests.support.fakes.memory_bus import MemoryBus, MemoryNetwork
from tests.support.fakes.pki import CLUSTER, Authority
from tests.support.running import run_async
from tests.support.waiting import eventually

PEERS = tuple(
    ManagerPeer(node_id=NodeId(name), addr=f"{name}:4242", certificate=b"pem") for name in ("first", "second", "third")
)


def reject() -> None:
    raise Unauthenticated("your key is not known")


def fail() -> None:
    raise Unavailable("there is no leader at the moment")


def accept() -> None:
    """Accept the request."""


@pytest.mark.parametrize(
    ("responses", "expected_calls", "outcome"),
    [
        ((accept, accept), ["first"], None),
        ((reject, fail, accept), ["first", "second", "third"], None),
        ((reject, fail, reject), ["first", "second", "third"], Unavailable),
        ((reject, reject), ["first", "second"], Unauthenticated),
        ((), [], Unavailable),
    ],
)
def test_managers_are_tried_in_order_and_certificate_report_fails_only_if_all_reject_it(
    tmp_path: Path,
    responses: tuple[Callable[[], None], ...],
    expected_calls: list[str],
    outcome: type[SwarmError] | None,
) -> None:
    contacted: list[str] = []

    async def scenario() -> None:
        network = MemoryNetwork()
        buses = [MemoryBus(network, Caller(node_id="w", role=MANAGER, cluster_id=CLUSTER), host="w")]
        managers = PEERS[: len(responses)]
        for peer, response in zip(managers, responses, strict=True):

            async def take(
                context: Context, request: messages.InstalledRequest, name=peer.node_id, act=response
            ) -> Empty:
                contacted.append(name)
                act()
                return Empty()

            buses.append(
                MemoryBus(network, Caller(node_id=peer.node_id, role=MANAGER, cluster_id=CLUSTER), host=peer.node_id)
            )
            table = Table()
            table.on_call(messages.INSTALLED, take)
            await buses[-1].listen_remote(*parse_address(peer.addr), table)
        enrollment = NodeEnrollment(tmp_path, buses[0], ids=SystemIds(), rng=random.Random(1), unlock_keys=tuple)
        problem: SwarmError | None = None
        try:
            await enrollment.report_installed_certificate(Authority().worker(), managers, remote_addr="w:4242")
        except SwarmError as error:
            problem = error
        for bus in buses:
            await bus.close()
        assert type(problem) is (outcome or type(None))

    run_virtual(lambda loop: scenario())
    assert contacted == expected_calls


def test_join_skips_unresponsive_managers_and_trusts_only_verified_roots(tmp_path: Path) -> None:
    async def scenario() -> None:
        network, authority = MemoryNetwork(), Authority()
        joiner = MemoryBus(network, Caller(), host="joiner")
        tokens: list[str] = []
        manager = MemoryBus(network, Caller(node_id="second", role=MANAGER, cluster_id=CLUSTER), host="second")

        async def issue(context: Context, request: messages.IssueRequest) -> messages.Issued:
            tokens.append(request.token)
            certificate = authority.issue("new", public_key=context.caller.public_key)
            node_id, cluster_id = NodeId("new"), ClusterId(CLUSTER)
            return messages.Issued(
                node_id=node_id, cluster_id=cluster_id, role=Role.WORKER, certificate=certificate, roots=authority.pem
            )

        table = Table()
        table.on_call(messages.ISSUE, issue)
        await manager.listen_remote(*parse_address(PEERS[1].addr), table)
        join_reply = messages.JoinInfo(roots=authority.pem, managers=PEERS[:2])
        endpoint = await open_join_endpoint(manager, derive_node_ports(PEERS[1].addr).join, join_reply)
        enrollment = NodeEnrollment(tmp_path, joiner, ids=SystemIds(), rng=random.Random(1), unlock_keys=tuple)
        join = partial(
            enrollment.join,
            token=build_join_token(compute_root_ca_digest(authority.pem), bytes(16)),
            addresses=(PEERS[2].addr, PEERS[1].addr),
            availability=Availability.ACTIVE,
            remote_addr="joiner:4242",
        )
        forged = (Authority().pem, authority.pem + Authority().pem)
        for roots in forged:
            endpoint.show(messages.JoinInfo(roots=roots, managers=PEERS[:2]))
            with pytest.raises(Unauthenticated, match="does not match the join token"):
                await join()
        assert (tokens, list(tmp_path.iterdir())) == ([], [])
        endpoint.show(join_reply)
        identity, managers = await join()
        assert (identity.node_id, managers) == ("new", PEERS[:2])
        assert enrollment.load_stored_identity().certificate == identity.certificate

        successor = Authority("successor", issuer=authority)
        rotated, new_root = successor.identity(), successor.pem
        for roots in (*forged, new_root):
            endpoint.show(messages.JoinInfo(roots=roots, managers=()))
            assert await enrollment.fetch_verified_roots(rotated, PEERS) == (b"" if roots in forged else new_root)
        for bus in (joiner, manager):
            await bus.close()

    run_virtual(lambda loop: scenario())


def test_renewal_is_retried_and_node_continues_when_disk_is_full(tmp_path: Path) -> None:
    requests: list[str] = []
    adopted: list[Identity] = []

    async def scenario() -> None:
        network, authority = MemoryNetwork(), Authority()
        node = MemoryBus(network, Caller(node_id="w", role=WORKER, cluster_id=CLUSTER), host="w")
        manager = MemoryBus(network, Caller(node_id="first", role=MANAGER, cluster_id=CLUSTER), host="first")

        async def renew(context: Context, request: messages.RenewRequest) -> messages.Issued:
            requests.append(context.caller.node_id)
            certificate = authority.issue("w", MANAGER, public_key=mine.public_key)
            node_id, cluster_id = NodeId("w"), ClusterId(CLUSTER)
            return messages.Issued(
                node_id=node_id, cluster_id=cluster_id, role=Role.MANAGER, certificate=certificate, roots=authority.pem
            )

        table = Table()
        table.on_call(messages.RENEW, renew)
        await manager.listen_remote(*parse_address(PEERS[0].addr), table)
        mine = authority.worker("w")
        save_root_certificates(tmp_path, authority.pem)
        facts = NodeFacts(certificates=tmp_path, remote_addr="w:4242")
        facts.set_identity(mine)
        facts.set_managers(PEERS[:1])
        rng = random.Random(1)
        enrollment = NodeEnrollment(tmp_path, node, ids=SystemIds(), rng=rng, unlock_keys=lambda: (bytes(32),))
        keeper = CertificateRenewer(facts, enrollment, clock=SystemClock(), rng=rng, adopt=adopted.append)
        keeper.set_identity(mine)
        (blocker := tmp_path / f".tmp-.{CERTIFICATE_FILE}").mkdir()
        async with TaskOwner("test") as tasks:
            running = tasks.spawn("keeper", keeper.run())
            keeper.apply(NodeReport(role=Role.MANAGER, root_bundle=Authority().pem))
            await eventually(lambda: running.done() or len(requests) > 1)
            assert not adopted
            blocker.rmdir()
            await eventually(lambda: running.done() or adopted)
        assert enrollment.load_stored_identity().role == adopted[0].role == MANAGER
        assert adopted[0].roots == authority.pem
        assert is_key_file_encrypted(enrollment.key_file), "a renewal must not undo autolock"
        for bus in (node, manager):
            await bus.close()

    run_async(scenario())
