"""Tests DNS resolution for tasks on different overlay networks."""

from __future__ import annotations

import struct
from ipaddress import ip_address

from swarmbus.kit.messages import dns
from swarmbus.kit.messages.overlay import OverlayNetwork, OverlayService, OverlayTask, SubnetPlan
from swarmbus.kit.model.ids import NetworkId, NodeId, ServiceId, TaskId
from swarmbus.kit.model.objects import NetworkAddresses
from swarmbus.overlay.core.dns_records import ClusterDnsRecords, may_be_cluster_name

BACK, FRONT = NetworkId("back"), NetworkId("front")
NETWORKS = {
    BACK: OverlayNetwork(
        id=BACK,
        name="Shop_back",
        subnets=(
            SubnetPlan(subnet="10.0.0.0/24", gateway="10.0.0.1", router="10.0.0.254"),
            SubnetPlan(subnet="fd05::/64", gateway="fd05::1", router="fd05::fffe"),
        ),
    ),
    FRONT: OverlayNetwork(
        id=FRONT, subnets=(SubnetPlan(subnet="10.0.1.0/24", gateway="10.0.1.1", router="10.0.1.254"),)
    ),
}


def task(name: str, *names: str, **addresses_by_network: tuple[str, ...]) -> OverlayTask:
    networks = tuple(
        NetworkAddresses(network_id=NetworkId(each), addresses=found) for each, found in addresses_by_network.items()
    )
    service, slot, _ = names[0].split(".")
    return OverlayTask(
        id=TaskId(name),
        node_id=NodeId("n"),
        networks=networks,
        names=names,
        service_id=ServiceId(service),
        slot=int(slot),
    )


def service(network: NetworkId, names: tuple[str, ...], addresses: tuple[str, ...], *tasks: str) -> OverlayService:
    return OverlayService(
        id=ServiceId(names[0]), network_id=network, names=names, addresses=addresses, tasks=tuple(map(TaskId, tasks))
    )


TASKS = (
    task("t1", "web.1.t1", "shared", back=("10.0.0.11", "fd05::11"), front=("10.0.1.11",)),
    task("t2", "web.2.t2", "shared", back=("10.0.0.12", "fd05::12")),
    task("t3", "cache.1.t3", back=("10.0.0.13",)),
    task("t4", "idle.1.t4", back=("10.0.0.14",)),
    task("t5", "taken.1.t5", back=("10.0.0.15",)),
)
SERVICES = (
    service(BACK, ("web", "Store"), ("10.0.0.2", "fd05::2"), "t1", "t2"),
    service(BACK, ("cache", "store"), ("10.0.0.3",), "t3"),
    service(BACK, ("idle",), ("10.0.0.4",)),
    service(BACK, ("taken", "web.7"), ("10.0.0.5",)),
    service(BACK, ("other", "taken.1"), ("10.0.0.6",)),
    service(FRONT, ("web",), (), "t1"),
    service(FRONT, ("empty",), ()),
)
NAMES = ClusterDnsRecords(
    NETWORKS, {each.id: each for each in TASKS}, SERVICES, {TaskId("t1"): ("c0ffee",)}, is_complete=True
)


def resolve(name: str, kind: int = dns.A, on: tuple[NetworkId, ...] = (BACK,)) -> tuple[int, set[str]] | None:
    """Return the response code and records, or None if the query would be forwarded upstream."""
    query = (
        struct.pack("!6H", 7, 0x0100, 1, 0, 0, 0) + dns.pack_name(tuple(name.split("."))) + struct.pack("!HH", kind, 1)
    )
    response = NAMES.resolve(dns.parse_query(query), on, lambda _: None, is_stream=False)
    if response is None:
        return None
    offset, found = len(query), set()
    for _ in range(struct.unpack_from("!H", response, 6)[0]):
        size = struct.unpack_from("!H", response, offset + 10)[0]
        data = response[offset + 12 : offset + 12 + size]
        found.add(".".join(_labels(data)) if kind == dns.PTR else str(ip_address(data)))
        offset += 12 + size
    return response[3] & 15, found


def _labels(data: bytes) -> list[str]:
    return [data[1 : 1 + data[0]].decode(), *_labels(data[1 + data[0] :])] if data[0] else []


def test_service_name_resolves_to_virtual_ip_or_task_addresses() -> None:
    assert resolve("web") == resolve("WEB") == (0, {"10.0.0.2"})
    assert resolve("tasks.web") == (0, {"10.0.0.11", "10.0.0.12"})
    assert resolve("web", on=(FRONT,)) == resolve("tasks.web", on=(FRONT,)) == (0, {"10.0.1.11"})


def test_service_without_tasks_still_resolves() -> None:
    assert resolve("idle") == (0, {"10.0.0.4"})
    assert resolve("tasks.idle") == resolve("empty", on=(FRONT,)) == (0, set())


def test_name_can_be_qualified_with_network() -> None:
    """Docker supports this form, and engines return it in reverse lookups."""
    both = (FRONT, BACK)
    assert resolve("web", on=both) == (0, {"10.0.1.11"})
    assert resolve("web.shop_back", on=both) == resolve("web.swarmbus-back") == (0, {"10.0.0.2"})
    assert resolve("tasks.web.shop_back") == (0, {"10.0.0.11", "10.0.0.12"})
    assert resolve("web.1.t1.swarmbus-back") == (0, {"10.0.0.11"})
    assert resolve("web.1.shop_back") == (0, {"10.0.0.11"})
    assert resolve("web.shop_back", on=(FRONT,)) is None, "the name must not resolve outside that network"
    assert resolve("nobody.shop_back") is None
    assert may_be_cluster_name(("web", "shop_back"), [NETWORKS[BACK]])
    assert not may_be_cluster_name(("web", "example"), NETWORKS.values())


def test_shared_alias_resolves_to_all_services() -> None:
    assert resolve("store") == (0, {"10.0.0.2", "10.0.0.3"})
    assert resolve("tasks.store") == (0, {"10.0.0.11", "10.0.0.12", "10.0.0.13"})


def test_task_resolves_by_task_name_container_id_and_shared_hostname() -> None:
    assert resolve("web.1.t1") == resolve("c0ffee") == (0, {"10.0.0.11"})
    assert resolve("shared") == (0, {"10.0.0.11", "10.0.0.12"})


def test_slot_dns_name_works_with_every_name_and_alias_of_service() -> None:
    assert resolve("web.1") == (0, {"10.0.0.11"})
    assert resolve("web.2") == (0, {"10.0.0.12"})
    assert resolve("web.1", dns.AAAA) == (0, {"fd05::11"})
    assert resolve("web.1", on=(FRONT,)) == (0, {"10.0.1.11"})
    assert resolve("STORE.1") == (0, {"10.0.0.11", "10.0.0.13"}), "several services share the alias"
    assert resolve("store.1", on=(FRONT,)) is None


def test_slot_name_resolves_before_task_accepts_connections() -> None:
    assert resolve("tasks.idle") == (0, set())
    assert resolve("idle.1") == (0, {"10.0.0.14"})


def test_dns_query_for_slot_without_task_is_not_forwarded_upstream() -> None:
    assert resolve("web.3") == resolve("web.2", on=(FRONT,)) == (0, set())
    assert resolve("nobody.1") is None


def test_alias_takes_precedence_over_slot_name() -> None:
    assert resolve("taken.1") == (0, {"10.0.0.6"})


def test_dns_queries_of_other_record_types_for_cluster_names_are_not_forwarded_upstream() -> None:
    assert resolve("web", dns.AAAA) == (0, {"fd05::2"})
    assert resolve("cache", dns.AAAA) == resolve("web", dns.SRV) == (0, set())


def test_reverse_lookup_of_cluster_address_is_not_forwarded() -> None:
    assert resolve("11.0.0.10.in-addr.arpa", dns.PTR) == (0, {"web.1.t1"})
    assert resolve("2.0.0.10.in-addr.arpa", dns.PTR) == (0, {"web"})
    assert resolve(ip_address("fd05::12").reverse_pointer, dns.PTR) == (0, {"web.2.t2"})
    assert resolve("99.0.0.10.in-addr.arpa", dns.PTR) == (dns.NXDOMAIN, set())
    assert resolve("11.1.0.10.in-addr.arpa", dns.PTR) == (dns.NXDOMAIN, set()), (
        "an address on a network that the client is not on must not resolve"
    )
    assert resolve("1.1.168.192.in-addr.arpa", dns.PTR) is None


def test_dns_queries_for_unknown_names_or_unattached_networks_are_forwarded_upstream() -> None:
    assert resolve("cache", on=(FRONT,)) is None
    assert resolve("example.org") is None


def test_name_on_several_networks_resolves_on_first_attached_network() -> None:
    assert resolve("web", on=(FRONT, BACK)) == (0, {"10.0.1.11"})
    assert resolve("web", on=(BACK, FRONT)) == (0, {"10.0.0.2"})
    assert resolve("cache", on=(FRONT, BACK)) == (0, {"10.0.0.3"})
