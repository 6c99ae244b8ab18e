"""Runs the website of examples/scaling on real nodes, for tests of autoscaling and canary releases."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.scaling_specs import CanaryStatus, ScaleStatus
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.scaling import get_canary_status, get_desired_replicas
from tests.support.clients.http_load import HttpLoad
from tests.support.hosts.ports import free_port, free_remote_api
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.paths import ROOT
from tests.support.third_party.servers import fetch_text
from tests.support.waiting import wait_until

COMMAND = ("--", "python3", "-c", (ROOT / "examples/scaling/web.py").read_text())
PAGE_S = 0.2
POLL_S = 0.25
FAST_UPDATE = ("--update-order", "start-first", "--update-parallelism", "0", "--update-monitor", "0.1s")


def join_on_own_address(swarm: Swarm, role: str) -> SwarmNode:
    """Return the next node, not yet started. Node ``nX`` serves published ports on 127.0.0.X."""
    number = len(swarm.nodes) + 1
    node = swarm.joining(f"n{number}", role=role)
    node.remote_api = free_remote_api(f"127.0.0.{number}")
    return node


def get_address(node: SwarmNode) -> str:
    return node.remote_api.rpartition(":")[0]


def build_placement(node: SwarmNode) -> tuple[str, str]:
    return "--constraint", f"node.hostname=={node.name}"


class Website:
    """A service with an HTTP port. It is managed through one manager, which must keep running."""

    def __init__(self, manager: SwarmNode, name: str, *flags: str) -> None:
        self.manager, self.name, self.port = manager, name, free_port()
        publish = ("--publish", f"published={self.port},target=80,http,canary-header=X-Canary")
        create = ("service", "create", "--name", name, "--driver", "process", "--health-tcp", "80")
        manager.swarmctl(*create, *publish, *FAST_UPDATE, *flags, *COMMAND)

    def read_service(self) -> Service:
        with self.manager.client() as client:
            return client.services.get(self.name)

    def read_scale(self) -> ScaleStatus:
        scale = self.read_service().scale
        assert scale is not None
        return scale

    def read_canary(self) -> CanaryStatus | None:
        return get_canary_status(self.read_service())

    def list_live_tasks(self) -> list[Task]:
        with self.manager.client() as client:
            return [task for task in client.services.tasks(self.name) if not task.status.state.terminal]

    def list_running_task_ids(self) -> set[str]:
        return {task.id for task in self.list_live_tasks() if task.status.state is TaskState.RUNNING}

    def explain(self) -> str:
        return self.manager.swarmctl("why", self.name)

    def update(self, *flags: str, code: int = 0) -> str:
        return self.manager.swarmctl("service", "update", *flags, self.name, code=code)

    def fetch(self, gateway: SwarmNode) -> str | None:
        return fetch_text(f"http://{get_address(gateway)}:{self.port}/")

    def wait_for[ResultT](self, condition: Callable[[], ResultT], description: str, timeout_s: float = 60.0) -> ResultT:
        """Poll at a low rate, also while there is no leader. A failure includes the output of `swarmctl why`."""

        def poll() -> ResultT | None:
            try:
                result = condition()
            except SwarmError:
                result = None
            if not result:
                time.sleep(POLL_S)  # sleep: polling interval
            return result

        return wait_until(poll, lambda: f"{description}\n{self.explain()}", timeout_s)

    def wait_for_replicas(self, replicas: int) -> None:
        """Wait until exactly this number of tasks is desired and running, and no other task is still stopping."""

        def has_replicas() -> bool:
            if get_desired_replicas(self.read_service()) != replicas:
                return False
            return [task.status.state for task in self.list_live_tasks()] == [TaskState.RUNNING] * replicas

        self.wait_for(has_replicas, f"{self.name} has {replicas} replicas", 90.0)

    @contextmanager
    def under_load(self, *gateways: SwarmNode, clients: int = 1) -> Iterator[HttpLoad]:
        """Keep ``2 * clients`` requests in flight on each gateway, and check that every request got a response."""
        for gateway in gateways:
            self.wait_for(lambda gateway=gateway: self.fetch(gateway), f"{gateway.name} serves {self.name}")
        with HttpLoad([get_address(each) for each in gateways], self.port, clients=clients) as load:
            yield load
        assert load.failures == []


def wait_for_responses(load: HttpLoad, count: float) -> None:
    """Wait for more responses. Each client receives at most one per ``PAGE_S``, so this also sets a minimum time."""
    goal = load.response_count + count
    wait_until(lambda: load.response_count >= goal or load.failures, f"{count} more responses", 120.0)
