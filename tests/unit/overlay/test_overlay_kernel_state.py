"""Tests that the overlay kernel state converges from any state, without interrupting routes to unchanged tasks."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import fields, replace

from swarmbus.kit.messages.overlay import (
    JoinedNetwork,
    JoinNetworks,
    OverlayNetwork,
    OverlayNode,
    OverlayService,
    OverlayTable,
    OverlayTask,
    SubnetPlan,
)
from swarmbus.kit.model.ids import NetworkId, NodeId, ServiceId, TaskId
from swarmbus.kit.model.objects import NetworkAddresses
from swarmbus.overlay.core.forwarded_ports import ForwardedPort
from swarmbus.overlay.core.kernel_state import (
    TUNNEL,
    KernelState,
    KernelStateDiff,
    diff_kernel_states,
    format_unencrypted_route,
    is_remote_route,
    network_device_name,
)
from swarmbus.overlay.core.known_networks import KnownNetworks, merge_without_removals

ME, NEAR, FAR = NodeId("me"), NodeId("near"), NodeId("far")
NAMESPACE_ADDRESSES = {ME: "240.0.0.1", NEAR: "240.0.0.2", FAR: "240.0.0.3"}
NETWORKS = tuple(
    OverlayNetwork(
        id=NetworkId(f"net{number}"),
        subnets=(SubnetPlan(subnet=f"10.0.{number}.0/24", gateway=f"10.0.{number}.1", router=f"10.0.{number}.254"),),
    )
    for number in range(3)
)


def node(
    name: NodeId, key: int = 0, plain_port: int = 0, *, namespace_address: str = "", is_silent: bool = False
) -> OverlayNode:
    public_key = b"" if is_silent else f"{name}{key}".ljust(32).encode()
    return OverlayNode(
        id=name,
        public_key=public_key,
        addr=f"addr-{name}",
        port=4245,
        plain_port=plain_port,
        room=namespace_address,
        is_namespace_unencrypted=bool(plain_port),
    )


def task(name: str, where: NodeId, host: int, *on: int) -> OverlayTask:
    addresses = tuple(NetworkAddresses(network_id=NETWORKS[each].id, addresses=(f"10.0.{each}.{host}",)) for each in on)
    return OverlayTask(id=TaskId(name), node_id=where, networks=addresses)


def service(name: str, host: int, *tasks: OverlayTask, on: int = 0) -> OverlayService:
    return OverlayService(
        id=ServiceId(name),
        network_id=NETWORKS[on].id,
        names=(name,),
        addresses=(f"10.0.{on}.{host}",),
        tasks=tuple(each.id for each in tasks),
    )


def joined(one: OverlayTask) -> JoinNetworks:
    networks = {each.id: each for each in NETWORKS}
    return JoinNetworks(
        task_id=one.id,
        networks=tuple(
            JoinedNetwork(network=networks[each.network_id], addresses=each.addresses) for each in one.networks
        ),
    )


def table(*rows: object, epoch: int = 1, removed: tuple[str, ...] = (), full: bool = True) -> OverlayTable:
    def of(kind: type) -> tuple[object, ...]:
        return tuple(row for row in rows if isinstance(row, kind))

    return OverlayTable(
        epoch=epoch,
        full=full,
        networks=of(OverlayNetwork),
        nodes=of(OverlayNode),
        tasks=of(OverlayTask),
        services=of(OverlayService),
        removed=removed,
    )


class DryKernel:
    """A fake kernel that applies the parts of a change in order, including cascading deletions."""

    def __init__(self, held: KernelState) -> None:
        self.networks, self.routes, self.ends = dict(held.networks), dict(held.routes), dict(held.ends)
        self.allowed, self.balanced, self.ports = dict(held.allowed), dict(held.balanced), held.ports
        self.is_open, self.current_namespace_address, self.forwarded_ports = (
            held.is_open,
            held.namespace_address,
            held.forwarded_ports,
        )

    def reached(self) -> dict[str, object]:
        """Return the route to each reachable task."""
        found: dict[str, object] = {}
        for address, device in self.routes.items():
            key = self.allowed.get(address)
            if not is_remote_route(device):
                found[address] = device
            elif device != TUNNEL:
                assert self.is_open, "the route uses a device that isn't open"
                found[address] = device
            elif key in self.ends:
                found[address] = (key, self.ends[key])
        return found

    def apply(self, step: KernelStateDiff, unchanged: dict[str, object], namespace_address: str) -> None:
        for part in fields(KernelStateDiff):
            self._do(part.name, getattr(step, part.name))
            self.current_namespace_address = namespace_address
            now = self.reached()
            assert {each: now.get(each) for each in unchanged} == unchanged, f"routes were lost at {part.name}"

    def _do(self, name: str, value: object) -> None:
        if name == "new_networks":
            self.networks.update((each.id, each) for each in value)
        elif name in {"ends", "allowed", "routes", "balanced"}:
            getattr(self, name).update(value)
        elif name in {"opens", "closes"}:
            self.is_open = name == "opens" if value else self.is_open
        elif name == "ports":
            self.ports = self.ports if value is None else value
        elif name == "forwarded_ports":
            self.forwarded_ports = self.forwarded_ports if value is None else value
        elif name not in {"redirected", "new_holders"}:
            collections = {
                "unbalanced": self.balanced,
                "gone_routes": self.routes,
                "gone_ends": self.ends,
                "gone_networks": self.networks,
            }[name]
            for each in value:
                collections.pop(getattr(each, "id", each), None)
            # Removing a peer removes its allowed addresses, and removing a network removes its device.
            self.allowed = {each: key for each, key in self.allowed.items() if key in self.ends}
            ports = {network_device_name(each.id) for each in value} if name == "gone_networks" else set()
            assert not ports & set(self.routes.values())

    def kernel_state(self) -> KernelState:
        # The tunnel retains allowed addresses that have no route. Nothing is sent to them, and their packets are
        # rejected.
        allowed = {each: key for each, key in self.allowed.items() if is_remote_route(self.routes.get(each, ""))}
        return KernelState(
            networks=self.networks,
            routes=self.routes,
            ends=self.ends,
            allowed=allowed,
            balanced=self.balanced,
            ports=self.ports,
            is_open=self.is_open,
            namespace_address=self.current_namespace_address,
            forwarded_ports=self.forwarded_ports,
        )


class RandomCluster:
    """A cluster that changes randomly, and one node's view of it."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.known = KnownNetworks(ME)
        self.tasks: dict[TaskId, OverlayTask] = {}
        self.keys = dict.fromkeys((NEAR, FAR), 0)
        self.number = 0

    def step(self) -> None:
        self.number += 1
        self.rng.choice(
            (
                self._start_task,
                self._start_task,
                self._stop_task,
                self.known.on_leader_changed,
                self._join,
                self._leave,
                self._apply_leader_table,
                self._apply_leader_table,
            )
        )()

    def _start_task(self) -> None:
        taken = {int(each.networks[0].addresses[0].rpartition(".")[2]) for each in self.tasks.values()}
        if free := sorted(set(range(10, 20)) - taken):
            on = self.rng.sample(range(3), self.rng.randint(1, 2))
            made = task(f"t{self.number}", self.rng.choice((ME, NEAR, FAR)), self.rng.choice(free), *on)
            made = replace(made, entrances={self.rng.randint(2000, 2003): 80})
            self.tasks[made.id] = made

    def _stop_task(self) -> None:
        if self.tasks:
            del self.tasks[self.rng.choice(sorted(self.tasks))]

    def _join(self) -> None:
        for each in self.tasks.values():
            if each.node_id == ME:
                self.known.add_local_task(joined(each), {each.networks[0].addresses[0]: f"veth{each.id}"})

    def _leave(self) -> None:
        for each in set(self.known.joined) - set(self.tasks):
            self.known.remove_local_task(each)

    def _apply_leader_table(self) -> None:
        """Apply a table from the leader. A node may have a new key, and some nodes may not have registered yet."""
        self.keys[self.rng.choice((NEAR, NEAR, FAR))] += self.rng.random() < 0.2
        encrypted = self.rng.random() < 0.5
        networks = [replace(each, encrypted=encrypted) for each in NETWORKS]
        names = [name for name in (ME, *self.keys) if self.rng.random() < 0.8]
        ports = {name: 0 if encrypted else self.rng.choice((0, 4246, 4246)) for name in names}
        known_nodes = [
            node(
                name,
                self.keys.get(name, 0),
                port,
                namespace_address=NAMESPACE_ADDRESSES[name],
                is_silent=name != ME and self.rng.random() < 0.2,
            )
            for name, port in ports.items()
        ]
        behind = self.rng.sample(sorted(self.tasks), len(self.tasks) // 2)
        web = service("web", 2, *(self.tasks[each] for each in behind), on=self.rng.randint(0, 2))
        self.known.apply(table(*networks, *known_nodes, *self.tasks.values(), web, epoch=self.number))


@pytest.mark.parametrize("seed", range(12))
def test_kernel_state_converges_without_interrupting_unchanged_tasks(seed: int) -> None:
    cluster, held = RandomCluster(seed), KernelState()
    for _ in range(50):
        cluster.step()
        wanted = cluster.known.compute_desired_kernel_state(held)
        if cluster.known.epoch < 0:
            wanted = merge_without_removals(wanted, held)
        kernel = DryKernel(held)
        before, after = kernel.reached(), DryKernel(wanted).reached()
        unchanged = {each: how for each, how in before.items() if after.get(each) == how}
        step = diff_kernel_states(held, wanted)
        kernel.apply(step, unchanged, wanted.namespace_address)
        assert kernel.kernel_state() == wanted
        kernel.apply(step, unchanged, wanted.namespace_address)
        assert kernel.kernel_state() == wanted, "applying a change twice must be harmless"
        assert not diff_kernel_states(wanted, wanted)
        held = wanted


def test_virtual_ip_excludes_unreachable_tasks() -> None:
    near, unknown = task("t1", NEAR, 11, 0), task("t2", FAR, 12, 0)
    known = KnownNetworks(ME)
    known.apply(table(*NETWORKS, node(NEAR), near, unknown, service("web", 2, near, unknown)))
    assert known.compute_desired_kernel_state(KernelState()).balanced == {"10.0.0.2": ("10.0.0.11",)}


def test_routes_are_kept_while_new_leader_has_no_information_about_nodes_yet() -> None:
    mine, far = task("t1", ME, 10, 0), task("t2", FAR, 12, 0)
    fresh = task("t3", FAR, 13, 0)
    known = KnownNetworks(ME)
    rows = (*NETWORKS, mine, far, service("web", 2, far))
    known.apply(table(*rows, node(ME), node(FAR)))
    held = known.compute_desired_kernel_state(KernelState())
    assert held.routes["10.0.0.12"] == TUNNEL
    known.on_leader_changed()
    known.apply(table(*rows, fresh, node(ME)))
    wanted = known.compute_desired_kernel_state(held)
    assert (wanted.ends, wanted.balanced) == (held.ends, held.balanced)
    assert wanted.allowed["10.0.0.13"] == node(FAR).public_key, (
        "a node's new tasks must use the same route as its other tasks"
    )

    reborn = KnownNetworks(ME)
    assert merge_without_removals(reborn.compute_desired_kernel_state(held), held) == held, (
        "a restarted process must keep the state before any update arrives"
    )
    reborn.apply(table(*rows, node(ME)))
    wanted = reborn.compute_desired_kernel_state(replace_networks(held))
    assert (wanted.ends, wanted.routes) == (held.ends, held.routes), "a restarted process must read the kernel state"


def replace_networks(held: KernelState) -> KernelState:
    """Return a state as it would be read back from the kernel."""
    return KernelState(
        routes=held.routes, ends=held.ends, allowed=held.allowed, balanced=dict.fromkeys(held.balanced, ("",))
    )


def test_task_routes_switch_to_new_tunnel_key_when_node_key_changes() -> None:
    far = task("t1", FAR, 12, 0)
    known = KnownNetworks(ME)
    known.apply(table(*NETWORKS, node(FAR), far))
    held = known.compute_desired_kernel_state(KernelState())
    known.apply(table(node(FAR, key=1), full=False, epoch=2))
    step = diff_kernel_states(held, known.compute_desired_kernel_state(held))
    assert step.allowed == {"10.0.0.12": node(FAR, key=1).public_key}
    assert step.gone_ends == (node(FAR).public_key,)


def test_existing_route_to_local_task_is_kept_until_agent_reports_task() -> None:
    mine = task("t1", ME, 10, 0)
    known = KnownNetworks(ME)
    known.apply(table(*NETWORKS, mine))
    assert known.compute_desired_kernel_state(KernelState()).routes == {
        "10.0.0.10": network_device_name(NETWORKS[0].id)
    }
    alone = KernelState(routes={"10.0.0.10": "t1device"})
    assert known.compute_desired_kernel_state(alone).routes == alone.routes, (
        "the task must keep the route to its own device"
    )


def test_task_reported_by_agent_is_routed_without_leader() -> None:
    mine = task("t1", ME, 10, 0)
    known = KnownNetworks(ME)
    known.add_local_task(joined(mine))
    wanted = known.compute_desired_kernel_state(KernelState())
    assert wanted.routes == {"10.0.0.10": network_device_name(NETWORKS[0].id)}
    assert set(wanted.networks) == {NETWORKS[0].id}
    assert not known.has_task_in_table(mine.id)
    known.apply(table(*NETWORKS, mine))
    assert known.has_task_in_table(mine.id)
    known.apply(table(removed=(mine.id,), full=False, epoch=2))
    assert known.has_tasks, "the task must remain until the agent removes it too"
    known.remove_local_task(mine.id)
    assert not known.has_tasks


def test_udp_flows_are_redirected_when_backends_change() -> None:
    one, other = task("t1", NEAR, 11, 0), task("t2", NEAR, 12, 0)
    known = KnownNetworks(ME)
    known.apply(table(*NETWORKS, node(NEAR), node(FAR), one, other, service("web", 2, one, other), service("db", 3)))
    held = known.compute_desired_kernel_state(KernelState())
    rows = (*NETWORKS, node(NEAR), node(FAR), one, service("web", 2, one))
    known.apply(table(*rows, service("db", 3, one)))
    assert set(diff_kernel_states(held, known.compute_desired_kernel_state(held)).redirected) == {
        "10.0.0.12",
        "10.0.0.3",
    }
    known.apply(table(*rows, replace(other, node_id=FAR), service("db", 3)))
    assert diff_kernel_states(held, known.compute_desired_kernel_state(held)).redirected == ("10.0.0.12",)


def test_unencrypted_path_is_used_only_when_both_nodes_accept_it() -> None:
    near, far = task("t1", NEAR, 11, 0), task("t2", FAR, 12, 0)
    rows = (near, far, service("web", 2, near, far))
    known = KnownNetworks(ME)
    known.apply(table(*NETWORKS, node(ME), node(NEAR), node(FAR), *rows))
    held = known.compute_desired_kernel_state(KernelState())
    plain = tuple(replace(each, encrypted=False) for each in NETWORKS)
    known.apply(table(*plain, node(ME), node(NEAR, plain_port=4246), node(FAR), *rows))
    step = diff_kernel_states(held, held := known.compute_desired_kernel_state(held))
    assert (step.opens, step.routes) == (True, {}), "the node must accept unencrypted packets before advertising that"
    known.apply(table(*plain, node(ME, plain_port=4246), node(NEAR, plain_port=4246), node(FAR), *rows))
    step = diff_kernel_states(held, held := known.compute_desired_kernel_state(held))
    assert step.routes == {"10.0.0.11": format_unencrypted_route("addr-near")}, (
        "the route to a node with an older release must stay encrypted"
    )
    assert not step.redirected, "UDP clients must stay with their task"
    reborn = KnownNetworks(ME)
    assert merge_without_removals(reborn.compute_desired_kernel_state(held), held) == held
    known.apply(table(*NETWORKS, node(ME), node(NEAR), node(FAR), *rows))
    step = diff_kernel_states(held, known.compute_desired_kernel_state(held))
    assert (step.closes, step.routes) == (True, {"10.0.0.11": TUNNEL})


def test_reused_ip_address_is_not_mapped_to_interface_until_new_task_has_one() -> None:
    old, new = task("t1", ME, 10, 0), task("t2", ME, 10, 0)
    known = KnownNetworks(ME)
    known.add_local_task(joined(old), {"10.0.0.10": "veth1"})
    assert known.compute_desired_kernel_state(KernelState()).ports == {"10.0.0.10": "veth1"}
    known.add_local_task(joined(new))
    assert known.compute_desired_kernel_state(KernelState()).ports == {}
    known.add_local_task(joined(new), {"10.0.0.10": "veth2"})
    assert known.compute_desired_kernel_state(KernelState()).ports == {"10.0.0.10": "veth2"}


def test_node_gets_routes_and_forwarded_ports_that_gateway_needs_to_reach_overlay_tasks() -> None:
    mine, far = (replace(task(f"t{name}", name, 11, 0), entrances={2000: 80}) for name in (ME, FAR))
    known = KnownNetworks(ME)
    rows = (*NETWORKS, mine, far)
    known.apply(
        table(
            *rows,
            *(
                node(name, namespace_address=namespace_address)
                for name, namespace_address in NAMESPACE_ADDRESSES.items()
            ),
        )
    )
    held = known.compute_desired_kernel_state(KernelState())
    assert held.forwarded_ports == {2000: ForwardedPort(address="10.0.0.11", port=80, router="10.0.0.254")}
    assert {
        address: held.routes[address] for address in (NAMESPACE_ADDRESSES[NEAR], NAMESPACE_ADDRESSES[FAR])
    } == dict.fromkeys((NAMESPACE_ADDRESSES[NEAR], NAMESPACE_ADDRESSES[FAR]), TUNNEL), (
        "a node without tasks on these networks must also have a route"
    )
    assert held.allowed[NAMESPACE_ADDRESSES[NEAR]] == node(NEAR).public_key

    known.on_leader_changed()
    known.apply(
        table(
            *rows,
            node(NEAR, namespace_address=NAMESPACE_ADDRESSES[NEAR], is_silent=True),
            node(FAR, namespace_address=NAMESPACE_ADDRESSES[FAR]),
        )
    )
    assert known.compute_desired_kernel_state(held) == held, "routes must be kept until nodes report to the new leader"
    known.apply(
        table(
            *rows,
            node(ME, namespace_address=NAMESPACE_ADDRESSES[ME]),
            node(FAR, namespace_address=NAMESPACE_ADDRESSES[FAR]),
        )
    )
    wanted = known.compute_desired_kernel_state(held)
    assert NAMESPACE_ADDRESSES[NEAR] not in wanted.routes, "a removed node must have no route"
    assert not diff_kernel_states(held, wanted).gone_networks


def test_overlay_namespace_address_is_not_routed_when_two_nodes_claim_it() -> None:
    mine, other = (replace(task(f"t{host}", ME, host, 0), entrances={2000: 80}) for host in (11, 12))
    known = KnownNetworks(ME)
    both = (
        node(NEAR, namespace_address=NAMESPACE_ADDRESSES[NEAR]),
        node(FAR, namespace_address=NAMESPACE_ADDRESSES[NEAR]),
    )
    known.apply(table(*NETWORKS, mine, other, node(ME, namespace_address=NAMESPACE_ADDRESSES[ME]), *both))
    wanted = known.compute_desired_kernel_state(KernelState())
    assert NAMESPACE_ADDRESSES[NEAR] not in wanted.routes
    assert not wanted.forwarded_ports, "a port that two tasks claim must not be forwarded"
    taken = OverlayNetwork(id=NetworkId("taken"), subnets=(replace(NETWORKS[0].subnets[0], subnet="240.0.0.0/24"),))
    known.apply(
        table(
            *NETWORKS,
            taken,
            mine,
            node(ME, namespace_address=NAMESPACE_ADDRESSES[ME]),
            node(FAR, namespace_address=NAMESPACE_ADDRESSES[FAR]),
        )
    )
    wanted = known.compute_desired_kernel_state(KernelState())
    assert (wanted.namespace_address, wanted.forwarded_ports) == ("", {})
    assert NAMESPACE_ADDRESSES[FAR] not in wanted.routes


def test_gateway_traffic_stays_encrypted_when_task_networks_are_not() -> None:
    far = task("t1", FAR, 11, 0)
    known = KnownNetworks(ME)
    nodes = [
        node(name, plain_port=4246, namespace_address=namespace_address)
        for name, namespace_address in NAMESPACE_ADDRESSES.items()
    ]
    known.apply(table(*NETWORKS, far, *(replace(each, is_namespace_unencrypted=False) for each in nodes)))
    routes = known.compute_desired_kernel_state(KernelState()).routes
    assert (routes["10.0.0.11"], routes[NAMESPACE_ADDRESSES[FAR]]) == (format_unencrypted_route("addr-far"), TUNNEL)
    known.apply(table(*NETWORKS, far, *nodes))
    assert known.compute_desired_kernel_state(KernelState()).routes[
        NAMESPACE_ADDRESSES[FAR]
    ] == format_unencrypted_route("addr-far")


def test_doctor_checks_only_overlay_peers_that_run_tasks() -> None:
    known = KnownNetworks(ME)
    known.apply(
        table(
            *NETWORKS,
            task("t1", FAR, 11, 0),
            *(
                node(name, namespace_address=namespace_address)
                for name, namespace_address in NAMESPACE_ADDRESSES.items()
            ),
        )
    )
    assert known.get_peer_public_keys() == {node(FAR).public_key}
