"""Tests for overlay network attachments in the drivers that don't use an engine."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from swarmbus.agent.core.ports import PortNeed
from swarmbus.agent.core.task_bundle import Attachment, NodeFacts, TaskBundle, build_bundle
from swarmbus.agent.drivers.api import Unsupported
from swarmbus.agent.drivers.oci import spec as oci_spec
from swarmbus.agent.drivers.process import spec as process_spec
from swarmbus.agent.drivers.task_network import get_task_network_namespace
from swarmbus.agent.drivers.task_ports import ChosenPort, PortRange, build_port_statuses
from swarmbus.kit.messages.overlay import JoinNetworksReply
from swarmbus.kit.model.ids import NetworkId
from swarmbus.kit.model.objects import Network
from swarmbus.kit.model.specs import Annotations, ContainerSpec, DriverConfig, NetworkSpec, Platform
from tests.support.fakes.scripted_dispatcher import NODE, make_spec, make_task


def bundle_on(driver: str, network_driver: str = "overlay", *, namespace: str = "space") -> TaskBundle:
    container = ContainerSpec(image="/" if driver == "oci" else "", command=("/bin/sh",))
    bundle = build_bundle(
        make_task(), make_spec(driver, container=container), NodeFacts(id=NODE, hostname="h", platform=Platform())
    )
    spec = NetworkSpec(annotations=Annotations(name="back"), driver=DriverConfig(name=network_driver))
    attachment = Attachment(network=Network(id=NetworkId("back"), spec=spec), addresses=("fd00::9", "10.0.0.9"))
    return replace(bundle, attachments=(attachment,), overlay=JoinNetworksReply(namespace=namespace))


def test_native_process_joins_network_namespace_before_dropping_privileges() -> None:
    bundle = bundle_on("process")
    process_spec.check_task_supported(bundle, "")
    attachment = get_task_network_namespace(bundle)
    assert attachment is not None
    assert attachment.address == "10.0.0.9", "the task must use the address that the node can route to"
    context = process_spec.PreparedTaskResources(
        task_dir=Path("/"), work_dir=Path("/work"), files={}, network=attachment
    )
    arguments = process_spec.build_taskd_spec(bundle, (), context).network
    assert "--net=/run/netns/space" in arguments
    assert arguments[-1] == "/etc/netns/space/resolv.conf"


def test_oci_container_gets_network_namespace_and_resolv_conf() -> None:
    bundle = bundle_on("oci")
    oci_spec.check_task_supported(bundle)
    config: Any = oci_spec.build_runtime_config(
        bundle, (), root=Path("/root"), cgroup="/g", volumes={}, files={}, started_fifo=Path("/fifo")
    )
    assert {"type": "network", "path": "/run/netns/space"} in config["linux"]["namespaces"]
    resolvers = [each["source"] for each in config["mounts"] if each["destination"] == "/etc/resolv.conf"]
    assert resolvers == ["/etc/netns/space/resolv.conf"]


@pytest.mark.parametrize("driver", ["process", "oci"])
@pytest.mark.parametrize(("network", "namespace"), [("bridge", "space"), ("", "space"), ("overlay", "")])
def test_network_that_requires_docker_engine_is_rejected_and_named_in_error(
    driver: str, network: str, namespace: str
) -> None:
    bundle = bundle_on(driver, network, namespace=namespace)
    with pytest.raises(Unsupported) as raised:
        oci_spec.check_task_supported(bundle) if driver == "oci" else process_spec.check_task_supported(bundle, "")
    assert raised.value.fields == ("networks.back",)


def test_releasing_port_on_overlay_address_does_not_free_same_host_port() -> None:
    ports = PortRange(NODE, "127.0.0.1")
    own = ChosenPort(need=PortNeed(target_port=80), number=ports.choose(PortNeed(target_port=1)), address="10.0.0.9")
    taken = own.number
    ports.release((own,))
    assert ports.choose(PortNeed(target_port=1)) != taken, "another task's port must not be released"
    assert [(each.address, each.port) for each in build_port_statuses((own,))] == [("10.0.0.9", taken)]
