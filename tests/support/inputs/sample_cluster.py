"""A sample cluster for the dashboard, without running nodes.

The product's own code renders its objects, which are served on loopback.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from msgspec.structs import replace

from swarmbus import service_spec
from swarmbus.kit.messages.control import ServiceStatus
from swarmbus.kit.messages.host_usage import DiskUsage, HostUsage, NodeUsage, TaskUsage
from swarmbus.kit.messages.metrics_history import MetricsPoint, ServiceMetrics
from swarmbus.kit.messages.permitted_actions import PermittedActions
from swarmbus.kit.messages.volumes import LocalVolumeEntry
from swarmbus.kit.model import parsing as text
from swarmbus.kit.model.ids import LocalVolumeId, NodeId, SecretId, ServiceId, TaskId, build_spec_version_id
from swarmbus.kit.model.objects import (
    EngineDescription,
    LocalVolume,
    ManagerStatus,
    Meta,
    Node,
    NodeDescription,
    NodeStatus,
    Secret,
    Service,
    SpecVersion,
    Task,
    TaskStatus,
)
from swarmbus.kit.model.specs import (
    Annotations,
    CronSchedule,
    EndpointSpec,
    Platform,
    ReplicatedJob,
    Resources,
    SecretSpec,
)
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import NodeState, Reachability, Role, TaskState
from swarmbus.kit.model.status.health_summary import BAD, WAIT
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.status.status_text import PENDING
from swarmbus.kit.model.storage.local_volumes import HeldVolume
from swarmbus.kit.model.syntax.image_names import SERVE_IMAGES
from swarmbus.web.core.activity_feed import ActivityFeed
from swarmbus.web.core.dashboard_state import build_dashboard_state
from swarmbus.web.core.metrics_charts import summarize_current_usage
from swarmbus.web.core.row_actions import add_row_actions
from swarmbus.web.core.storage_view import NO_STORAGE, StorageObjects
from swarmbus.web.shell.server import HEADERS
from swarmbus.web.shell.static_files import create_static_response

NOW = 1_790_000_000.0
NODES = ("alpha", "beta", "gamma", "delta")
FEW = ("shop_web", "shop_cart", "shop_db", "report", "queue")
PARTS = ("api", "web", "auth", "mail", "search", "cart", "stock", "price", "image", "audit")
MANY = (
    *(f"{stack}_{part}" for stack in ("acme", "billing", "intranet", "shop") for part in PARTS),
    *(f"monitoring_{part}" for part in ("grafana", "loki", "alerts", "exporter", "prometheus")),
    *(f"job-runner-{number}" for number in range(1, 11)),
)


@dataclass
class SampleCluster:
    """The objects that managers would return."""

    nodes: list[Node] = field(default_factory=list)
    services: list[Service] = field(default_factory=list)
    statuses: list[ServiceStatus] = field(default_factory=list)
    tasks: list[Task] = field(default_factory=list)
    specs: list[SpecVersion] = field(default_factory=list)
    data: StorageObjects = NO_STORAGE
    issues: tuple[Issue, ...] = ()
    """The issues other than those of nodes that are down and of failing tasks."""

    def dashboard_state(self, *, is_whole: bool = True) -> dict[str, Any]:
        """Return the initial state that the dashboard receives."""
        objects = (self.nodes, self.services, self.statuses, self.tasks, self.specs)
        issues = (*_issues(build_dashboard_state(*objects, now=NOW)), *self.issues)
        state = build_dashboard_state(*objects, now=NOW, issues=issues, data=self.data, show_arguments=is_whole)
        add_row_actions(state, self.services, PermittedActions(is_unrestricted=True))
        return {
            **state,
            "now": NOW,
            "news": ActivityFeed().update_and_list_entries(state, NOW),
            "use": self._use(),
        }

    def _use(self) -> dict[str, Any]:
        histories = [
            ServiceMetrics(
                service_id=status.service_id,
                name="",
                step_s=10.0,
                points=(
                    MetricsPoint(
                        at=NOW,
                        cpu_cores=0.06 * status.running * (1 + number % 3),
                        memory_bytes=status.running * (40 + 20 * (number % 7)) << 20,
                    ),
                ),
            )
            for number, status in enumerate(self.statuses)
            if status.running
        ]
        hosts = tuple(
            NodeUsage(
                node_id=node.id,
                tasks=TaskUsage(cpu_cores=0.8 - 0.2 * at, memory_bytes=(400 - 90 * at) << 20),
                host=HostUsage(
                    cpus=8, busy_millicpus=5200 - 1500 * at, memory_bytes=16 << 30, used_memory_bytes=(9 - 2 * at) << 30
                ),
                disks=(DiskUsage(path="/var/lib/swarmbus", size_bytes=200 << 30, free_bytes=(120 + 20 * at) << 30),),
            )
            for at, node in enumerate(self.nodes[:3])
        )
        return summarize_current_usage(histories, hosts)


def sample_cluster(names: tuple[str, ...] = FEW, *, failing: bool = False) -> SampleCluster:
    """Return a four-node cluster with these services. With ``failing``, two services and one node are down."""
    found = SampleCluster(nodes=[_node(number, is_down=failing and number == 3) for number in range(len(NODES))])
    for number, name in enumerate(names):
        stack = name.partition("_")[0] if "_" in name else ""
        replicas = 1 + number % 4
        command = ["python3", "-m", "http.server"]
        spec = service_spec(
            name,
            image="" if "-" in name else f"registry.example/{name.replace('_', '/')}:1.{number}",
            command=command if "-" in name else (),
            replicas=replicas,
            ports=[f"{8000 + number}:80"] if number % 3 == 0 else (),
            labels={STACK_LABEL: stack} if stack else {},
        )
        service = Service(id=ServiceId(f"s{number}"), spec=spec)
        fate = (
            {len(names) // 2: _crashing, len(names) - 2: _without_node}.get(number, _healthy) if failing else _healthy
        )
        tasks = [task for slot in range(1, replicas + 1) for task in fate(service, slot, number)]
        if failing:
            tasks = [_moved(task) for task in tasks]
        running = sum(task.status.state is TaskState.RUNNING for task in tasks)
        found.services.append(service)
        found.tasks += tasks
        found.statuses.append(ServiceStatus(service_id=service.id, desired=replicas, running=running))
        version = SpecVersion(
            id=build_spec_version_id(service.id, 1),
            service_id=service.id,
            version=1,
            annotations=spec.annotations,
            task=spec.task,
        )
        found.specs.append(version)
    return found


LOG_LINES = ("INFO opening the database", "WARNING no cache yet", "ERROR cannot open /etc/shop/db.conf")


def _issues(state: dict[str, Any]) -> Iterator[Issue]:
    """Yield the issues that the leader would report for failing services and nodes."""
    for node in state["nodes"]:
        if node["state"] == "down":
            text = f"node {node['name']} is down ({node['message']})"
            remedy = f"start it again; `swarmctl node rm {node['name']}` if it is permanently lost"
            issue = {"kind": "node", "id": node["id"], "name": node["name"], "severity": BAD}
            yield Issue(**issue, since=node["since"], text=text, remedy=remedy)
    for service in state["services"]:
        if service["standing"] == WAIT and service["why"]:
            text = (
                f"service {service['name']} runs {service['running']} of {service['desired']} tasks: {service['why']}"
            )
            last_line = LOG_LINES[-1] if "exit code" in service["why"] else ""
            issue = {"kind": "service", "id": service["id"], "name": service["name"], "severity": BAD}
            yield Issue(**issue, since=NOW - 700, text=text, last_log_lines=last_line)


def with_website_and_jobs(swarm: SampleCluster) -> SampleCluster:
    """Add a website with a certificate, and jobs."""
    host = "shop.example.org"
    port = text.port(f"published=443,target=80,host={host},tls=auto", "ports")
    web = swarm.services[0]
    swarm.services[0] = replace(web, spec=replace(web.spec, endpoint=EndpointSpec(ports=(port,))))
    swarm.data = StorageObjects(
        secrets=(Secret(id=SecretId("c"), spec=SecretSpec(annotations=Annotations(name=host))),)
    )
    for name, cron in (("shop_nightly", "30 2 * * *"), ("copy-offsite", "0 * * * *")):
        spec = service_spec(name, image=f"registry.example/{name}:4", labels={STACK_LABEL: "shop"})
        job = ReplicatedJob(schedule=CronSchedule(cron=cron))
        service = Service(id=ServiceId(name), spec=replace(spec, mode=job))
        swarm.services.append(service)
        swarm.statuses.append(ServiceStatus(service_id=service.id, desired=1, running=0, completed=1))
    return swarm


def with_image_store(swarm: SampleCluster) -> SampleCluster:
    """Add the image store, which is a system service, and its volume on the first node."""
    service = Service(id=ServiceId("images"), spec=service_spec("images", command=SERVE_IMAGES))
    swarm.services.append(service)
    swarm.tasks += _healthy(service, 1, 0)
    swarm.statuses.append(ServiceStatus(service_id=service.id, desired=1, running=1))
    volume = LocalVolume(
        id=LocalVolumeId("v"), node_id=NodeId("n0"), held=HeldVolume(name="images", size_bytes=1 << 28)
    )
    swarm.data = replace(swarm.data, local=(*swarm.data.local, LocalVolumeEntry(volume=volume, used_by=("images",))))
    return swarm


def with_details(swarm: SampleCluster, service: str) -> dict[str, Any]:
    """Return the responses for a dashboard user who has the token: the cluster state, and one service's diagnosis."""
    lines = [
        {"service": service, "slot": 1, "node": "n1", "stream": "stderr", "time": NOW - 3 + at, "text": text}
        for at, text in enumerate(LOG_LINES)
    ]
    state = swarm.dashboard_state()
    return {
        "/ui/pictures": state,
        "/ui/me": {"name": "ana", "role": "admin", "stacks": [], "ends_at": NOW + 90 * 86400},
        f"/ui/why/{service}": {
            "issues": [each for each in state["needs"] if each["id"] == service],
            "findings": [],
            "last_words": LOG_LINES[-1:],
        },
        f"/ui/versions/{service}": [],
        f"/ui/settings/{service}": [{"field": "Environment", "before": "", "after": "DB_DIR=/var/lib/shop"}],
        "/ui/logs": lines,
    }


def _node(number: int, *, is_down: bool) -> Node:
    manager = ManagerStatus(leader=number == 0, reachability=Reachability.REACHABLE)
    return Node(
        id=NodeId(f"n{number}"),
        description=NodeDescription(
            hostname=NODES[number],
            platform=Platform(os="linux", architecture="x86_64"),
            resources=Resources(nano_cpus=8_000_000_000, memory_bytes=16 << 30),
            engine=EngineDescription(name="docker", version="27.5"),
            drivers=("docker", "process"),
        ),
        status=NodeStatus(
            state=NodeState.DOWN if is_down else NodeState.READY,
            addr=f"10.0.0.{number + 1}",
            message="heartbeat failure" if is_down else "",
            since=NOW - 90,
        ),
        role=Role.MANAGER if number < 3 else Role.WORKER,
        manager_status=manager if number < 3 else None,
    )


def _task(service: Service, name: str, slot: int, node: int, status: TaskStatus, attempt: int = 0) -> Task:
    return Task(
        id=TaskId(f"{service.id}-{name}"),
        meta=Meta(created_at=status.timestamp - 2),
        service_id=service.id,
        spec_version=1,
        slot=slot,
        node_id=NodeId(f"n{node % 4}") if status.state >= TaskState.ASSIGNED else None,
        desired_state=TaskState.SHUTDOWN if status.state.terminal else TaskState.RUNNING,
        status=status,
        attempt=attempt,
    )


def _healthy(service: Service, slot: int, number: int) -> Iterator[Task]:
    status = TaskStatus(state=TaskState.RUNNING, timestamp=NOW - 4000 - 60 * number)
    yield _task(service, str(slot), slot, number + slot, status)


def _crashing(service: Service, slot: int, number: int) -> Iterator[Task]:
    for ago in range(1, 5):
        status = TaskStatus(
            state=TaskState.FAILED, error="task: non-zero exit (1)", timestamp=NOW - 5 * ago, exit_code=1
        )
        yield _task(service, f"{slot}-{ago}", slot, number + slot, status, 21 - ago)
    yield _task(service, str(slot), slot, number + slot, TaskStatus(state=TaskState.READY, timestamp=NOW - 2), 21)


def _without_node(service: Service, slot: int, number: int) -> Iterator[Task]:
    text = "no suitable node (insufficient memory on 3 nodes)"
    yield _task(
        service,
        str(slot),
        slot,
        number,
        TaskStatus(state=TaskState.PENDING, message=PENDING, error=text, timestamp=NOW - 30),
    )


def _moved(task: Task) -> Task:
    """Return a task as it would be after moving off the last node, which is down."""
    return (
        task
        if task.node_id != "n3"
        else Task(**{name: getattr(task, name) for name in task.__struct_fields__} | {"node_id": NodeId("n0")})
    )


@contextmanager
def served(responses: dict[str, Any] | Callable[[], dict[str, Any]]) -> Iterator[str]:
    """Serve the dashboard with fixed responses by path, including ``/ui/pictures``, and yield its address.

    The optional ``updates`` entry is an iterable of further events for the state stream.
    """

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            path = self.path.partition("?")[0]
            file = create_static_response("index.html" if path == "/" else path.removeprefix("/ui/"))
            known = responses() if callable(responses) else responses
            if file.body is not None:
                self._respond(file.content_type, file.body)
            elif path in {"/ui/pictures", "/ui/logs"}:
                self._respond("text/event-stream", f"data: {json.dumps(known.get(path, []))}\n\n".encode())
                for update in known.get("updates", ()) if path == "/ui/pictures" else ():
                    self.wfile.write(f"data: {json.dumps(update)}\n\n".encode())
                over.wait()
            else:
                self._respond("application/json", json.dumps(known.get(self.path, known.get(path, {}))).encode())

        def do_POST(self) -> None:
            self.do_GET()

        def _respond(self, kind: str, body: bytes) -> None:
            self.send_response(200)
            for name, value in {**HEADERS, "Content-Type": kind}.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)
            self.wfile.flush()

        def log_message(self, *arguments: object) -> None:
            """Suppress the access log."""

    over = threading.Event()
    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.daemon_threads = True
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}/"
    finally:
        over.set()
        server.shutdown()
        thread.join()
        server.server_close()
