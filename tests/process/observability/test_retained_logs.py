"""Tests that logs outlive their tasks, who can read them, and that they can be shipped to a collector."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import cast

import pytest
from msgspec.structs import replace

from swarmbus import BlockingClient, NotFound
from swarmbus.client.credential import Credential, save_credential
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import Annotations, ContainerSpec, RestartPolicy, ServiceSpec, TaskSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.runtime.host.system_commands import find_command_path
from tests.support.hosts.ports import free_port
from tests.support.nodes.swarm import SWARMCTL, Swarm, SwarmNode, clean_environment
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

RSYSLOGD = find_command_path("rsyslogd")


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SwarmNode]:
    with Swarm(tmp_path_factory.mktemp("logs")) as swarm:
        yield swarm.start("n1", "--task-log-age", "2d", "--task-log-size", "10m")


@pytest.fixture
def admin(node: SwarmNode) -> Iterator[BlockingClient]:
    with node.client() as client:
        yield client


def make_spec(name: str, script: str, stack: str = "") -> ServiceSpec:
    return ServiceSpec(
        annotations=Annotations(name=name, labels={STACK_LABEL: stack} if stack else {}),
        task=TaskSpec(
            driver="process", container=ContainerSpec(command=("sh", "-c", script)), restart=RestartPolicy(delay_s=0.01)
        ),
    )


def read_lines(client: BlockingClient, ref: str) -> list[str]:
    return sorted(line.data.decode() for line in client.logs(services=[ref], include_removed=True))


def start_service(admin: BlockingClient, name: str, text: str, stack: str = "") -> str:
    service = admin.services.create(make_spec(name, f"echo {text}; exec sleep 1000", stack))
    wait_until(lambda: text in read_lines(admin, name), "the task has written its line")
    return service.id


def remove_service(node: SwarmNode, admin: BlockingClient, name: str) -> None:
    """Remove a service, and wait until the driver has deleted its tasks' logs."""
    directories = [node.state_dir / "worker" / "process" / task.id for task in admin.services.tasks(name)]
    assert any(each.exists() for each in directories)
    admin.services.remove(name)
    wait_until(lambda: not any(each.exists() for each in directories), "the tasks are removed")


def test_logs_remain_readable_after_task_crashes_service_removal_and_agent_restart(
    node: SwarmNode, admin: BlockingClient
) -> None:
    admin.clusters.update(
        "default", lambda spec: replace(spec, orchestration=replace(spec.orchestration, task_history_retention_limit=1))
    )
    service = admin.services.create(make_spec("crashy", "echo starting; echo crashed $$ >&2; exit 1"))
    wait_until(lambda: read_lines(admin, "crashy").count("starting") >= 3, "the service has crashed three times", 30)
    admin.services.remove("crashy")
    wait_until(lambda: all(task.service_id != service.id for task in admin.tasks.list()), "the last task has stopped")
    wait_until(lambda: not list(node.state_dir.glob("worker/tasks/*/log.*")), "the driver has deleted all logs")
    before = read_lines(admin, "crashy")
    node.kill_process("agent")
    wait_until(lambda: node.status().pid_of("agent"), "the agent has restarted")
    output = node.swarmctl("logs", "--since", "24h", "--grep", "^start", "--follow", "crashy").splitlines()
    assert output == ["crashy.1@n1 | starting"] * before.count("starting")
    assert len(output) >= 3
    assert "there is no service 'crashi'" in node.swarmctl("logs", "crashi", code=3)


def test_stack_scoped_user_can_read_logs_of_removed_services_only_in_own_stack(
    node: SwarmNode, admin: BlockingClient, tmp_path: Path
) -> None:
    credential = admin.users.create("ci", UserRole.VIEWER, ttl_s=6000, stacks=["site"])
    save_credential(cast("Credential", credential), tmp_path / "credential")
    foreign = start_service(admin, "site_db", "foreign", "prod")
    foreign_task = admin.services.tasks("site_db")[0].id
    start_service(admin, "site_moved", "moved", "site")
    admin.services.update(
        "site_moved", lambda spec: replace(spec, annotations=replace(spec.annotations, labels={STACK_LABEL: "prod"}))
    )
    remove_service(node, admin, "site_db")
    remove_service(node, admin, "site_moved")
    with BlockingClient(tmp_path / "credential") as user:
        for ref in ("site_db", foreign, foreign_task, "site_moved"):
            assert len(read_lines(admin, ref)) == 1
            with pytest.raises(NotFound, match="not found in the stack site"):
                read_lines(user, ref)
        start_service(admin, "site_db", "own", "site")
        assert read_lines(user, "site_db") == ["own"]
        remove_service(node, admin, "site_db")
        assert read_lines(user, "site_db") == ["own"]
    assert read_lines(admin, "site_db") == ["foreign", "own"]


@pytest.mark.skipif(not RSYSLOGD or not shutil.which("logger"), reason="needs rsyslog and logger")
def test_documented_command_ships_logs_to_syslog_collector(
    node: SwarmNode, admin: BlockingClient, tmp_path: Path
) -> None:
    port, received = free_port(), tmp_path / "received"
    (tmp_path / "rsyslog.conf").write_text(
        f'global(maxMessageSize="64k") module(load="imtcp") input(type="imtcp" address="127.0.0.1" port="{port}")\n'
        'template(name="message" type="string" string="%msg%\\n")\n'
        f'if $app-name == "swarmbus" then action(type="omfile" file="{received}" template="message")\n'
    )
    (command,) = re.findall(
        r"ExecStart=/bin/sh -c '(.*)'", (ROOT / "docs/guides/logs.md").read_text().replace("\\\n", " ")
    )
    for old, new in (("%i", "n1"), ("logs.example.com", "127.0.0.1"), ("--port 514", f"--port {port}")):
        assert old in command
        command = command.replace(old, new)
    reader, sender = (part.split() for part in command.split("|"))
    collector = (str(RSYSLOGD), "-n", "-i", "NONE", "-f", str(tmp_path / "rsyslog.conf"))
    with ExitStack() as stack:

        def start(process: subprocess.Popen[bytes]) -> subprocess.Popen[bytes]:
            stack.enter_context(process)
            stack.callback(process.terminate)
            return process

        def is_received(message: str) -> bool:
            lines = received.read_text().split("\n")[:-1] if received.exists() else ()
            return ("shipped", message) in [(each["service"], each["message"]) for each in map(json.loads, lines)]

        start(subprocess.Popen(collector))
        probe = ("logger", "--tcp", "--server", "127.0.0.1", "--port", str(port), "probe")
        wait_until(lambda: not subprocess.run(probe, capture_output=True, check=False).returncode, "rsyslog listens")
        arguments = (*SWARMCTL, "-s", node.control_socket, *reader[1:])
        logs = start(subprocess.Popen(arguments, stdout=subprocess.PIPE, env=clean_environment(), cwd=ROOT))
        start(subprocess.Popen(sender, stdin=logs.stdout))
        for text in ("first", "x" * 20_000):
            start_service(admin, "shipped", text)
            wait_until(lambda text=text: is_received(text), "the collector has the line")
            admin.services.remove("shipped")
