"""Compares the nodes of Docker Swarm with those of this cluster before a migration. Does no I/O.

A difference doesn't prevent the migration, because the user may want it.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator, Mapping

from swarmbus.features.swarm_migration.core.docker_objects import DockerNode, DockerSwarmState
from swarmbus.features.swarm_migration.core.steps import Difference
from swarmbus.kit.model.liveness import is_node_ready
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import PublishMode, Role
from swarmbus.kit.model.workloads.constraints import NODE_LABELS, parse_constraints

_LOOPBACK = ("127.", "::1")


def compare_nodes(
    docker: DockerSwarmState, nodes: Collection[Node], specs: Collection[ServiceSpec]
) -> list[Difference]:
    """Return the differences that make the cluster less resilient, or that place the services elsewhere."""
    by_state = sorted(nodes, key=is_node_ready)
    joined = {each.description.hostname: each for each in by_state}
    # A host that has joined Docker Swarm again leaves a node that is down.
    ordered = sorted(docker.nodes, key=lambda each: each.is_ready)
    hosts = dict(sorted({each.hostname: each for each in ordered}.items()))
    keys = {each.key for spec in specs for each in parse_constraints(spec.task.placement.constraints)}
    keys |= {each.descriptor for spec in specs for each in spec.task.placement.preferences}
    differences = list(_compare_roles(hosts, joined, is_constrained="node.role" in map(str.lower, keys)))
    has_ports = any(port.publish_mode is PublishMode.INGRESS for spec in specs for port in spec.endpoint.ports)
    for name, host in hosts.items():
        if name not in joined:
            differences.append(_describe_missing_node(name, host))
        else:
            differences += _compare_node(name, host, joined[name], keys)
            if has_ports:
                differences += _compare_addresses(name, host, joined[name])
    return differences


def _compare_roles(
    hosts: Mapping[str, DockerNode], joined: Mapping[str, Node], *, is_constrained: bool
) -> Iterator[Difference]:
    before = {name for name, each in hosts.items() if each.is_manager}
    after = {name for name, each in joined.items() if each.spec.desired_role is Role.MANAGER}
    workers = sorted(before & joined.keys() - after)
    promote = (f"swarmctl node promote {' '.join(workers)}",) if workers else ()
    if len(after) < len(before):
        text = f"Docker Swarm has {len(before)} managers, but this cluster has {len(after)}"
        is_weaker = (len(after) - 1) // 2 < (len(before) - 1) // 2
        yield Difference(text + (", so it tolerates fewer failures" if is_weaker else ""), promote)
    elif is_constrained and workers:
        yield Difference(
            f"a constraint uses node.role, and Docker Swarm has other managers: {', '.join(workers)}", promote
        )
    if is_constrained and before and (extra := sorted(after & hosts.keys() - before)):
        text = f"a constraint uses node.role, and these managers are workers in Docker Swarm: {', '.join(extra)}"
        yield Difference(text, (f"swarmctl node demote {' '.join(extra)}",))


def _describe_missing_node(name: str, host: DockerNode) -> Difference:
    text = f"host {name} has not joined this cluster, so it will not run the stack or serve its ports"
    commands = [f"swarmctl node add{' --role manager' if host.is_manager else ''} root@{host.address or name}"]
    if not host.is_active:
        commands.append(f"swarmctl node update --availability {host.availability} {name}")
    return Difference(text + ("" if host.is_ready else "; it is down in Docker Swarm"), tuple(commands))


def _compare_addresses(name: str, host: DockerNode, node: Node) -> Iterator[Difference]:
    before, after = host.address, node.status.addr
    if before and after.startswith(_LOOPBACK) and not before.startswith(_LOOPBACK):
        yield Difference(
            f"node {name} has the address {after}, so other hosts could not reach the stack's ports there; "
            "give it an address with --listen-remote-api"
        )


def _compare_node(name: str, host: DockerNode, node: Node, keys: Collection[str]) -> Iterator[Difference]:
    before, after = host.availability, node.spec.availability.name.lower()
    if before != after:
        text = f"node {name} has the availability {before} in Docker Swarm, but {after} here"
        yield Difference(text, (f"swarmctl node update --availability {before} {name}",))
    if host.is_ready:
        if not is_node_ready(node):
            yield Difference(f"node {name} is ready in Docker Swarm, but not here", (f"swarmctl why {name}",))
        elif "docker" not in node.description.drivers:
            yield Difference(f"node {name} cannot use its Docker engine; run `supervisor doctor` on that host")
    wanted, labels = host.labels, node.spec.annotations.labels
    # The migration copies the labels that a node lacks.
    for key in sorted(
        {each[len(NODE_LABELS) :] for each in keys if each.lower().startswith(NODE_LABELS)} & labels.keys()
    ):
        if wanted.get(key, "").lower() != labels[key].lower():
            theirs = f"{key}={wanted[key]}" if key in wanted else "no such label"
            text = (
                f"node {name} has {key}={labels[key]} here, but {theirs} in Docker Swarm, and placement depends on it"
            )
            flag = f"--label-add {shlex.quote(theirs)}" if key in wanted else f"--label-rm {key}"
            yield Difference(text, (f"swarmctl node update {flag} {name}",))
