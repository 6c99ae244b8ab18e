"""Workers behind NAT: from the leader's labels and overlay table to each node's kernel state."""

from __future__ import annotations

from itertools import count

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.routing.overlay_table import OverlayTableBuilder
from swarmbus.dispatcher.core.routing.sites import RELAY_GRACE_S, SiteLoop
from swarmbus.features.recovery.core.plan_placement import inherit_labels
from swarmbus.kit.messages.overlay import WatchOverlays
from swarmbus.kit.model.networking.ip_addresses import is_namespace_address
from swarmbus.kit.model.networking.ip_addresses import overlay_namespace_address as address_of
from swarmbus.kit.model.networking.sites import RELAY_LABEL, SITE_LABEL, find_relay, get_site
from swarmbus.kit.model.objects import NodeStatus
from swarmbus.kit.model.specs import Annotations, NodeSpec
from swarmbus.kit.model.states import NodeState, Role
from swarmbus.kit.model.typed_data.node_reports import CAPABILITIES
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import Transaction, build_remove_op, build_update_op, create
from swarmbus.overlay.core.kernel_state import LEARNED, SITE_TUNNEL, TUNNEL, KernelState, diff_kernel_states
from swarmbus.overlay.core.known_networks import KnownNetworks
from swarmbus.overlay.core.site_health import FAILURES_MAX, SiteHealth
from tests.support.simulated.convergence import a_node

HOMES = {"a1": "a", "a2": "a", "b1": "b"}


def key_of(name):
    return name.encode().ljust(32)


def build_node(name, labels=None, addr=""):
    node = a_node(name, role=Role.MANAGER if name[0] == "m" else Role.WORKER)
    return replace(
        node,
        spec=NodeSpec(annotations=Annotations(labels=labels or {})),
        description=CAPABILITIES.add(node.description, frozenset(NodeCapability)),
        status=replace(node.status, addr=addr or f"10.0.{ord(name[0])}.{name[1]}"),
    )


class Cluster:
    def __init__(self, sites=HOMES):
        self.store, self.view, self.numbers, self.loop = StoreState(), StoreState(), count(1), SiteLoop()
        self.builder = OverlayTableBuilder(self.view)
        homes = (build_node(name, {SITE_LABEL: site}) for name, site in sites.items())
        self.write(*map(create, (build_node("m1"), build_node("m2"), *homes)))
        self.register(*self.view.nodes)

    def write(self, *ops, now=100.0):
        while ops:
            _, changes = self.store.apply(Transaction(client="t", sequence=next(self.numbers), at=now, ops=ops))
            events = self.view.apply_committed_changes(self.store.version, changes, now)
            for event in events:
                self.builder.on_store_event(event)
            ops = self.plan([key for each in events for key in self.loop.on_store_event(self.view, each)], now)

    def plan(self, keys, now=100.0):
        steps = self.loop.plan(self.view, keys, now).steps if keys else ()
        return tuple(build_update_op(node) for step in steps for node in step.puts)

    def set_state(self, name, state):
        node = self.view.nodes[name]
        self.write(build_update_op(replace(node, status=NodeStatus(state=state, addr=node.status.addr, since=100.0))))

    def detect(self, name, addr, observed):
        self.write(create(build_node(name, addr=addr)))
        self.loop.observed[name] = observed
        self.loop.unreachable.add(name)
        self.write(*self.plan([name]))
        return get_site(self.view.nodes[name])

    def register(self, *names):
        for name in names:
            endpoint = WatchOverlays(public_key=key_of(name), port=4245, tunnel="wireguard-go")
            self.builder.set_tunnel_endpoint(self.view, name, endpoint)

    def table(self, name):
        self.builder.refresh(self.view)
        known = KnownNetworks(name)
        known.apply(self.builder.build_full_table(self.builder.get_node_networks(name)))
        return known

    def kernel(self, name, held=None):
        return self.table(name).compute_desired_kernel_state(held or KernelState())

    @property
    def relay(self):
        return getattr(find_relay(self.view.nodes.values()), "id", None)


def test_worker_uses_relay_only_for_other_sites():
    state = Cluster().kernel("a1")
    peers = {"m1": "m1", "m2": "m2", "a2": "a2", "b1": "m1"}
    assert state.allowed == {address_of(node): key_of(peer) for node, peer in peers.items()}
    assert state.routes == {address_of(node): TUNNEL if node == "a2" else SITE_TUNNEL for node in peers}
    assert key_of("b1") not in state.ends


def test_reachable_node_learns_endpoints_and_keeps_userspace_tunnel_off_direct_path():
    state = Cluster().kernel("m2")
    assert {state.ends[key_of(name)] for name in HOMES} == {LEARNED}
    assert set(state.routes) == set(map(address_of, HOMES))


@pytest.mark.parametrize("name", ["m1", "m2", "a1", "b1"])
def test_new_leader_changes_nothing_before_other_nodes_register(name):
    cluster = Cluster()
    held = cluster.kernel(name)
    cluster.builder = OverlayTableBuilder(cluster.view)
    cluster.register(name)
    after = cluster.kernel(name, held)
    assert (after.routes, after.allowed) == (held.routes, held.allowed)
    assert not diff_kernel_states(held, after).ends


def test_silent_relay_is_replaced_permanently_without_resetting_flows():
    cluster = Cluster()
    held = cluster.kernel("a1")
    cluster.set_state("m1", NodeState.UNKNOWN)
    assert cluster.relay == "m1"
    ((key, due),) = cluster.loop.plan(cluster.view, cluster.loop.load(cluster.view), 100.0).wakes.items()
    assert due == 100.0 + RELAY_GRACE_S
    cluster.write(*cluster.plan([key], due))
    cluster.set_state("m1", NodeState.READY)
    step = diff_kernel_states(held, cluster.kernel("a1", held))
    assert (cluster.relay, step.allowed, step.redirected) == ("m2", {address_of("b1"): key_of("m2")}, ())


def test_worker_cannot_be_relay():
    cluster, worker = Cluster(), build_node("w1", {RELAY_LABEL: "true"})
    assert find_relay([worker]) is None, "the overlay table is built before the loop removes the label"
    cluster.write(create(worker))
    assert (cluster.relay, cluster.view.nodes["w1"].spec.annotations.labels) == ("m1", {})


def test_removing_last_site_removes_relay_and_peers():
    cluster = Cluster({"a1": "a"})
    held = cluster.kernel("m1")
    assert held.routes
    cluster.write(build_remove_op(cluster.view.nodes["a1"]))
    after = cluster.kernel("m1", held)
    assert (cluster.relay, after.routes, after.ends) == (None, {}, {})


def test_workers_with_one_public_address_share_site_unless_private_addresses_repeat():
    cluster = Cluster({"a1": "attic"})
    cluster.loop.observed["a1"] = "192.0.2.1"
    assert cluster.detect("w1", "10.1.0.2", "192.0.2.1") == "attic"
    assert cluster.detect("w2", "10.1.0.2", "192.0.2.2") == "192.0.2.2"
    assert cluster.detect("w3", "10.1.0.2", "192.0.2.2") == "w3"
    assert cluster.detect("w4", "192.0.2.4", "192.0.2.4") == cluster.detect("m3", "10.1.0.3", "192.0.2.1") == ""


def test_report_lists_node_only_after_consecutive_failures():
    cluster, health = Cluster(), SiteHealth("a1")
    table = cluster.table("a1")
    assert not SiteHealth("m1").list_targets(table.nodes)
    for number in range(FAILURES_MAX):
        assert not health.build_report(table, {}, 4245).unreachable
        health.record_round({"m1": False, "b1": False, "a2": number == 1})
    assert health.build_report(table, {}, 4245).unreachable == ("m1", "b1")


def test_report_names_colliding_namespace_address():
    table = Cluster().table("a1")
    assert not SiteHealth("a1").build_report(table, {}, 4245).has_address_conflict
    table.apply(replace(table.export_table(), full=False, nodes=(replace(table.nodes["b1"], room=address_of("a1")),)))
    assert SiteHealth("a1").build_report(table, {}, 4245).has_address_conflict


def test_host_address_in_namespace_range_is_not_tunneled():
    assert is_namespace_address("241.132.72.214:4240", "a1")  # Every release must derive the same address.
    assert not is_namespace_address("240.0.0.7:4240", "a1")


def test_worker_without_overlay_support_keeps_direct_path_despite_site():
    cluster = Cluster()
    cluster.write(create(replace(build_node("w1", {SITE_LABEL: "w"}), description=a_node("w1").description)))
    endpoint = WatchOverlays(public_key=key_of("w1"), port=4245, tunnel="wireguard")
    cluster.builder.set_tunnel_endpoint(cluster.view, "w1", endpoint)
    assert cluster.kernel("a1").allowed[address_of("w1")] == key_of("w1")


def test_recovered_node_inherits_neither_site_nor_relay():
    lost = [build_node("a1", {SITE_LABEL: "a", "disk": "ssd"}), build_node("m1", {RELAY_LABEL: "true"})]
    (node,), _ = inherit_labels([], lost, [build_node("w1")])
    assert node.spec.annotations.labels == {"disk": "ssd"}
