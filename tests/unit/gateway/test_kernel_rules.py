"""Tests the nftables rules that route new connections."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from swarmbus.gateway.core.load_balancing.nftables_rules import build_nftables_script, table_name
from swarmbus.kit.messages.routes import Backend, Route
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.specs import IngressConfig
from swarmbus.kit.model.states import BalanceAlgorithm, DataPlane

ALL = ("0.0.0.0", "::")
EMPTY = "table inet swarmbus_n1\ndelete table inet swarmbus_n1\n"


def task(name: str, addr: str = "10.0.0.1", *, node: str = "n1", draining: bool = False) -> Backend:
    return Backend(
        is_private=True,
        task_id=TaskId(name),
        node_id=NodeId(node),
        addr=addr,
        port=20_000 + len(name),
        draining=draining,
    )


def port(*backends: Backend, nodes: tuple[NodeId, ...] | None = None, **ingress: object) -> Route:
    config = IngressConfig(**{"plane": DataPlane.NFT, **ingress})  # type: ignore[arg-type]
    return Route(service_id=ServiceId("s"), published_port=8080, ingress=config, backends=backends, nodes=nodes)


def text(*routes: Route, hosts: Sequence[str] = ALL) -> str:
    return build_nftables_script(routes, "n1", {route.port_key: hosts for route in routes})


def rules(*routes: Route, hosts: Sequence[str] = ALL) -> list[str]:
    return [line.strip() for line in text(*routes, hosts=hosts).splitlines() if " dnat " in line]


def test_new_connections_are_balanced_over_local_tasks() -> None:
    assert rules(port(task("bb"), task("a", "10.0.0.2"))) == [
        "meta nfproto ipv4 fib daddr type local tcp dport 8080 "
        "dnat ip to numgen random mod 2 map { 0 : 10.0.0.1 . 20002, 1 : 10.0.0.2 . 20001 }"
    ]


def test_each_address_family_has_own_rule() -> None:
    found = rules(port(task("a"), task("b", "fd00::1"), algorithm=BalanceAlgorithm.MAGLEV))
    assert [rule.partition("dnat")[2] for rule in found] == [
        " ip to jhash ip saddr mod 1 map { 0 : 10.0.0.1 . 20001 }",
        " ip6 to jhash ip6 saddr mod 1 map { 0 : fd00::1 . 20001 }",
    ]


def test_no_nftables_rule_is_created_for_draining_remote_or_loopback_tasks() -> None:
    left_out = (task("a", draining=True), task("b", node="n2"), task("c", "127.0.0.1"))
    assert text(port(*left_out)) == EMPTY


def test_ports_using_userland_proxy_get_no_nftables_rule() -> None:
    assert text(port(task("a"), plane=DataPlane.USERLAND)) == EMPTY


def test_rules_match_only_gateway_listen_addresses() -> None:
    found = rules(port(task("a")), hosts=("10.0.0.7", "10.0.0.8", "fd00::7"))
    assert [rule.partition(" tcp")[0] for rule in found] == [
        "meta nfproto ipv4 ip daddr { 10.0.0.7, 10.0.0.8 } fib daddr type local"
    ]
    assert rules(port(task("a")), hosts=("fd00::7",)) == []
    assert rules(port(task("a")), hosts=("127.0.0.1",)) == [], "only other hosts' packets reach these rules"
    assert rules(port(task("a")), hosts=()) == [], "a port without listen addresses must have no rules"


def test_rules_are_independent_of_task_order_and_table_name_is_sanitized() -> None:
    one, other = task("a"), task("b", "10.0.0.2")
    assert text(port(one, other)) == text(port(other, one))
    assert table_name("a-b.c;d") == "swarmbus_a_b_c_d"


def test_untrusted_text_cannot_be_injected_into_rule() -> None:
    forged = "fe80::1%x } ; flush ruleset"
    route = port(task("a", "fd00::1"), task("b", forged))
    assert rules(route, hosts=(forged, "2001:0DB8:0::1")) == [
        "meta nfproto ipv6 ip6 daddr { 2001:db8::1 } fib daddr type local tcp dport 8080 "
        "dnat ip6 to numgen random mod 1 map { 0 : fd00::1 . 20001 }"
    ]


def test_port_is_left_to_userland_proxy_during_canary_release() -> None:
    assert text(replace(port(task("a"), replace(task("b"), is_canary=True)), canary_version=2)) == EMPTY
    assert text(replace(port(task("a")), canary_version=2)) == EMPTY
    assert rules(port(task("a"), replace(task("b", draining=True), is_canary=True))) == rules(port(task("a")))


def test_task_port_is_opened_for_unencrypted_mesh_and_discovery() -> None:
    for backend in (replace(task("a"), is_private=False), replace(task("a"), is_discoverable=True)):
        assert "{ tcp . 20001 } fib daddr type local meta mark set" in text(port(backend, plane=DataPlane.USERLAND))
