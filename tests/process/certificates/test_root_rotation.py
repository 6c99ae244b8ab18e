"""Tests root CA rotation in a running cluster, without disrupting live nodes.

The tests cover generated and user-supplied roots, aborting and restarting a rotation, and nodes that are down.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization

from swarmbus.kit.bus.identity import load_identity, look_at_identity
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.objects import RootCa
from swarmbus.kit.model.security.tokens import compute_root_ca_digest, parse_token
from tests.support.fakes.pki import Authority
from tests.support.nodes.swarm import Swarm, SwarmNode, list_ready_hostnames
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(180)
ROTATION_TIMEOUT_S = 60.0


def root_of(node: SwarmNode) -> RootCa:
    with node.client() as client:
        return client.clusters.get().root_ca


def is_rotated(node: SwarmNode, old: bytes) -> bool:
    try:
        root = root_of(node)
    except SwarmError:
        return False
    return root.rotation is None and root.ca_cert != old


def roots_on_disk(node: SwarmNode) -> bytes:
    return (node.state_dir / "certificates" / "swarm-root-ca.crt").read_bytes()


def all_trust(nodes: list[SwarmNode], root: bytes) -> bool:
    """Return whether these nodes trust only this root and have a certificate that it signed directly."""
    return all(roots_on_disk(node) == root and load_identity(node.state_dir / "certificates").issuer for node in nodes)


def sessions(nodes: list[SwarmNode]) -> list[int]:
    return [sum("agent registered a session" in line for line in node.lines) for node in nodes]


def lost_connection_lines(nodes: list[SwarmNode]) -> list[str]:
    return [
        line
        for node in nodes
        for line in node.lines
        if "agent lost its session" in line or "lost connection to raft peer" in line
    ]


def files_of(authority: Authority, directory: Path) -> tuple[str, str]:
    """Write a root certificate and its key to files, as a user would supply them."""
    certificate, key = directory / "root.crt", directory / "root.key"
    certificate.write_bytes(authority.pem)
    key.write_bytes(
        authority.key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
    )
    return str(certificate), str(key)


def test_root_ca_rotation_keeps_agent_sessions_with_generated_or_supplied_root(swarm: Swarm, tmp_path: Path) -> None:
    first = swarm.start("n1")
    nodes = [first, swarm.join("n2", role="manager"), swarm.join("n3")]
    names = {node.name for node in nodes}
    wait_until(lambda: list_ready_hostnames(first) == names, "all nodes are ready")
    wait_until(lambda: "Reachable" in first.swarmctl("node", "ls"), "two managers vote")
    before, tokens = sessions(nodes), root_of(first).join_tokens
    losses = lost_connection_lines(nodes)
    own = Authority("our own root")
    for certificate, key in (("", ""), ("", ""), files_of(own, tmp_path)):
        old = root_of(first).ca_cert
        args = ("--ca-cert", certificate, "--ca-key", key) if certificate else ()
        first.swarmctl("cluster", "rotate-ca", *args)
        wait_until(lambda old=old: is_rotated(first, old), "the root is rotated", ROTATION_TIMEOUT_S)  # type: ignore[misc]
        fresh = root_of(first)
        wait_until(lambda root=fresh.ca_cert: all_trust(nodes, root), "every node trusts the new root", 20)  # type: ignore[misc]
        assert fresh.digest == compute_root_ca_digest(fresh.ca_cert) == parse_token(fresh.join_tokens.worker).digest
        assert fresh.join_tokens.worker != tokens.worker
    assert root_of(first).ca_cert == own.pem
    assert list_ready_hostnames(first) == names
    assert sessions(nodes) == before
    assert lost_connection_lines(nodes) == losses
    late = swarm.join("n4", via=first)
    wait_until(lambda: "n4" in list_ready_hostnames(first), "a node joins under the new root")
    for node in (*nodes, late):
        node.stop()
    for node in (*nodes, late):
        node.start(wait=False)
    wait_until(lambda: list_ready_hostnames(first) == {*names, "n4"}, "all nodes are ready after a full restart", 40)


def test_root_ca_rotation_waits_for_down_nodes_and_can_be_aborted_and_restarted(swarm: Swarm) -> None:
    first = swarm.start("n1")
    nodes = [first, swarm.join("n2", role="manager"), swarm.join("n3"), swarm.join("n4")]
    _, second, third, offline = nodes
    names = {node.name for node in nodes}
    wait_until(lambda: list_ready_hostnames(first) == names, "all nodes are ready")
    offline.stop()
    old = root_of(first).ca_cert
    leaf = look_at_identity(third.state_dir / "certificates").issuer
    first.swarmctl("cluster", "rotate-ca")
    wait_until(lambda: root_of(first).rotation is not None, "the rotation has started")
    assert "rotating to" in first.swarmctl("cluster", "inspect")
    wait_until(
        lambda: (
            len({look_at_identity(node.state_dir / "certificates").issuer for node in (first, second, third)}) == 1
            and look_at_identity(third.state_dir / "certificates").issuer != leaf
        ),
        "the running nodes have renewed their certificates",
        30,
    )
    assert root_of(first).ca_cert == old, "the rotation must wait for the down node"

    first.swarmctl("cluster", "rotate-ca", "--abort")
    wait_until(lambda: root_of(first).rotation is None, "the rotation is aborted")
    assert root_of(first).ca_cert == old
    first.swarmctl("cluster", "rotate-ca")
    wait_until(lambda: root_of(first).rotation is not None, "a second rotation has started")
    rotation = root_of(first).rotation
    first.swarmctl("cluster", "rotate-ca")
    wait_until(lambda: root_of(first).rotation not in {None, rotation}, "a third rotation replaces the second")
    leader = swarm.leader()
    leader.swarmctl("node", "demote", leader.name)
    other = second if leader is first else first
    wait_until(lambda: swarm.leader() is other, "another manager leads")

    offline.start()
    wait_until(lambda: is_rotated(other, old), "the rotation completes after the last node returns", ROTATION_TIMEOUT_S)
    root = root_of(other).ca_cert
    wait_until(lambda: all_trust(nodes, root), "every node trusts the new root", 20)
    wait_until(lambda: list_ready_hostnames(other) == names, "every node has registered with the new leader")


def test_node_offline_during_rotation_adopts_new_root_on_return(swarm: Swarm) -> None:
    first = swarm.start("n1")
    offline = swarm.join("n2")
    wait_until(lambda: list_ready_hostnames(first) == {"n1", "n2"}, "both nodes are ready")
    old_roots = roots_on_disk(offline)
    first.swarmctl("cluster", "rotate-ca")
    old = old_roots
    wait_until(lambda: is_rotated(first, old), "the root is rotated", ROTATION_TIMEOUT_S)
    wait_until(lambda: all_trust([first, offline], root_of(first).ca_cert), "both nodes trust the new root", 20)
    offline.stop()
    # Simulate a node that was disconnected between its confirmation and the end of the rotation.
    (offline.state_dir / "certificates" / "swarm-root-ca.crt").write_bytes(old_roots)
    offline.start()
    wait_until(lambda: list_ready_hostnames(first) == {"n1", "n2"}, "the node has rejoined")
    wait_until(lambda: roots_on_disk(offline) == root_of(first).ca_cert, "the offline node trusts the new root")
