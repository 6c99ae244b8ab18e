"""Compares swarmbus's Docker API responses with recorded ones from Docker, so that Docker Swarm clients find the same
data.

``SWARMBUS_REWRITE_GOLDEN=1`` records the responses again from a real engine in an isolated network.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from docker import APIClient
from msgspec.structs import replace

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import EngineDescription
from swarmbus.kit.model.specs import NodeSpec
from swarmbus.kit.model.states import Role
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from tests.golden.golden import FOLDER, REWRITE
from tests.support.clients.docker_calls import differences, make_sender, run_calls
from tests.support.components.web_harness import WebHarness
from tests.support.hosts.netns import BridgedHosts
from tests.support.hosts.own_network import in_network
from tests.support.simulated.convergence import MemorySwarm
from tests.support.simulated.simulated_control import methods_of
from tests.support.third_party.docker_engine import SwarmEngine

RESPONSES_FILE = FOLDER / "docker" / "answers.json"
ENGINE = "20.10.24+dfsg1"
KNOWN = {
    # components that this test doesn't run: an engine, raft, the ca, and agents
    r"the node is described: (RegistryConfig|Runtimes)\.": "an engine's, which tells them where there is one",
    r"ManagerStatus is not told|TLSInfo": "raft's and the ca's, which are not behind the door in this test",
    r"Status\.(ContainerStatus is not told|Message is)": "an agent's",
    # features that only one of the two has
    r"vxlanid_list|EnableIPv4|AuxiliaryAddresses|DefaultAddrPool": "networks are carried by other means",
    r"ElectionTick": "raft's own measure",
    r"Spec\.Runtime is told": "a task names its driver",
    r"Delay is told: 0|Window is told: 0": "the same as when it is left out",
    r"(Endpoint|Spec\.EndpointSpec) is told: .*\"vip\"": "load balancers look for addresses only where a mode is told",
    r"Warnings is told": "Docker says nothing of what no node has",
    r"Mounts\.Consistency is told": "Docker forgets it; here a service keeps what somebody wrote",
    # rejected requests
    r"Parallelism is 1, not 0": "tasks are replaced one after the other unless somebody asks for all at once",
    r"a field that nobody knows": "a service would run without what somebody asked for",
    r"part of a swarm\. .*`supervisor leave": "the commands are others",
    r"No such container: web; |is in use by service web|port '5005' is already in use by service 'ported', ": "says more",
    r"changed without a version|without an image|a name that cannot be|invalid filter 'foo'": "the same in other words",
}
"""Every known difference, with its reason."""


def record() -> None:
    """Record Docker's responses."""
    with BridgedHosts(1) as cables:
        engine = SwarmEngine(Path(tempfile.mkdtemp(prefix="sbe-")))
        try:
            in_network(cables.namespace(0), engine.start)
            engine.make_image()
            engine.cli("swarm", "init", "--advertise-addr", cables.address(0))
            client = APIClient(f"unix://{engine.socket}", version="1.41")
            responses = dict(run_calls(make_sender(client)))
            client.close()
        finally:
            in_network(cables.namespace(0), engine.stop)
            shutil.rmtree(engine.directory, ignore_errors=True)
    RESPONSES_FILE.parent.mkdir(exist_ok=True)
    RESPONSES_FILE.write_text(json.dumps(responses, indent=1) + "\n")


def make_cluster() -> MemorySwarm:
    """Return a cluster like the recorded one: a single manager with an engine."""
    swarm = MemorySwarm(nodes=0)
    engine = EngineDescription(name="docker", version=ENGINE, plugins=(NodeCapability.OVERLAY,))
    node = swarm.add_node("n1", role=Role.MANAGER, spec=NodeSpec(desired_role=Role.MANAGER))
    swarm.change_node("n1", description=replace(node.description, drivers=("docker",), engine=engine))
    return swarm


@pytest.fixture
def client(tmp_path: Path) -> Iterator[APIClient]:
    swarm = make_cluster()
    web = WebHarness(tmp_path, manager=(NodeId("n1"), lambda bus: methods_of(swarm, bus)), overlay_port=4789)
    made = APIClient(f"unix://{web.docker_socket}", version="1.41")
    yield made
    made.close()
    web.close()


def test_docker_api_responses_match_recorded_docker_responses(client: APIClient) -> None:
    if os.environ.get(REWRITE):
        record()
    ours = dict(run_calls(make_sender(client)))
    found = [
        f"{name}: {each}"
        for name, response in json.loads(RESPONSES_FILE.read_text()).items()
        for each in differences(response, [*ours[name]])
    ]
    unknown = [each for each in found if not any(re.search(pattern, each) for pattern in KNOWN)]
    assert not unknown, "\n".join(unknown)
    assert all(any(re.search(pattern, each) for each in found) for pattern in KNOWN), (
        "some known differences no longer occur"
    )


READERS = {
    "a load balancer that finds services": {
        "/v1.24/version": "ApiVersion Version",
        "/v1.24/services": "ID Spec.Name Spec.Labels.a Spec.EndpointSpec.Mode Endpoint.VirtualIPs.NetworkID"
        " Endpoint.VirtualIPs.Addr",
        '/v1.24/networks?filters={"scope":{"swarm":true}}': "Id Name",
        '/v1.24/tasks?filters={"service":{"web":true},"desired-state":{"running":true}}': "ID Slot NodeID Status.State"
        " NetworksAttachments.Network.ID NetworksAttachments.Addresses",
        "/v1.24/nodes/n1": "Status.Addr",
    },
    "a dashboard": {
        "/v1.37/info": "Swarm.ControlAvailable Swarm.NodeID ServerVersion NCPU MemTotal OSType Plugins.Volume",
        "/v1.37/version": "Components.Name",
        "/v1.37/nodes": "ID Version.Index Spec.Role Spec.Availability Description.Hostname Description.Platform.OS"
        " Description.Resources.NanoCPUs Description.Engine.EngineVersion Description.Engine.Plugins Status.State",
        "/services": "ID Version.Index CreatedAt UpdatedAt Spec.Name Spec.Labels Spec.Mode.Replicated.Replicas"
        " Spec.TaskTemplate.ContainerSpec.Image Spec.TaskTemplate.Networks.Target Endpoint.Ports.PublishedPort",
        "/tasks": "ID CreatedAt UpdatedAt Slot Spec.ContainerSpec.Image Status.State DesiredState ServiceID NodeID",
        "/networks": "Id Name Scope Driver Attachable Internal IPAM Options Ingress Labels",
        "/swarm": "ID JoinTokens.Worker",
        "/volumes": "Volumes",
    },
}


@pytest.mark.parametrize("program", READERS)
def test_docker_api_returns_every_field_that_traefik_and_portainer_read(client: APIClient, program: str) -> None:
    """Covers the requests of Traefik's swarm provider and Portainer, with the API versions that they use."""
    network = client.create_network("back", driver="overlay")["Id"]
    port = {"TargetPort": 80, "PublishedPort": 8080}
    client.create_service(
        {"ContainerSpec": {"Image": "nginx"}, "Networks": [{"Target": network}]},
        name="web",
        labels={"a": "b"},
        endpoint_spec={"Ports": [port]},
    )
    send = make_sender(client)
    for path, fields in READERS[program].items():
        status, response = send("GET", path, None)
        assert status == 200, response
        for field in fields.split():
            assert all(_has_field(response, field.split("."))), f"{path} has no {field}: {response}"


def _has_field(response: Any, names: list[str]) -> Iterator[bool]:
    """Yield whether each object in a response has a field. There must be at least one object."""
    if isinstance(response, list) and names:
        assert response, "the list is empty"
        for each in response:
            yield from _has_field(each, names)
    elif names:
        yield names[0] in response and all(_has_field(response[names[0]], names[1:]))
    else:
        yield response is not None
