"""A sensitive value in any redacted field, even of an invalid spec, never reaches a user who isn't allowed to see it."""

from __future__ import annotations

from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus import BlockingClient
from swarmbus.client.credential import encode_credential
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigSpec,
    ContainerSpec,
    DriverConfig,
    HealthCheck,
    Mount,
    RestartPolicy,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.states import RestartCondition, TaskState
from tests.support.hosts.ports import free_remote_api
from tests.support.nodes.swarm import Swarm, SwarmNode, run_swarmctl
from tests.support.waiting import scaled, wait_until

pytestmark = pytest.mark.ci

SENSITIVE = "hunter2"
FULL_CONTAINER = ContainerSpec(
    image="nginx",
    command=("server", SENSITIVE),
    args=(SENSITIVE,),
    env=(f"PASSWORD={SENSITIVE}",),
    health_check=HealthCheck(test=("CMD-SHELL", SENSITIVE)),
    mounts=(Mount(target="/x", volume_driver_options={"device": SENSITIVE}),),
    registry_auth=SENSITIVE,
)
INVALID_TASKS = {
    "template": TaskSpec(container=replace(FULL_CONTAINER, env=(f'DB=app:{SENSITIVE}@db:{{{{.Task.Port "adm"}}}}',))),
    "volume": TaskSpec(
        container=replace(
            FULL_CONTAINER, mounts=(Mount(target="/x", volume_driver_options={"o": SENSITIVE + "{{.Task.Nonsense}}"}),)
        )
    ),
    "check": TaskSpec(
        container=replace(FULL_CONTAINER, health_check=HealthCheck(test=("HTTP", f"http://{SENSITIVE}:80/")))
    ),
    "option": TaskSpec(container=FULL_CONTAINER, driver_options={"start_delay": SENSITIVE}),
    "program": TaskSpec(
        driver="process", container=ContainerSpec(command=("/nowhere", SENSITIVE), env=(f"A={SENSITIVE}",))
    ),
    "right": TaskSpec(container=FULL_CONTAINER),
}
READS = (
    ("service", "ls"),
    ("config", "ls"),
    ("config", "inspect", "settings"),
    ("history", "--limit", "1000"),
    ("doctor",),
    *(
        (*args, name)
        for name in INVALID_TASKS
        for args in (("why",), ("service", "ps", "--no-trunc"), ("service", "inspect"))
    ),
)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[SwarmNode, str]]:
    with Swarm(tmp_path_factory.mktemp("withheld")) as swarm:
        address = free_remote_api()
        node = swarm.start("n1", "--listen-http", address)
        with node.client() as client:
            client.configs.create(ConfigSpec(annotations=Annotations(name="settings"), data=SENSITIVE.encode()))
            for name, task in INVALID_TASKS.items():
                task = replace(
                    task,
                    driver=task.driver if task.driver == "process" else "fake",
                    log_driver=DriverConfig(name="json-file" if task.driver != "process" else "", options={}),
                    restart=RestartPolicy(condition=RestartCondition.NONE),
                )
                client.services.create(ServiceSpec(annotations=Annotations(name=name), task=task))
            ended = {TaskState.REJECTED, TaskState.FAILED, TaskState.RUNNING}
            wait_until(
                lambda: len([task for task in client.tasks.list() if task.status.state in ended]) >= len(INVALID_TASKS),
                "every task has reached its final state",
            )
        yield node, address


@pytest.mark.parametrize("role", [UserRole.VIEWER, UserRole.OPERATOR])
def test_cli_redacts_sensitive_values_for_role(node: tuple[SwarmNode, str], tmp_path: Path, role: UserRole) -> None:
    credential = tmp_path / "user"
    with node[0].client() as own:
        credential.write_text(encode_credential(own.users.create(f"a-{role}", role, ttl_s=600)))
    outputs = {}
    for args in READS:
        done = run_swarmctl("-s", str(credential), *args)
        outputs[args] = done.stdout + done.stderr
        assert "PermissionDenied" not in done.stderr
    # operators can deploy, so they can read specs, but task errors are still redacted for everyone
    if role is UserRole.OPERATOR:
        outputs = {args: text for args, text in outputs.items() if args[0] in {"why", "doctor"} or "ps" in args}
    assert not {args: text for args, text in outputs.items() if SENSITIVE in text}


def test_http_api_redacts_sensitive_values_without_access_token(node: tuple[SwarmNode, str]) -> None:
    responses = 0
    for path in (
        "/tasks", "/services", "/configs", "/nodes", "/ui/pictures", "/metrics", *(f"/ui/why/{name}" for name in INVALID_TASKS)
    ):  # fmt: skip
        connection = HTTPConnection(node[1], timeout=scaled(20))
        connection.request("GET", path)
        response = connection.getresponse()
        text = response.read(4_000_000) if path != "/ui/pictures" else response.fp.readline()
        connection.close()
        assert SENSITIVE.encode() not in text, path
        responses += response.status == 200
    assert responses >= 5


def test_python_client_redacts_sensitive_values_for_viewer(node: tuple[SwarmNode, str], tmp_path: Path) -> None:
    credential = tmp_path / "user"
    with node[0].client() as own:
        credential.write_text(encode_credential(own.users.create("reader", UserRole.VIEWER, ttl_s=600)))
    with BlockingClient(credential) as viewer:
        for service in viewer.services.list():
            assert SENSITIVE not in repr(service)
        for task in viewer.tasks.list():
            assert SENSITIVE not in repr(task)
            assert SENSITIVE not in repr(viewer.tasks.get(task.id))
        assert SENSITIVE not in repr(viewer.configs.list())
