"""A simulated cluster for tests and benchmarks, with directly created nodes, services, and networks.

``settle`` runs everything that can happen without time passing.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence

import msgspec

from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.control.networks import create_network, remove_network
from swarmbus.dispatcher.core.control.services import create_service, update_service
from swarmbus.dispatcher.core.simulated_swarm import SimulatedSwarm
from swarmbus.kit.messages.control import CreateServiceRequest, UpdateServiceRequest
from swarmbus.kit.messages.networks import CreateNetworkRequest, RemoveNetworkRequest
from swarmbus.kit.messages.session import StatusUpdate
from swarmbus.kit.model.ids import ClusterId, NetworkId, NodeId, ServiceId, TaskId
from swarmbus.kit.model.objects import (
    Cluster,
    EngineDescription,
    Network,
    Node,
    NodeDescription,
    NodeStatus,
    Service,
    Task,
)
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    IpamConfig,
    NetworkSpec,
    Platform,
    Replicated,
    Resources,
    RestartPolicy,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
    UpdateConfig,
)
from swarmbus.kit.model.states import NodeState, TaskState
from swarmbus.kit.model.status.status_text import NO_DISK_SPACE_MESSAGE
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.transaction import build_remove_op, build_update_op, create
from swarmbus.migrations.steps import STEPS
from tests.support.fakes.clock_and_ids import SeededIds

_replace = msgspec.structs.replace


def a_service_spec(
    name: str = "web",
    *,
    replicas: int = 1,
    mode: ServiceMode | None = None,
    task: TaskSpec | None = None,
    restart: RestartPolicy | None = None,
    image: str = "v1",
    **fields: object,
) -> ServiceSpec:
    """Return a valid spec for the fake driver."""
    template = task or TaskSpec(driver="fake", container=ContainerSpec(image=image))
    if restart is not None:
        template = _replace(template, restart=restart)
    spec = ServiceSpec(annotations=Annotations(name=name), task=template, mode=mode or Replicated(replicas=replicas))
    return _replace(spec, **fields)


def a_node(name: str, *, cpus: int = 8, memory_bytes: int = 16 << 30, **fields: object) -> Node:
    """Return a ready node."""
    description = NodeDescription(
        hostname=name,
        platform=Platform(architecture="x86_64", os="linux"),
        resources=Resources(nano_cpus=cpus * 10**9, memory_bytes=memory_bytes),
        engine=EngineDescription(name="fake"),
        drivers=("fake", "process"),
    )
    node = Node(
        id=NodeId(name), description=description, status=NodeStatus(state=NodeState.READY, addr="127.0.0.1", since=1.0)
    )
    return _replace(node, **fields)


class MemorySwarm(SimulatedSwarm):
    """The cluster state, dispatcher, and agents."""

    def __init__(self, nodes: int = 3, *, seed: int = 1, history: int = 5) -> None:
        self.ids = SeededIds(seed)
        super().__init__(lambda: TaskId(self.ids.new("task")), 1_700_000_000.0)
        self.rng = random.Random(seed)
        self.on_events: list[Callable[[list[ObjectChangeEvent]], None]] = []
        self.full: frozenset[str] = frozenset()
        """Nodes that reject tasks because they lack disk space."""
        cluster = Cluster(id=ClusterId("cluster"), migrated=len(STEPS))
        spec = _replace(
            cluster.spec, orchestration=_replace(cluster.spec.orchestration, task_history_retention_limit=history)
        )
        self.write(create(_replace(cluster, spec=spec)))
        for number in range(nodes):
            self.add_node(f"n{number + 1}")
        self.become_leader()

    def on_store_events(self, events: Sequence[ObjectChangeEvent]) -> None:
        """Notify the event listeners."""
        for listener in self.on_events:
            listener(list(events))

    def report_task_statuses(self, node: NodeId, updates: list[StatusUpdate]) -> list[TaskId]:
        """Report statuses as an agent does, marking rejections that are caused by a full disk."""
        if node in self.full:
            updates = [
                _replace(each, status=_replace(each.status, message=NO_DISK_SPACE_MESSAGE))
                if each.status.state is TaskState.REJECTED
                else each
                for each in updates
            ]
        return super().report_task_statuses(node, updates)

    def depose(self) -> None:
        """Leave the cluster without a leader until the next term."""
        self._is_leader = False

    def settle_for(self, rounds: int) -> None:
        """Run a fixed number of rounds, for clusters that never settle."""
        for _ in range(rounds):
            for proposal in list(self._in_flight):
                self.commit(proposal)
            self.plan()
            self.run_agents()

    def set_orchestration(self, **settings: float) -> None:
        """Change the cluster's orchestration settings."""
        cluster = self.state.cluster
        assert cluster is not None
        orchestration = _replace(cluster.spec.orchestration, **settings)
        self.write(build_update_op(_replace(cluster, spec=_replace(cluster.spec, orchestration=orchestration))))

    # -- nodes and agents

    def add_node(self, name: str, **fields: object) -> Node:
        """Add a ready node whose agent runs its assigned tasks."""
        node = a_node(name, **fields)  # type: ignore[arg-type]
        self.write(create(node))
        self.responsive_nodes.add(node.id)
        return node

    def enable_overlay_networks(self) -> None:
        """Let every node run tasks on overlay networks."""
        for node in list(self.state.nodes.values()):
            engine = _replace(node.description.engine, plugins=(NodeCapability.OVERLAY.value,))
            self.change_node(node.id, description=_replace(node.description, engine=engine))

    def change_node(self, name: str, **fields: object) -> None:
        """Replace fields of a node."""
        node = self.state.nodes[NodeId(name)]
        self.write(build_update_op(_replace(node, **fields)))

    def lose_node(self, name: str) -> None:
        """Stop a node's agent and mark the node as down."""
        self.responsive_nodes.discard(NodeId(name))
        self.set_node_state(name, NodeState.DOWN)

    def set_node_state(self, name: str, state: NodeState) -> None:
        """Set a node's state."""
        node = self.state.nodes[NodeId(name)]
        archived = node.status.archived and state is NodeState.DOWN
        self.write(
            build_update_op(
                _replace(node, status=_replace(node.status, state=state, since=self.now, archived=archived))
            )
        )

    def end_task(self, task: Task, state: TaskState, **status: object) -> None:
        """Report that a task exited."""
        assert task.node_id is not None
        self.report_task_statuses(
            task.node_id, [StatusUpdate(task_id=task.id, status=_replace(task.status, state=state, **status))]
        )

    # -- users

    def create_service(self, spec: ServiceSpec | None = None, **fields: object) -> Service:
        """Create a service as the control API does."""
        chosen = spec or a_service_spec(**fields)  # type: ignore[arg-type]
        request = CreateServiceRequest(spec=chosen)
        change = create_service(self.state, request, ServiceId(f"id-{chosen.annotations.name}"), self.now)
        return self._apply_service_change(change)

    def create_network(self, name: str, *subnets: str, **fields: object) -> Network:
        """Create a network as the control API does."""
        ipam = tuple(IpamConfig(subnet=each) for each in subnets)
        spec = _replace(NetworkSpec(annotations=Annotations(name=name), ipam=ipam), **fields)
        change = create_network(self.state, CreateNetworkRequest(spec=spec), NetworkId(f"id-{name}"))
        result = self.write(*change.ops)
        assert result.conflict is None, result
        return self.state.networks[NetworkId(f"id-{name}")]

    def remove_network(self, name: str) -> None:
        """Remove a network as the control API does."""
        change = remove_network(self.state, RemoveNetworkRequest(network_id=NetworkId(name)))
        result = self.write(*change.ops)
        assert result.conflict is None, result

    def update_service(self, name: str, spec: ServiceSpec | None = None, **options: bool) -> Service:
        """Replace a service's spec, roll it back, or pause or resume its update, as the control API does."""
        service = self.service(name)
        request = UpdateServiceRequest(service_id=service.id, version=service.meta.version, spec=spec, **options)
        return self._apply_service_change(update_service(self.state, request, self.now))

    def _apply_service_change(self, change: RequestResult) -> Service:
        result = self.write(*change.ops)
        assert result.conflict is None, result
        assert isinstance(change.obj, Service)
        return self.state.services[change.obj.id]

    def scale(self, name: str, replicas: int) -> None:
        """Change the number of replicas."""
        self.update_service(name, _replace(self.service(name).spec, mode=Replicated(replicas=replicas)))

    def set_image(self, name: str, image: str, config: UpdateConfig | None = None) -> None:
        """Change a service's image, and optionally its update configuration."""
        spec = self.service(name).spec
        task = _replace(spec.task, container=_replace(spec.task.container, image=image))
        self.update_service(name, _replace(spec, task=task, update=config or spec.update))

    def remove_service(self, name: str) -> None:
        """Delete a service."""
        self.write(build_remove_op(self.service(name)))

    # -- queries

    def service(self, name: str = "web") -> Service:
        """Return the service with this name."""
        service = self.state.find_service_by_name(name)
        assert service is not None
        return service

    def tasks(self, name: str = "web", *, where: Callable[[Task], bool] = lambda task: True) -> list[Task]:
        """Return a service's tasks by slot, oldest first."""
        found = [task for task in self.state.tasks_of_service(ServiceId(f"id-{name}")).values() if where(task)]
        return sorted(found, key=lambda task: (task.slot, task.meta.created_at, task.meta.version, task.id))

    def running(self, name: str = "web") -> list[Task]:
        """Return a service's tasks whose actual and desired state are both running."""
        return self.tasks(
            name, where=lambda t: t.status.state is TaskState.RUNNING and t.desired_state is TaskState.RUNNING
        )

    def images(self, tasks: Iterable[Task]) -> list[str]:
        """Return the tasks' images."""
        specs = (self.state.spec(task.service_id, task.spec_version) for task in tasks)
        return ["" if spec is None else spec.task.container.image for spec in specs]
