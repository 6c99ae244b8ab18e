"""Tests how a node's DNS server identifies clients, and how it responds before and after it knows them."""

from __future__ import annotations

import random
import struct
from collections import Counter

import pytest

from swarmbus.kit.messages import dns
from swarmbus.kit.messages.overlay import (
    JoinedNetwork,
    JoinNetworks,
    OverlayNetwork,
    OverlayTable,
    OverlayTask,
    SubnetPlan,
)
from swarmbus.kit.model.grouping import release_count
from swarmbus.kit.model.ids import NetworkId, NodeId, TaskId
from swarmbus.kit.model.objects import NetworkAddresses
from swarmbus.overlay.core.known_networks import KnownNetworks
from swarmbus.overlay.shell.dns_server import NameServer, _is_within_client_quota

ME = NodeId("me")
INNER = OverlayNetwork(
    id=NetworkId("inner"),
    subnets=(SubnetPlan(subnet="10.0.0.0/24", gateway="10.0.0.1", router="10.0.0.254"),),
    internal=True,
)
TASK = OverlayTask(
    id=TaskId("t1"),
    node_id=ME,
    networks=(NetworkAddresses(network_id=INNER.id, addresses=("10.0.0.10",)),),
    names=("web",),
)


@pytest.fixture
def known() -> KnownNetworks:
    known = KnownNetworks(ME)
    known.apply(OverlayTable(epoch=1, full=True, networks=(INNER,), tasks=(TASK,)))
    return known


def resolve(server: NameServer, name: str, client_address: str) -> list[bytes]:
    """Send a query, and return the list that receives immediate and later responses."""
    query = struct.pack("!6H", 7, 0x0100, 1, 0, 0, 0) + dns.pack_name((name,)) + struct.pack("!HH", dns.A, 1)
    responses: list[bytes] = []
    server.handle_udp_query(query, client_address, responses.append)
    return responses


def test_one_task_cannot_exhaust_dns_capacity() -> None:
    taken: Counter[str] = Counter({"a": 64, "b": 3})
    assert not _is_within_client_quota(taken, "a", 512)
    assert _is_within_client_quota(taken, "b", 512)
    release_count(taken, "a")
    assert _is_within_client_quota(taken, "a", 512)
    assert not _is_within_client_quota(Counter({"a": 60, "b": 4}), "c", 64), "all capacity is in use"


def response_code(server: NameServer, name: str, client_address: str) -> int:
    """Return the response code of a query that is resolved immediately."""
    return resolve(server, name, client_address)[0][3] & 15


def test_dns_query_waits_until_leader_sends_first_overlay_table(known: KnownNetworks) -> None:
    server, joined_only = NameServer(known.find_task_by_address, random.Random(1)), KnownNetworks(ME)
    joined_only.add_local_task(
        JoinNetworks(task_id=TASK.id, networks=(JoinedNetwork(network=INNER, addresses=("10.0.0.10",)),))
    )
    early, unknown_client = resolve(server, "web", "10.0.0.10"), resolve(server, "web", "10.0.0.77")
    server.apply(joined_only.names())
    assert not early, "the query must wait, because only the querying task is known"
    assert not unknown_client, "the query must wait, because the client may still be reported"
    server.apply(known.names())
    assert [responses[3] & 15 for responses in early] == [dns.NOERROR]
    assert [responses[3] & 15 for responses in unknown_client] == [dns.REFUSED]
    assert response_code(server, "web", "10.0.0.10") == dns.NOERROR


def test_external_names_are_not_forwarded_for_internal_networks(known: KnownNetworks) -> None:
    server = NameServer(known.find_task_by_address, random.Random(1))
    server.apply(known.names())
    assert response_code(server, "example", "10.0.0.10") == dns.NXDOMAIN


def test_dns_server_prefers_task_info_from_local_agent_over_leader(known: KnownNetworks) -> None:
    client = known.find_task_by_address("10.0.0.10")
    assert client is not None
    assert (client.task_id, client.name_servers) == (TASK.id, ())
    joined = JoinNetworks(
        task_id=TASK.id, networks=(JoinedNetwork(network=INNER, addresses=("10.0.0.10",)),), name_servers=("192.0.2.1",)
    )
    known.add_local_task(joined)
    assert known.find_task_by_address("10.0.0.10") == joined
    assert known.find_task_by_address("10.0.0.11") is None
