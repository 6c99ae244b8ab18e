"""A stack can't take over another stack's DNS names: from the leader's table to the name server's response."""

from __future__ import annotations

import random
import struct
from ipaddress import ip_address
from pathlib import Path

import pytest

from swarmbus.dispatcher.core.routing.overlay_table import OverlayTableBuilder
from swarmbus.dispatcher.core.versions.specs import build_spec_version
from swarmbus.kit.messages import dns
from swarmbus.kit.messages.overlay import JoinNetworks
from swarmbus.kit.model.ids import NetworkId, NodeId, ServiceId, TaskId
from swarmbus.kit.model.objects import Network, NetworkAddresses, Service, Task, TaskStatus
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    DriverConfig,
    NetworkAttachmentConfig,
    NetworkSpec,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import Op, Transaction, create
from swarmbus.overlay.core.known_networks import KnownNetworks
from swarmbus.overlay.shell.dns_server import NameServer
from tests.support.simulated.convergence import a_node

NODE = NodeId("n1")
NETWORKS = ("proxy", "shop_default", "backend")


def annotations(name: str) -> Annotations:
    stack, separator, _ = name.partition("_")
    return Annotations(name=name, labels={STACK_LABEL: stack} if separator else {})


class Cluster:
    """Services with one task each. A name's prefix before an underscore is its stack."""

    def __init__(self) -> None:
        overlay = DriverConfig(name="overlay")
        specs = {name: NetworkSpec(annotations=annotations(name), driver=overlay) for name in NETWORKS}
        self._ops: list[Op] = [create(Network(id=NetworkId(name), spec=spec)) for name, spec in specs.items()]
        self._ops.append(create(a_node(NODE)))
        self._services: dict[str, str] = {}

    def add(self, name: str, *networks: str, alias: str = "", hostname: str = "", slot: int = 1) -> None:
        aliases = (alias,) if alias else ()
        attachments = tuple(NetworkAttachmentConfig(target=NetworkId(each), aliases=aliases) for each in networks)
        template = TaskSpec(container=ContainerSpec(hostname=hostname), networks=attachments)
        spec = ServiceSpec(annotations=annotations(name), task=template)
        service = Service(id=ServiceId(name), spec=spec, spec_version=1)
        addresses = {each: f"10.0.{NETWORKS.index(each)}.{len(self._ops)}" for each in networks}
        task = Task(
            id=TaskId(f"task-{name}"),
            service_id=service.id,
            spec_version=1,
            slot=slot,
            node_id=NODE,
            desired_state=TaskState.RUNNING,
            status=TaskStatus(state=TaskState.RUNNING),
            networks=tuple(NetworkAddresses(network_id=NetworkId(k), addresses=(v,)) for k, v in addresses.items()),
        )
        self._ops += map(create, (service, build_spec_version(service), task))
        self._services |= dict.fromkeys(addresses.values(), name)

    def resolve(self, client: str, name: str) -> set[str]:
        """Return the services whose addresses a service's task receives for a name."""
        state = StoreState()
        state.apply(Transaction(client="test", sequence=1, at=1.0, ops=tuple(self._ops)))
        known = KnownNetworks(NODE)
        known.apply(OverlayTableBuilder(state).build_full_table(frozenset(map(NetworkId, NETWORKS))))
        server = NameServer(known.find_task_by_address, random.Random(1))
        server.apply(known.names())
        query = struct.pack("!6H", 7, 0x0100, 1, 0, 0, 0) + dns.pack_name(tuple(name.split("."))) + b"\0\1\0\1"
        responses: list[bytes] = []
        source = next(address for address, service in self._services.items() if service == client)
        server.handle_udp_query(query, source, responses.append)
        (response,) = responses
        starts = (len(query) + 16 * index + 12 for index in range(struct.unpack_from("!H", response, 6)[0]))
        return {self._services[str(ip_address(response[start : start + 4]))] for start in starts}


@pytest.mark.parametrize("name", ["db", "DB", "tasks.db", "db.1", "db.shop_default", "shop_db", "shop_db.1"])
@pytest.mark.parametrize("field", ["alias", "hostname"])
def test_dns_prefers_own_stack_even_when_shared_network_is_listed_first(name: str, field: str) -> None:
    cluster = Cluster()
    cluster.add("shop_web", "proxy", "shop_default")
    cluster.add("shop_db", "shop_default", alias="db")
    cluster.add("site_thief", "proxy", **{field: name})
    cluster.add("site_db", "proxy", alias="db")
    assert cluster.resolve("shop_web", name) == {"shop_db"}


def test_dns_prefers_own_stack_among_services_on_shared_network() -> None:
    cluster = Cluster()
    cluster.add("shop_web", "proxy")
    cluster.add("shop_db", "proxy", alias="db", hostname="db-{{.Task.Slot}}")
    cluster.add("site_db", "proxy", alias="db")
    cluster.add("site_thief", "proxy", alias="db-1")
    assert cluster.resolve("shop_web", "db") == cluster.resolve("shop_web", "db-1") == {"shop_db"}
    assert cluster.resolve("site_thief", "db") == {"site_db"}


def test_dns_query_for_slot_without_task_does_not_resolve_to_other_stack() -> None:
    cluster = Cluster()
    cluster.add("shop_web", "proxy", "shop_default")
    cluster.add("shop_db", "shop_default", alias="db")
    cluster.add("site_db", "proxy", alias="db", slot=2)
    assert cluster.resolve("shop_web", "db.2") == set()


def test_dns_prefers_service_on_own_stack_network_over_same_name_on_shared_network() -> None:
    cluster = Cluster()
    cluster.add("shop_web", "proxy", "shop_default")
    cluster.add("data_main", "shop_default", alias="db")
    cluster.add("site_db", "proxy", alias="db")
    assert cluster.resolve("shop_web", "db") == {"data_main"}


@pytest.mark.parametrize(("name", "network"), [("shop_web", "proxy"), ("redis", "backend")])
def test_dns_prefers_full_service_name_over_alias_from_other_stack(name: str, network: str) -> None:
    cluster = Cluster()
    cluster.add("traefik", "proxy", "backend")
    cluster.add("site_thief", "proxy", alias=name)
    cluster.add(name, network)
    assert cluster.resolve("traefik", name) == cluster.resolve("traefik", f"tasks.{name}") == {name}


def test_aliases_of_other_stacks_resolve_and_can_be_shared() -> None:
    cluster = Cluster()
    cluster.add("edge_proxy", "proxy")
    cluster.add("blue_web", "proxy", alias="web")
    cluster.add("green_web", "proxy", alias="web")
    assert cluster.resolve("edge_proxy", "web") == {"blue_web", "green_web"}


@pytest.mark.parametrize(
    "local", ["127.0.0.1", "127.0.0.53", "0.0.0.0", "::1", "::1%lo", "::ffff:127.0.0.1", "localhost"]
)
def test_task_cannot_choose_host_loopback_as_dns_server(local: str, tmp_path: Path) -> None:
    (tmp_path / "resolv.conf").write_text("nameserver 192.0.2.53\n")

    def servers(*chosen: str) -> tuple[str, ...]:
        task = JoinNetworks(task_id=TaskId("t"), networks=(), name_servers=chosen)
        return NameServer(lambda _: task, random.Random(1), resolv_conf=tmp_path / "resolv.conf")._get_upstream_servers(
            "10.0.0.2"
        )

    assert servers(local, "192.0.2.1") == ("192.0.2.1",)
    assert servers(local) == ("192.0.2.53",)
