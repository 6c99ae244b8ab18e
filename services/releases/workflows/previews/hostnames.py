"""Rejects a second copy of a stack, such as a staging environment, that has the original's hostname."""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace

from swarmbus.kit.errors import InvalidArgument, SwarmError, reject
from swarmbus.kit.messages.deployments import CheckDeploymentRequest
from swarmbus.kit.messages.quotas import PlannedService
from swarmbus.kit.model.networking.ingress import effective_port, list_hostnames
from swarmbus.kit.model.objects import get_stack_name
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    EndpointSpec,
    HttpConfig,
    IngressConfig,
    PortConfig,
    Replicated,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.operations.context import Context
from swarmbus.releases.workflows.previews.previews import build_hostname_problem, find_hostname_conflicts
from swarmbus.spec.stack.file import StackFile


async def check_hostnames(context: Context, file: StackFile) -> None:
    """Raise InvalidArgument if another stack serves one of a file's hostnames. The file needs no build."""
    if not (specs := [each for each in file.services if _list_hosts(each)]):
        return
    services, names = await context.client.services.list(), {each.annotations.name for each in file.services}
    others = [each for each in services if get_stack_name(each) != file.name and each.name not in names]
    reject([*find_hostname_conflicts(file.name, spec, others) for spec in specs])
    if not (await context.client.whoami()).stacks:
        return
    served = {*_list_hosts(each.spec) for each in services}
    for spec in specs:
        for host in (each for each in _list_hosts(spec) if each not in served):
            if await _is_served_by_hidden_stack(context, file.name, host):
                reject([build_hostname_problem(file.name, f"{spec.annotations.name}: ports", host, "another stack")])


def _list_hosts(spec: ServiceSpec) -> list[str]:
    ports = (effective_port(each, spec.annotations.labels) for each in spec.endpoint.ports)
    return [host.lower() for port in ports for host in list_hostnames(port.ingress)]


async def _is_served_by_hidden_stack(context: Context, stack: str, host: str) -> bool:
    """Return whether the leader would reject a service only because it has this hostname."""
    annotations = Annotations(name=f"{stack}_host", labels={STACK_LABEL: stack})
    task = TaskSpec(driver="fake", container=ContainerSpec(image="none"))
    base = ServiceSpec(annotations=annotations, mode=Replicated(replicas=0), task=task)
    with suppress(SwarmError):  # The deployment's own check reports any other problem.
        for hosts in ((), (host,)):
            port = PortConfig(target_port=80, ingress=IngressConfig(http=HttpConfig(hosts=hosts)))
            planned = PlannedService(name=annotations.name, spec=replace(base, endpoint=EndpointSpec(ports=(port,))))
            try:
                await context.client.services.check_deployment(CheckDeploymentRequest(stack=stack, services=(planned,)))
            except InvalidArgument:
                return bool(hosts)
    return False
