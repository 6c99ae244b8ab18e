"""Tests that a task with a runtime image is placed only on a node that can install runtimes."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.agent.core.node_description import DriverFacts, HostFacts, describe_node
from swarmbus.kit.model.specs import Annotations, ContainerSpec, Replicated, ServiceSpec, TaskSpec
from tests.support.simulated.convergence import MemorySwarm


def test_runtime_tasks_avoid_nodes_without_glibc() -> None:
    swarm, drivers = MemorySwarm(0), {"process": DriverFacts()}
    host = HostFacts(hostname="n", architecture="x86_64", os="linux", nano_cpus=1, memory_bytes=1, glibc="2.36")
    description = describe_node(host, (), drivers)
    swarm.add_node("new", description=description)
    swarm.add_node("musl", description=describe_node(replace(host, glibc=""), (), drivers))
    container = ContainerSpec(image=f"127.0.0.1:4250/swarmbus-runtimes/tools:1@sha256:{'0' * 64}", command=("true",))
    task = TaskSpec(driver="process", container=container)
    swarm.create_service(ServiceSpec(annotations=Annotations(name="web"), mode=Replicated(replicas=3), task=task))
    swarm.settle()
    assert [each.node_id for each in swarm.running()] == ["new"] * 3
