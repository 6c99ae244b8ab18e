"""The last lines of a failed release, with a client that returns prepared tasks."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

from swarmbus.kit.messages.control import TaskList
from swarmbus.kit.model.objects import Node, NodeStatus, Service, Task, TaskStatus
from swarmbus.kit.model.releases.records import ReleasePlan, ReleaseState, ReleaseStatus
from swarmbus.kit.model.specs import Annotations, ServiceSpec
from swarmbus.kit.model.states import NodeState, TaskState
from swarmbus.kit.model.workloads.persistent_paths import with_directory
from swarmbus.releases.workflows.deploying import outcome
from tests.support.running import run_async


def test_process_that_a_release_command_stopped_is_not_reported_down(monkeypatch) -> None:
    spec = with_directory(ServiceSpec(annotations=Annotations(name="shop_web")), "shop_persistent-files")
    monkeypatch.setattr(outcome, "list_stack_services", AsyncMock(return_value=[Service(id="web", spec=spec)]))
    monkeypatch.setattr(outcome, "_POLL_S", 0)
    stopped, running = (
        Task(id=x.name, service_id="web", spec_version=1, node_id="n1", desired_state=x, status=TaskStatus(state=x))
        for x in (TaskState.SHUTDOWN, TaskState.RUNNING)
    )
    context = Mock(client=AsyncMock(), clock=Mock(monotonic=lambda: 0.0))
    context.client.tasks.list_with_specs.side_effect = [TaskList(tasks=(stopped,)), TaskList(tasks=(running, stopped))]
    context.client.nodes.list.return_value = [Node(id="n1", status=NodeStatus(state=NodeState.READY))]
    context.client.releases.list.return_value = []
    status = ReleaseStatus(state=ReleaseState.FAILED)
    lines = run_async(outcome.describe_failed_release(context, ReleasePlan(stack="shop", steps=()), status))
    assert any("are live: shop_web" in each for each in lines), lines
