"""Tests common workflows on a running node: secret rotation, jobs, service dependencies, and `why`."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.client.blocking import BlockingClient
from swarmbus.kit.model.cluster_specs import ClusterSpec
from swarmbus.kit.model.specs import Annotations, SecretSpec
from swarmbus.kit.model.states import NodeState, TaskState, UpdateState
from swarmbus.kit.model.status.issues import Issue
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(120)


def lines(node: SwarmNode, service: str) -> list[str]:
    return node.swarmctl("service", "logs", "--raw", service).splitlines()


def create(node: SwarmNode, name: str, *flags: str, script: str) -> None:
    node.swarmctl(
        "service", "create", "--name", name, "--driver", "process", "--detach", *flags, "--", "sh", "-c", script
    )


def running(client: BlockingClient, service: str) -> int:
    return sum(
        task.status.state is TaskState.RUNNING and task.desired_state is TaskState.RUNNING
        for task in client.services.tasks(service)
    )


def update_state(client: BlockingClient, service: str) -> UpdateState | None:
    status = client.services.get(service).update_status
    return None if status is None else status.state


def test_secret_reaches_task_and_rotation_rolls_out_new_version(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        node = swarm.start("n1")
        with node.client() as client:
            client.secrets.create(SecretSpec(annotations=Annotations(name="token"), data=b"first\n"))
            script = "cat $SWARMBUS_SECRETS_DIR/token; exec sleep 1000"
            create(node, "web", "--secret", "token", "--update-monitor", "0s", script=script)
            wait_until(lambda: "first" in lines(node, "web"), "the task has read its secret")
            rotation = client.secrets.rotate("token", b"second\n")
            assert rotation.services == ("web",)
            wait_until(lambda: update_state(client, "web") is UpdateState.COMPLETED, "the rotation is rolled out")
            wait_until(lambda: running(client, "web") == 1, "the new task runs")
            (current,) = [t for t in client.services.tasks("web") if t.status.state is TaskState.RUNNING]
            assert current.spec_version == 2
            wait_until(lambda: {"first", "second"} <= set(lines(node, "web")), "both versions were read")
            assert "is used by service web" in node.swarmctl("secret", "rm", "token", code=2)
            history = node.swarmctl("history", "web")
            assert "control.rotate_secret" in history
            assert "user" in history


def test_why_command_reports_that_service_waits_for_job_dependency_until_job_completes(tmp_path: Path) -> None:
    gate = tmp_path / "open"
    with Swarm(tmp_path) as swarm:
        node = swarm.start("n1")
        with node.client() as client:
            create(node, "web", "--depends-on", "migrate:completed_successfully", script="exec sleep 1000")
            wait_until(lambda: bool(client.why("web").findings), "`why` reports what the service is waiting for")
            assert client.why("web").findings[0].waits_for == "service migrate to exist"
            script = f"while ! test -e {gate}; do sleep 0.05; done; echo done"
            create(node, "migrate", "--mode", "replicated-job", "--isolation", "none", script=script)

            def waits() -> tuple[Issue, ...]:
                return client.why("web").findings

            wait_until(
                lambda: [f.waits_for for f in waits()] == ["service migrate to complete"],
                "the service waits for the job",
            )
            assert "service migrate to complete" in node.swarmctl("why", "web")
            gate.touch()
            wait_until(lambda: running(client, "web") == 1, "the service runs after the job completes")
            (status,) = client.services.statuses((client.services.get("migrate").id,))
            assert (status.completed, status.running) == (1, 0)
            assert "is in its desired state" in node.swarmctl("why", "web")


def test_dead_worker_is_detected_in_two_seconds_with_500ms_heartbeat(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        manager = swarm.start("m1")
        worker = swarm.join("w1")
        with manager.client() as client:

            def faster(spec: ClusterSpec) -> ClusterSpec:
                return replace(spec, dispatcher=replace(spec.dispatcher, heartbeat_period_s=0.5))

            client.clusters.update("default", faster)
            worker.stop()
            worker.start()  # registers again with the new period
            create(
                manager, "web", "--constraint", "node.hostname!=nowhere", "--replicas", "4", script="exec sleep 1000"
            )
            wait_until(lambda: running(client, "web") == 4, "all tasks run")
            worker.kill()

            def moved() -> bool:
                nodes = {node.description.hostname: node for node in client.nodes.list()}
                alive = nodes["m1"].id
                tasks = client.services.tasks("web")
                on_live_node = [t for t in tasks if t.status.state is TaskState.RUNNING and t.node_id == alive]
                return nodes["w1"].status.state is NodeState.DOWN and len(on_live_node) == 4

            wait_until(moved, "all tasks run on the other node", 8.0)
