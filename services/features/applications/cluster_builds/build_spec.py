"""Writes and recognizes the one-off service of a build. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import msgspec

from swarmbus.features.applications.cluster_builds.messages import BuildKind, BuildNeeds
from swarmbus.features.applications.objects import BUILD_LABEL
from swarmbus.kit.model import specs
from swarmbus.kit.model.ids import NetworkId, NodeId
from swarmbus.kit.model.networking.network_rules import OVERLAY
from swarmbus.kit.model.objects import Network, Service, get_stack_name
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import RestartCondition
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.build_tasks import BUILD_OPTION, NODES_OPTION
from swarmbus.kit.model.workloads.confinement import CONFINED
from swarmbus.kit.model.workloads.one_off_tasks import IDLE_COMMAND, ONE_OFF_LABEL
from swarmbus.kit.model.workloads.stack_expiry import EXPIRY_LABEL
from swarmbus.kit.state.view import StoreView

_NETWORK: Final = "swarmbus-builds"


class BuildClaim(Value):
    """The value of a build service's label."""

    owner: str
    """The user who started the build, or empty for the control socket."""
    ticket: str
    node_id: NodeId
    is_trusted: bool
    image_stack: str
    """The stack that the image belongs to, or empty for the cluster's own store."""


def read_claim(annotations: specs.Annotations) -> BuildClaim | None:
    if text := annotations.labels.get(BUILD_LABEL):
        with suppress(msgspec.DecodeError):
            return msgspec.json.decode(text, type=BuildClaim)
    return None


def list_builds(view: StoreView) -> Iterator[tuple[Service, BuildClaim]]:
    return ((each, claim) for each in view.services.values() if (claim := read_claim(each.spec.annotations)))


def find_build_network(view: StoreView) -> Network | None:
    """Return the network that gives builds their addresses. Nodes block the traffic between its tasks."""
    return next((each for each in view.networks.values() if BUILD_LABEL in each.spec.annotations.labels), None)


def create_network_spec(view: StoreView, unique: str) -> specs.NetworkSpec:
    is_taken = any(each.name.lower() == _NETWORK for each in view.networks.values())
    annotations = specs.Annotations(name=f"{_NETWORK}-{unique}" if is_taken else _NETWORK, labels={BUILD_LABEL: ""})
    return specs.NetworkSpec(annotations=annotations, driver=specs.DriverConfig(name=OVERLAY))


def create_build_spec(
    view: StoreView,
    needs: BuildNeeds,
    claim: BuildClaim,
    secrets: tuple[specs.SecretReference, ...],
    network: NetworkId,
    unique: str,
) -> specs.ServiceSpec:
    """Return the spec of a build. ``needs`` has the memory limit that the leader chose."""
    trust = "trusted" if needs.is_trusted else "confined"
    if needs.kind is BuildKind.DOCKERFILE:
        trust = "trusted-root" if needs.is_trusted else "root"
    nodes = " ".join(each.status.addr for each in view.nodes.values() if not each.status.archived)
    task = specs.TaskSpec(
        driver="process",
        driver_options={BUILD_OPTION: f"{needs.stack}.{trust}", NODES_OPTION: nodes},
        resources=specs.ResourceRequirements(limits=specs.Resources(memory_bytes=needs.memory)),
        container=specs.ContainerSpec(command=IDLE_COMMAND, isolation=CONFINED, secrets=secrets, stop_signal="SIGKILL"),
        restart=specs.RestartPolicy(condition=RestartCondition.NONE),
        placement=specs.Placement(constraints=(f"node.id=={claim.node_id}",)),
        networks=(specs.NetworkAttachmentConfig(target=network),),
    )
    name = f"{needs.stack[:48]}_build-{unique[:8]}"
    labels = {STACK_LABEL: needs.stack, ONE_OFF_LABEL: name, BUILD_LABEL: msgspec.json.encode(claim).decode()}
    # A service without the expiry label would make a preview environment permanent.
    own = (each.spec.annotations.labels for each in view.services.values() if get_stack_name(each) == needs.stack)
    labels |= {key: value for each in own for key, value in each.items() if key == EXPIRY_LABEL}
    annotations = specs.Annotations(name=name, labels=labels)
    return specs.ServiceSpec(annotations=annotations, task=task, mode=specs.ReplicatedJob())
