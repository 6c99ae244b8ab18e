"""Selects the ports to check when a stack moves between the clusters, and judges their responses. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.features.swarm_migration.core.cluster import Cluster
from swarmbus.features.swarm_migration.core.docker_objects import DockerSwarmState, DockerTaskState, ManagerHost
from swarmbus.features.swarm_migration.core.standby import OldService
from swarmbus.kit.model.ids import ServiceId, TaskId
from swarmbus.kit.model.liveness import is_task_serving
from swarmbus.kit.model.objects import Endpoint, Service
from swarmbus.kit.model.port_responses import HttpResult, Reach
from swarmbus.kit.model.published_addresses import PublishedAddress, list_published_addresses
from swarmbus.kit.model.releases.records import ReleasePlan
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import PublishMode
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.releases.core.rollout.limits import get_deadline, list_checked_ports

HOSTS_MAX: Final = 3
"""The number of hosts on which a port is tried."""


class PortCheck(FrozenStruct):
    """The check of one published port, in either cluster."""

    address: PublishedAddress
    path: str
    """Empty to open only a connection."""
    deadline_s: float
    is_host_port: bool = False
    before: Reach | None = None
    """The port's result before the move, if it is known."""
    was_refused: bool = False
    """Whether this host got no connection to the port in Docker Swarm before the migration either."""
    task_id: TaskId | None = None
    """The task to check, if it runs in this cluster."""
    endpoints: tuple[tuple[str, int], ...] = ()
    """For Docker Swarm, the addresses to try until one accepts the connection."""

    @property
    def key(self) -> tuple[str, int]:
        return self.address.service, self.address.port.published_port

    @property
    def target(self) -> tuple[str, int]:
        """Identifies the port in both clusters, even if it is published under another number."""
        return self.address.service, self.address.port.target_port

    def describe(self, result: HttpResult) -> str:
        return f"{self.address.service} port {self.address.port.published_port}: {result}"


def is_failure(check: PortCheck, result: HttpResult) -> bool:
    """Return whether a result shows that the site is down. A port that never responded may be unused or unreachable."""
    if not result.is_error:
        return False
    if check.before is not None and result.reach < check.before:
        return True
    if check.task_id is not None:  # A migration fails for a host port only if it has made that port worse.
        return False
    # Without the second condition, a timeout or a closed port passes if there is no earlier result, and a return
    # succeeds while the site is down.
    return result.is_server_error or (check.before is None and bool(check.path))


def list_failures(results: Sequence[tuple[PortCheck, HttpResult]]) -> list[tuple[PortCheck, HttpResult]]:
    """Return the results that show that the site is down.

    A port in Docker Swarm without an earlier result counts as unused only if its service has a working port, or if the
    stack serves a page.
    """
    good = [(check, result) for check, result in results if _is_working(result) and not result.needs_https]
    has_page, reachable = any(result.status for _, result in good), {check.address.service for check, _ in good}

    def is_unexplained(check: PortCheck) -> bool:
        return (
            check.task_id is None and check.before is None and not has_page and check.address.service not in reachable
        )

    return [(x, result) for x, result in results if is_failure(x, result) or (result.is_error and is_unexplained(x))]


def build_baseline(results: Sequence[tuple[PortCheck, HttpResult]]) -> dict[tuple[str, int], Reach]:
    """Return the result of each port that works. A port that is broken here must still work after a return."""
    return {check.target: result.reach for check, result in results if _is_working(result)}


def with_baseline(check: PortCheck, baseline: Mapping[tuple[str, int], Reach]) -> PortCheck:
    """Return a check that expects at least the result in ``baseline``."""
    reach = baseline.get(check.target)
    return check if reach is None else replace(check, before=max(reach, check.before or Reach.REFUSED))


def _is_working(result: HttpResult) -> bool:
    return result.is_conclusive and not result.is_error


def list_docker_checks(
    old: OldService, current: Service | None, docker: DockerSwarmState, host: ManagerHost, plan: ReleasePlan
) -> Iterator[PortCheck]:
    """Yield the checks of a service in Docker Swarm, with the ``x-verify`` settings of its ``current`` version."""
    spec = old.convert()
    running = [x for x in docker.list_tasks(old.id) if x.is_running and x.desired_state is DockerTaskState.RUNNING]
    if not running:
        return
    addresses, own = {each.id: each.address for each in docker.nodes}, host.node_id
    placed = sorted({each.node_id for each in running}, key=lambda each: (each != own, each))
    direct = [host.containers.get(each.container_id) for each in running]
    for check in _list_checks(spec, current.spec if current else spec, old, plan):
        port = check.address.port
        nodes = dict.fromkeys(placed if check.is_host_port else (own, *placed))
        endpoints = [(addresses[each], port.published_port) for each in nodes if addresses.get(each)][:HOSTS_MAX]
        address = replace(check.address, host=check.address.host or (endpoints[0][0] if endpoints else ""))
        if not check.before:  # This host may never have reached the port, as without IPVS.
            endpoints += [(each, port.target_port) for each in direct if each][:1]
        yield replace(check, address=address, endpoints=tuple(endpoints))


def list_swarmbus_checks(old: OldService, cluster: Cluster, plan: ReleasePlan) -> Iterator[PortCheck]:
    """Yield the checks of a service in this cluster."""
    service = cluster.services[old.name]
    tasks = (each for each in cluster.tasks if each.service_id == service.id)
    task = next((each for each in tasks if is_task_serving(each)), None)
    if task is not None and task.node_id and (node := cluster.view.nodes.get(task.node_id)):
        host = node.status.addr
        for check in _list_checks(service.spec, service.spec, old, plan):
            yield replace(check, address=replace(check.address, host=check.address.host or host), task_id=task.id)


def _list_checks(spec: ServiceSpec, verified: ServiceSpec, old: OldService, plan: ReleasePlan) -> Iterator[PortCheck]:
    """Yield the checks that a release would make, and the same ones for ports in host mode."""
    host_ports = {each.published_port for each in spec.endpoint.ports if each.publish_mode is PublishMode.HOST}
    ports = tuple(replace(each, publish_mode=PublishMode.INGRESS) for each in spec.endpoint.ports)
    service = Service(id=ServiceId(""), spec=spec, endpoint=Endpoint(ports=ports))
    for address, path in list_checked_ports(list(list_published_addresses(service, ())), verified, plan):
        number = address.port.published_port
        yield PortCheck(
            address=address,
            path=path,
            deadline_s=get_deadline(verified, plan),
            is_host_port=number in host_ports,
            before=old.record.responses.get(number),
            was_refused=old.record.responses.get(number) == Reach.REFUSED,
        )
