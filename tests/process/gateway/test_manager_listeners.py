"""Tests the listeners of real managers: which callers are rejected, and how quickly a removed node is disconnected.

The cluster starts with a user-supplied CA in its certificates directory, so that the test can issue any certificate
from the real root.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest
from cryptography.hazmat.primitives import serialization

from swarmbus.kit.bus.api import RemoteAddress
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.identity import Identity, load_identity
from swarmbus.kit.bus.node_key import generate_key
from swarmbus.kit.bus.ports import HostPort, derive_node_ports
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.errors import PermissionDenied, Unauthenticated, Unavailable, Unimplemented
from swarmbus.kit.lifecycle.exit_codes import ExitCode
from swarmbus.kit.messages import consensus, control
from swarmbus.kit.messages.consensus import SnapshotRequest
from swarmbus.kit.messages.method import MANAGER
from swarmbus.kit.runtime.clock import SystemClock
from tests.support.fakes.pki import Authority
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.running import run_async
from tests.support.waiting import scaled, wait_until

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("forked_nodes"), pytest.mark.timeout(120)]
DISCONNECT_TIMEOUT_S = 2.0


def start_with(authority: Authority, swarm: Swarm, name: str) -> SwarmNode:
    """Start a first node with a user-supplied root certificate and key in its certificates directory."""
    node = swarm.node(name)
    certificates = node.state_dir / "certificates"
    certificates.mkdir(parents=True)
    node.state_dir.chmod(0o700)
    (certificates / "swarm-root-ca.crt").write_bytes(authority.pem)
    key = certificates / "swarm-root-ca.key"
    key.write_bytes(
        authority.key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
    )
    key.chmod(0o600)
    return node.start()


class Listeners:
    """Connects to the managers' network listeners with arbitrary identities."""

    def __init__(self, *managers: SwarmNode) -> None:
        self._managers = [(node, load_identity(node.state_dir / "certificates").certificate) for node in managers]
        self._buses: list[ZmqBus] = []

    def endpoints(self) -> list[tuple[str, HostPort, bytes]]:
        """Return every listener that uses CURVE: the remote API and the Raft port of each manager."""
        return [
            (f"{kind} of {node.name}", address, certificate)
            for node, certificate in self._managers
            for kind, address in (
                ("remote API", derive_node_ports(node.remote_api).remote),
                ("raft port", derive_node_ports(node.remote_api).raft),
            )
        ]

    async def dial(self, identity: Identity, address: HostPort, certificate: bytes) -> Connection:
        bus = ZmqBus(identity, clock=SystemClock())
        self._buses.append(bus)
        return await bus.dial(RemoteAddress(host=address.host, port=address.port, certificate=certificate))

    async def close(self) -> None:
        for bus in self._buses:
            await bus.close()

    async def rejects(self, identity: Identity, address: HostPort, certificate: bytes) -> bool:
        """Return whether a listener rejects an identity."""
        try:
            await self.dial(identity, address, certificate)
        except Unauthenticated, PermissionDenied:
            return True
        except Unavailable as error:
            return "has expired" in str(error)
        return False

    async def reads_nothing(self, identity: Identity, address: HostPort, certificate: bytes) -> bool:
        """Return whether an authenticated identity can read neither the cluster nor the store."""
        connection = await self.dial(identity, address, certificate)
        try:
            await connection.call(control.GET_CLUSTER, control.GetRequest(ref="default"))
        except Unauthenticated, PermissionDenied, Unimplemented:
            try:
                async with connection.open(consensus.SNAPSHOT, SnapshotRequest()) as chunks:
                    await anext(aiter(chunks))
            except Unauthenticated, PermissionDenied, Unimplemented:
                return True
        return False


def bearer(roots: bytes, certificate: bytes) -> Identity:
    """Return an identity that presents a certificate that belongs to another key."""
    identity = Identity.joining(roots)
    identity.certificate = certificate
    return identity


async def check_rejections(authority: Authority, cluster: str, *managers: SwarmNode) -> None:
    """Check that every listener rejects invalid identities, and that unprivileged identities can't read anything."""
    manager = authority.identity("thief", MANAGER, cluster)
    invalid = {
        "a foreign cluster's manager": bearer(authority.pem, Authority().manager("f1").certificate),
        "another cluster's under the same root": authority.identity("m", MANAGER, "another"),
        "one that ran out two years ago": authority.identity("m", MANAGER, cluster, days=-730),
        "a stolen certificate": bearer(authority.pem, manager.certificate),
    }
    small = {
        "a worker": authority.worker("w", cluster),
        "a stranger": Identity.joining(authority.pem, generate_key()),
    }
    listeners = Listeners(*managers)
    try:
        for name, address, certificate in listeners.endpoints():
            for kind, identity in invalid.items():
                assert await listeners.rejects(identity, address, certificate), f"the {name} admitted {kind}"
            for kind, identity in small.items():
                assert await listeners.reads_nothing(identity, address, certificate), f"the {name} sent data to {kind}"
    finally:
        await listeners.close()


async def check_removal(removed: Identity, remove: Callable[[], object], *managers: SwarmNode) -> None:
    """Check that every listener disconnects a node that was just removed, and rejects it afterward."""
    listeners = Listeners(*managers)
    try:
        live = [
            await listeners.dial(removed, address, certificate) for _, address, certificate in listeners.endpoints()
        ]
        assert all(connection.lost is None for connection in live)
        await asyncio.to_thread(remove)
        async with asyncio.timeout(scaled(DISCONNECT_TIMEOUT_S)):
            await asyncio.gather(*(connection.wait_lost() for connection in live))
        for name, address, certificate in listeners.endpoints():
            assert await listeners.rejects(removed, address, certificate), f"the {name} admitted a removed node"
    finally:
        await listeners.close()


def with_three_managers(swarm: Swarm, first: SwarmNode) -> tuple[SwarmNode, SwarmNode]:
    others = swarm.join("n2", role="manager"), swarm.join("n3", role="manager")
    wait_until(lambda: first.swarmctl("node", "ls").count("Reachable") == 2, "three managers vote")
    return others


def demote(manager: SwarmNode, name: str) -> None:
    """Demote one of three managers. A stopped manager is listed as unreachable before it loses its vote."""
    manager.swarmctl("node", "demote", name)
    with manager.client() as client:
        wait_until(lambda: client.nodes.get(name).manager_status is None, "the node is no longer a Raft voter")
    wait_until(lambda: manager.swarmctl("node", "ls").count("Reachable") == 1, "one follower remains")


def test_listeners_reject_invalid_identities_and_disconnect_removed_node(swarm: Swarm) -> None:
    authority = Authority("our own root")
    first = start_with(authority, swarm, "n1")
    certificates = first.state_dir / "certificates"
    assert (certificates / "swarm-root-ca.crt").read_bytes() == authority.pem
    assert not (certificates / "swarm-root-ca.key").exists(), "the root key must have moved to the cluster store"
    second, gone = with_three_managers(swarm, first)
    me = load_identity(gone.state_dir / "certificates")
    assert me.role == MANAGER, "the test must remove a node with a manager certificate"
    run_async(check_rejections(authority, me.cluster_id, first, second), timeout_s=60)
    gone.stop()
    demote(first, "n3")
    run_async(check_removal(me, lambda: first.swarmctl("node", "rm", "--force", "n3"), first, second), timeout_s=60)
    assert first.swarmctl("node", "ls").count("Ready") == 2
    gone.start(wait=False)
    gone.wait_log("this node is not a member of the cluster anymore", 60)
    assert gone.wait_exit() == ExitCode.IDENTITY_LOST
