"""Tests swarmctl against a control server on a real Unix socket: its output, output streams, and exit codes."""

from __future__ import annotations

import asyncio
import base64
import io
import json
import os
import socket
import subprocess
import sys
import tarfile
from collections import deque
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus import VERSION, BlockingClient, service_spec
from swarmbus.cli.formatting.json_view import to_json_value
from swarmbus.cli.formatting.output import CommandOutput
from swarmbus.cli.framework import local_nodes
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import CommandParser
from swarmbus.cli.framework.runner import print_cluster_notice
from swarmbus.cli.subcommands import port_forward
from swarmbus.cli.swarmctl import main
from swarmbus.client.client import Client
from swarmbus.kit.errors import PermissionDenied
from swarmbus.kit.messages.logs import LogBatch, LogLine, LogSelector
from swarmbus.kit.model.extensions import ExtensionSpec, ResourceSpec
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Cluster, Service, Task
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigSpec,
    DriverConfig,
    GenericResource,
    Replicated,
    ReplicatedJob,
    SecretSpec,
    Ulimit,
)
from swarmbus.kit.model.states import Availability, LogStream, Role, TaskState
from swarmbus.kit.state.transaction import build_update_op
from swarmbus.kit.state.transaction import create as creation
from tests.support.fakes.control_server import ControlServer, ServedSocket
from tests.support.hosts.file_ownership import needs_root
from tests.support.paths import ROOT
from tests.support.waiting import eventually, scaled

Text = pytest.CaptureFixture[str]
RUN = ["--driver", "process", "--", "python3", "-m", "http.server", "{{.Task.Port}}"]


@pytest.fixture
def served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ControlServer]:
    control_socket = ServedSocket(tmp_path / "control.sock")
    monkeypatch.setenv("SWARM_SOCKET", control_socket.path)
    yield control_socket.server
    control_socket.close()


def create(name: str = "web", *flags: str) -> int:
    return main(["service", "create", "--name", name, "--stable", "0", *flags, *RUN])


def only_service(server: ControlServer) -> Service:
    (service,) = server.state.services.values()
    return service


def test_service_create_waits_and_prints_id(served: ControlServer, capsys: Text) -> None:
    assert create("web", "--replicas", "3", "--publish", "8080:80") == CommandExitCode.OK
    captured = capsys.readouterr()
    assert captured.out == only_service(served).id + "\n"
    assert "web: overall progress: 3 out of 3 tasks, converged" in captured.err
    assert only_service(served).spec == service_spec(
        "web", command=("python3", "-m", "http.server", "{{.Task.Port}}"), replicas=3, ports=["8080:80"]
    )


def test_service_create_quiet_shows_no_progress(served: ControlServer, capsys: Text) -> None:
    assert create("web", "-q") == CommandExitCode.OK
    assert capsys.readouterr().err == ""


def test_service_create_detach_does_not_wait(served: ControlServer, capsys: Text) -> None:
    served.runs_tasks = False
    assert create("web", "-d") == CommandExitCode.OK
    assert served.calls["control.watch"] == 0


def test_arguments_after_image_become_container_args(served: ControlServer) -> None:
    assert main(["service", "create", "--name", "db", "-d", "-e", "A=1", "redis:7", "redis-server", "-p", "7"]) == 0
    container = only_service(served).spec.task.container
    assert (container.image, container.args, container.env) == ("redis:7", ("redis-server", "-p", "7"), ("A=1",))


def test_ls_ps_and_inspect_show_service(served: ControlServer, capsys: Text) -> None:
    create("web", "-q", "--replicas", "2", "--publish", "8080:80")
    capsys.readouterr()
    assert main(["service", "ls"]) == 0
    assert "2/2" in capsys.readouterr().out
    assert main(["service", "ps", "web"]) == 0
    out = capsys.readouterr().out
    assert "web.1" in out
    assert "beta" in out
    assert main(["service", "ps", "-n", "web"]) == 0
    assert "beta" not in capsys.readouterr().out
    assert main(["service", "inspect", only_service(served).id[:6]]) == 0
    assert "*:8080->80/tcp" in capsys.readouterr().out
    assert main(["service", "ls", "-q"]) == 0
    assert capsys.readouterr().out == only_service(served).id + "\n"


def test_json_output_is_one_document_with_all_fields(served: ControlServer, capsys: Text) -> None:
    create("web", "-q")
    capsys.readouterr()
    for args in (["service", "ls"], ["service", "ps", "web"], ["node", "ls"], ["task", "ls"], ["cluster", "ls"]):
        assert main([*args, "--json"]) == 0
        assert isinstance(json.loads(capsys.readouterr().out), list)
    assert main(["service", "inspect", "web", "--json"]) == 0
    displayed = json.loads(capsys.readouterr().out)
    assert displayed["spec"]["mode"] == {"type": "replicated", "replicas": 1}
    assert displayed["spec"]["task"]["restart"]["condition"] == "any"
    assert main(["cluster", "inspect", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["root_ca"]["join_tokens"]["manager"] == "SWMTKN-1-m"


def test_service_scale_sets_replicas_and_waits(served: ControlServer, capsys: Text) -> None:
    create("web", "-q")
    assert main(["service", "scale", "--stable", "0", "web=6"]) == 0
    assert only_service(served).spec.mode == Replicated(replicas=6)
    assert "6 out of 6" in capsys.readouterr().err


def test_service_update_changes_only_specified_settings(served: ControlServer) -> None:
    create("web", "-q", "--env", "A=1", "--label", "x=1", "--publish", "8080:80")
    before = only_service(served).spec
    args = ["--env-add", "B=2", "--label-rm", "x", "--publish-rm", "80", "--limit-memory", "64m", "--force"]
    assert main(["service", "update", "web", "-d", *args]) == 0
    spec = only_service(served).spec
    assert spec.task.container.env == ("A=1", "B=2")
    assert spec.annotations.labels == {}
    assert spec.endpoint.ports == ()
    assert spec.task.resources.limits.memory_bytes == 64 << 20
    assert spec.task.force_update == 1
    assert spec.task.container.command == before.task.container.command
    assert main(["service", "update", "-d", "web", "--", "sleep", "5"]) == 0
    assert only_service(served).spec.task.container.command == ("sleep", "5")


def test_rollback_restores_previous_spec_and_rejects_other_flags(served: ControlServer, capsys: Text) -> None:
    create("web", "-q")
    main(["service", "update", "-d", "--replicas", "4", "web"])
    assert main(["service", "update", "--rollback", "--replicas", "9", "web"]) == CommandExitCode.USAGE
    assert main(["service", "update", "-d", "--rollback", "web"]) == 0
    assert only_service(served).spec.mode == Replicated(replicas=1)


def test_permanent_task_failure_exits_with_code_1_and_prints_error(served: ControlServer, capsys: Text) -> None:
    served.runs_tasks = False
    assert create("once", "-d", "--restart-condition", "none") == 0
    served.add_task(only_service(served), 1, TaskState.FAILED, error="exit status 3")
    assert main(["service", "update", "--update-delay", "1s", "once"]) == CommandExitCode.FAILED
    assert "exit status 3" in capsys.readouterr().err


def test_timeout_while_waiting_for_service_exits_with_code_6_and_suggests_why_command(
    served: ControlServer, capsys: Text
) -> None:
    served.runs_tasks = False
    assert create("web", "--timeout", "50ms") == CommandExitCode.TIMED_OUT
    assert "swarmctl why web" in capsys.readouterr().err


def test_service_rm_prints_ids_and_continues_after_failure(served: ControlServer, capsys: Text) -> None:
    create("web", "-q")
    created = capsys.readouterr().out
    assert main(["service", "rm", "wbe", "web"]) == CommandExitCode.NOT_FOUND
    captured = capsys.readouterr()
    assert captured.out == created
    assert "no service 'wbe'" in captured.err
    assert not served.state.services


def test_node_subcommands_list_update_inspect_and_remove_nodes(served: ControlServer, capsys: Text) -> None:
    assert main(["node", "ls"]) == 0
    out = capsys.readouterr().out
    assert "Leader" in out
    assert f"{served.node[:12]} *" in out
    for verb, wanted in (
        ("drain", Availability.DRAIN),
        ("pause", Availability.PAUSE),
        ("activate", Availability.ACTIVE),
    ):
        assert main(["node", verb, "alpha"]) == 0
        assert served.state.nodes[served.node].spec.availability is wanted
    assert main(["node", "update", "alpha", "--label-add", "zone=a"]) == 0
    assert served.state.nodes[served.node].spec.annotations.labels == {"zone": "a"}
    assert main(["node", "inspect", "alpha"]) == 0
    assert "zone=a" in capsys.readouterr().out
    assert main(["node", "rm", "beta"]) == CommandExitCode.FAILED
    assert main(["node", "rm", "-f", "beta"]) == 0


def test_node_drain_waits_until_node_is_empty(served: ControlServer, capsys: Text) -> None:
    create("web", "-q", "--replicas", "2")
    (task,) = (task for task in served.state.tasks.values() if task.node_id == served.node)
    capsys.readouterr()
    assert main(["node", "drain", "-d", "alpha"]) == CommandExitCode.OK
    assert capsys.readouterr() == (f"{served.node}\n", "")
    assert main(["node", "drain", "--timeout", "1s", "alpha"]) == CommandExitCode.TIMED_OUT
    assert "alpha: 1 task remaining" in capsys.readouterr().err
    with subprocess.Popen(
        [sys.executable, "-m", "swarmbus.cli.swarmctl", "node", "drain", "alpha"],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as draining:
        assert draining.stderr is not None
        assert draining.stderr.readline() == "alpha: 1 task remaining\n"
        served.add_task(served.state.services[task.service_id], task.slot, TaskState.PENDING)
        served.set_task(task, TaskState.SHUTDOWN)
        assert draining.wait(scaled(20)) == CommandExitCode.OK
        assert (
            draining.stderr.read() == f"alpha is empty\nwarning: web.{task.slot} has no node: run `swarmctl why web`\n"
        )


@needs_root
def test_permission_error_suggests_sudo(tmp_path: Path, served: ControlServer) -> None:
    script = (
        # imports everything that is needed
        "import os, sys, swarmbus.cli.framework.local_nodes, swarmbus.cli.framework.runner; from swarmbus.cli.swarmctl import main; main(['node', 'ls'])\n"
        "os.environ.pop('SWARM_SOCKET'); os.seteuid(65534); sys.exit(main(sys.argv[1:]))"
    )
    tmp_path.chmod(0o700)
    environment = {**os.environ, "XDG_RUNTIME_DIR": str(tmp_path / "nobody")}
    for args in (["-s", os.environ["SWARM_SOCKET"], "node", "ls"], ["node", "ls"]):
        command = [sys.executable, "-c", script, *args]
        done = subprocess.run(
            command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=scaled(60), check=False
        )
        assert done.returncode == CommandExitCode.DENIED, done.stderr
        assert "another user" in done.stderr
        assert "sudo" in done.stderr


def test_commands_name_target_cluster_when_host_has_several(
    served: ControlServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Text
) -> None:
    socket_path = os.environ["SWARM_SOCKET"]
    monkeypatch.delenv("SWARM_SOCKET")
    monkeypatch.setattr(local_nodes, "MAX_LISTED_SOCKETS", 1000)  # other tests also run nodes on this host
    (tmp_path / "other").mkdir()
    other = ServedSocket(tmp_path / "other" / "control.sock")

    async def run_against(socket: str | None) -> None:
        async with Client(socket_path) as client:
            await print_cluster_notice(client, CommandOutput(), socket)

    try:
        asyncio.run(run_against(socket_path))
        assert capsys.readouterr().err == "", "no notice is expected when the socket is specified"
        asyncio.run(run_against(None))
        captured = capsys.readouterr().err
    finally:
        other.close()
    assert only_cluster(served).id in captured
    assert other.path in captured


def test_cluster_subcommands_inspect_update_settings_and_rotate_join_token(served: ControlServer, capsys: Text) -> None:
    assert main(["cluster", "inspect"]) == 0
    assert "SWMTKN-1-w" in capsys.readouterr().out
    assert main(["cluster", "update", "--task-history-limit", "2", "--dispatcher-heartbeat", "3s"]) == 0
    assert served.state.cluster is not None
    assert served.state.cluster.spec.orchestration.task_history_retention_limit == 2
    assert served.state.cluster.spec.dispatcher.heartbeat_period_s == 3
    capsys.readouterr()
    assert main(["cluster", "update", "--rotate-join-token", "worker"]) == 0
    assert capsys.readouterr().out == "SWMTKN-1-w-new\n"


def test_task_subcommands_list_inspect_and_remove_tasks(served: ControlServer, capsys: Text) -> None:
    create("web", "-q")
    capsys.readouterr()
    assert main(["task", "ls", "-q"]) == 0
    task_id = capsys.readouterr().out.strip()
    assert main(["task", "inspect", task_id[:8]]) == 0
    assert "web.1" in capsys.readouterr().out
    assert main(["task", "rm", task_id]) == 0
    assert not served.state.tasks


def log_line(task: Task, at: float, data: bytes, stream: LogStream = LogStream.STDOUT, **more: bool) -> LogLine:
    assert task.node_id is not None
    return LogLine(
        task_id=task.id,
        node_id=task.node_id,
        service_id=task.service_id,
        slot=task.slot,
        timestamp=at,
        stream=stream,
        data=data,
        **more,
    )


def test_raw_logs_preserve_task_bytes(served: ControlServer, capsysbinary: pytest.CaptureFixture[bytes]) -> None:
    create("web", "-q")
    (task,) = served.state.tasks.values()
    content = "가".encode() * 30_000
    served.log_batches = [
        LogBatch(
            lines=(log_line(task, 1.0, content[:65_536], unfinished=True), log_line(task, 2.0, b"x", LogStream.STDERR))
        ),
        LogBatch(lines=(log_line(task, 1.0, content[65_536:]), log_line(task, 3.0, b"\xff\x00"))),
    ]
    capsysbinary.readouterr()
    assert main(["service", "logs", "--raw", "web"]) == 0
    assert capsysbinary.readouterr() == (content + b"\n\xff\x00\n", b"x\n")


def test_logs_of_multiple_tasks_are_sorted_by_time(served: ControlServer, capsys: Text) -> None:
    create("web", "-q", "--replicas", "3")
    tasks = sorted(served.state.tasks.values(), key=lambda task: task.slot)
    served.log_batches = [
        LogBatch(lines=tuple(log_line(task, number * 10.0 + task.slot, b"%d" % number) for number in range(3)))
        for task in reversed(tasks)
    ]
    for flags, displayed in (([], "000111222"), (["--tail", "4"], "1222"), (["-f"], "000111222"), (["-n", "0"], "")):
        capsys.readouterr()
        assert main(["service", "logs", "--raw", *flags, "web"]) == 0
        assert capsys.readouterr().out.replace("\n", "") == displayed


def test_logs_preserve_stdout_and_stderr(served: ControlServer, capsys: Text) -> None:
    create("web", "-q")
    capsys.readouterr()
    (task,) = served.state.tasks.values()
    assert task.node_id is not None
    served.log_batches = [
        LogBatch(lines=(log_line(task, 1.0, b"said"), log_line(task, 2.0, b"wailed", LogStream.STDERR)))
    ]
    assert main(["service", "logs", "web"]) == 0
    captured = capsys.readouterr()
    assert captured.out.endswith(" | said\n")
    assert captured.out.startswith("web.1@")
    assert captured.err.endswith(" | wailed\n")
    assert main(["logs", task.id]) == 0
    assert capsys.readouterr().out.startswith("web.1@"), "a task's log must be prefixed with its service's name"
    assert main(["logs", "--node", task.node_id]) == 0
    assert capsys.readouterr().out.startswith("web.1@")
    assert served.log_requests[-1].selector == LogSelector(node_ids=(task.node_id,), include_removed=True)
    assert main(["logs"]) == CommandExitCode.USAGE
    served.log_batches = [LogBatch(missing=("beta",))]
    assert main(["service", "logs", "web"]) == CommandExitCode.FAILED
    assert "no logs from beta" in capsys.readouterr().err


def test_example_stack_deploys_lists_redeploys_unchanged_and_removes(served: ControlServer, capsys: Text) -> None:
    deploy = ["stack", "deploy", "--stable", "0", "-c", str(ROOT / "examples" / "web.yaml"), "web"]
    assert main(deploy) == 0
    captured = capsys.readouterr()
    assert captured.out == only_service(served).id + "\n"
    assert "3 out of 3" in captured.err
    assert main(["stack", "services", "web"]) == 0
    assert "web_web" in capsys.readouterr().out
    assert main(deploy) == 0
    assert "unchanged service web_web" in capsys.readouterr().err
    assert served.calls["control.update_service"] == 0
    assert main(["stack", "rm", "web"]) == 0
    assert not served.state.services
    assert main(["stack", "rm", "web"]) == CommandExitCode.NOT_FOUND


def test_prune_removes_services_missing_from_file(served: ControlServer, tmp_path: Path) -> None:
    file = tmp_path / "stack.yaml"
    file.write_text("services:\n  a: {x-driver: process, command: run}\n  b: {x-driver: process, command: run}\n")
    assert main(["stack", "deploy", "-d", "-c", str(file), "app"]) == 0
    file.write_text("services:\n  a: {x-driver: process, command: run --fast}\n")
    assert main(["stack", "deploy", "-d", "--prune", "-c", str(file), "app"]) == 0
    assert only_service(served).spec.task.container.command == ("run", "--fast")


STACK = """
services:
  a: {x-driver: process, command: run, deploy: {replicas: 2}}
  b: {x-driver: process, command: run, depends_on: [a]}
"""


def planned(capsys: Text, *args: str) -> dict[str, dict[str, object]]:
    capsys.readouterr()
    assert main(["stack", "plan", "--json", *args]) == 0
    return {step["name"]: step for step in json.loads(capsys.readouterr().out)["steps"]}


def test_stack_plan_matches_deploy(served: ControlServer, tmp_path: Path, capsys: Text) -> None:
    file = tmp_path / "stack.yaml"
    args = ["--prune", "-c", str(file), "app"]
    deploy = ["stack", "deploy", "--stable", "0", *args]
    file.write_text(STACK)
    for change in (STACK, STACK.replace("replicas: 2", "replicas: 3"), STACK.replace("  b:", "  c:")):
        file.write_text(change)
        version = served.state.version
        plan = planned(capsys, *args)
        assert served.state.version == version
        before = {s.spec.annotations.name: s.meta.version for s in served.state.services.values()}
        assert main(deploy) == 0
        after = {s.spec.annotations.name: s for s in served.state.services.values()}
        for name, step in plan.items():
            if step["verb"] == "remove":
                assert name not in after
                continue
            assert to_json_value(after[name].spec) == step["spec"]
            assert (before.get(name) == after[name].meta.version) is (step["verb"] == "leave")
        assert set(after) == {name for name, step in plan.items() if step["verb"] != "remove"}
        assert {step["verb"] for step in planned(capsys, *args).values()} == {"leave"}
    assert main(["stack", "plan", *args]) == 0
    assert "nothing to do" in capsys.readouterr().out


def test_deploy_does_not_overwrite_changes_made_after_plan(served: ControlServer, tmp_path: Path, capsys: Text) -> None:
    file = tmp_path / "stack.yaml"
    file.write_text(STACK)
    args = ["-d", "-c", str(file), "app"]
    assert main(["stack", "deploy", *args]) == 0
    file.write_text(STACK.replace("command: run, deploy", "command: other, deploy"))
    # The first plan only checks the stack. The second one is applied.
    after_second_snapshot = {"control.list_networks": lambda: scale_concurrently(served)}
    served.before["control.check_deployment"] = lambda: served.before.update(after_second_snapshot)
    assert main(["stack", "deploy", *args]) == CommandExitCode.CONFLICT
    assert "deploy again" in capsys.readouterr().err
    assert main(["stack", "deploy", *args]) == 0


def scale_concurrently(server: ControlServer) -> None:
    """Simulate another user scaling the stack's first service."""
    service = next(s for s in server.state.services.values() if s.spec.annotations.name == "app_a")
    server.commit(build_update_op(replace(service, spec=replace(service.spec, mode=Replicated(replicas=9)))))


def test_stack_manages_its_secrets_and_configs(
    served: ControlServer, tmp_path: Path, capsys: Text, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "stack.yaml"
    file.write_text(
        "services: {a: {image: x, secrets: [pw], configs: [site]}}\n"
        "secrets: {pw: {environment: PASSWORD}}\nconfigs: {site: {content: one}}\n"
    )
    monkeypatch.setenv("PASSWORD", "hush")
    served.runs_tasks = False
    args = ["-c", str(file), "app"]
    assert main(["stack", "plan", *args]) == 0
    assert "+ create secret app_pw" in capsys.readouterr().out
    assert main(["stack", "deploy", "-d", *args]) == 0
    (secret,) = served.state.secrets.values()
    assert secret.spec.data == b"hush"
    assert only_service(served).spec.task.container.secrets[0].secret_id == secret.id
    assert main(["stack", "plan", *args]) == 0
    out = capsys.readouterr().out
    assert "nothing to do" in out
    assert "hush" not in out
    monkeypatch.setenv("PASSWORD", "louder")
    assert main(["stack", "deploy", "-d", *args]) == 0
    assert "rotating secret app_pw" in capsys.readouterr().err
    assert sorted(each.spec.data for each in served.state.secrets.values()) == [b"hush", b"louder"]
    assert main(["stack", "plan", *args]) == 0
    assert "nothing to do" in capsys.readouterr().out
    assert main(["stack", "rm", "app"]) == 0
    assert [each.superseded_by is not None for each in served.state.secrets.values()] == [True]
    assert not served.state.configs


def test_stack_manages_its_networks(served: ControlServer, tmp_path: Path, capsys: Text) -> None:
    file = tmp_path / "stack.yaml"
    file.write_text(
        "services:\n"
        "  a: {image: x, networks: {back: {aliases: [db]}}}\n"
        "  b: {image: x}\n"
        "  c: {image: x, networks: [plain]}\n"
        "networks:\n"
        "  back: {internal: true, ipam: {config: [{subnet: 10.5.0.0/24}]}}\n"
        "  default:\n"
        "  plain: {external: true, name: host}\n"
    )
    served.runs_tasks = False
    args = ["-c", str(file), "app"]
    assert main(["stack", "plan", *args]) == 0
    assert "+ create network app_back" in capsys.readouterr().out
    assert main(["stack", "deploy", "-d", *args]) == 0
    networks = {each.spec.annotations.name: each for each in served.state.networks.values()}
    assert [networks[name].ipam[0].subnet for name in ("app_back", "app_default")] == ["10.5.0.0/24", "10.0.0.0/24"]
    tasks = {each.spec.annotations.name: each.spec.task for each in served.state.services.values()}
    assert [each.target for each in tasks["app_a"].networks] == [networks["app_back"].id]
    assert tasks["app_a"].networks[0].aliases == ("db", "a")
    assert [each.target for each in tasks["app_b"].networks] == [networks["app_default"].id]
    assert (tasks["app_c"].networks, tasks["app_c"].driver_options) == ((), {"network": "host"})
    capsys.readouterr()
    assert main(["stack", "plan", *args]) == 0
    assert "nothing to do" in capsys.readouterr().out
    file.write_text(file.read_text().replace("10.5.0.0/24", "10.6.0.0/24"))
    assert main(["stack", "plan", *args]) != 0
    assert "already exists with different settings" in capsys.readouterr().err
    assert main(["stack", "rm", "app"]) == 0
    assert not served.state.networks


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "latin-1"])
def test_stack_file_can_be_read_from_stdin(encoding: str, monkeypatch: pytest.MonkeyPatch, capsys: Text) -> None:
    content = "services: {a: {image: x, environment: {A: ä}}}".encode(encoding)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(content)))
    ended = main(["stack", "config", "-c", "-"])
    captured = capsys.readouterr()
    if encoding == "latin-1":
        assert ended == CommandExitCode.USAGE
        assert "standard input:1: is neither UTF-8 nor UTF-16" in captured.err
    else:
        assert "A: ä" in captured.out


def test_deploy_warns_about_ignored_stack_file_keys(served: ControlServer, tmp_path: Path, capsys: Text) -> None:
    file = tmp_path / "stack.yaml"
    file.write_text("services:\n  a:\n    build: .\n    image: x\n")
    assert main(["stack", "deploy", "-d", "-c", str(file), "app"]) == 0
    assert f"warning: {file}:3: services.a.build is ignored" in capsys.readouterr().err


def test_objects_in_use_survive_stack_removal(served: ControlServer, tmp_path: Path, capsys: Text) -> None:
    file = tmp_path / "stack.yaml"
    top = "configs: {site: {content: one}, more: {content: two}}\n"
    file.write_text("services: {a: {image: x, configs: [site]}}\n" + top)
    served.runs_tasks = False
    assert main(["stack", "deploy", "-d", "-c", str(file), "app"]) == 0
    spec = only_service(served).spec
    other = replace(spec, annotations=Annotations(name="other"))
    served.commit(creation(Service(id=ServiceId("other"), spec=other)))
    file.write_text("services: {a: {image: x}}\n")
    assert main(["stack", "deploy", "-d", "--prune", "-c", str(file), "app"]) == 0
    assert "leaving config app_site for now: " in capsys.readouterr().err
    assert main(["stack", "rm", "app"]) != 0
    assert [each.spec.annotations.name for each in served.state.configs.values()] == ["app_site"]
    assert main(["service", "rm", "other"]) == 0
    assert main(["stack", "rm", "app"]) == 0
    assert not served.state.configs


def test_stack_with_invalid_network_is_rejected_with_line_number(
    served: ControlServer, tmp_path: Path, capsys: Text
) -> None:
    file = tmp_path / "stack.yaml"
    file.write_text(
        "services:\n"
        "  a: {image: x, networks: {wide: {ipv4_address: 10.0.0.9}, gone: }}\n"
        "  b: {x-driver: process, command: run, networks: [back]}\n"
        "networks:\n"
        "  wide: {driver: overlay, driver_opts: {vni: '7'}}\n"
        "  back: {ipam: {config: [{subnet: 10.0.0.1/24}]}}\n"
    )
    assert main(["stack", "deploy", "-d", "-c", str(file), "app"]) != 0
    message = capsys.readouterr().err
    for args in (
        "is not an overlay network option",
        "the cluster allocates an address",
        "refers to an undefined network",
        "is not an address range",
    ):
        assert args in message
    assert not served.state.services


def test_networks_are_created_listed_used_and_removed(served: ControlServer, capsys: Text) -> None:
    served.runs_tasks = False
    args = ["--subnet", "10.7.0.0/24", "--gateway", "10.7.0.9", "--ip-range", "10.7.0.128/25", "--label", "a=b"]
    assert main(["network", "create", *args, "back"]) == 0
    network_id = capsys.readouterr().out.strip()
    assert main(["network", "create", "--name", "wide"]) == 0
    assert main(["network", "create", "--subnet", "10.7.0.0/16", "more"]) != 0
    assert "overlaps 10.7.0.0/24 of network 'back'" in capsys.readouterr().err
    assert main(["network", "create", "--gateway", "10.9.0.1", "--subnet", "10.8.0.0/24", "more"]) != 0
    assert "is not in any subnet" in capsys.readouterr().err
    assert main(["network", "ls"]) == 0
    assert "10.7.0.0/24" in capsys.readouterr().out
    assert main(["network", "inspect", "back"]) == 0
    page = capsys.readouterr().out
    assert "10.7.0.9" in page
    assert "10.7.0.128/25" in page
    assert main(["service", "create", "-d", "--name", "web", "--network", "name=back,alias=db", "nginx"]) == 0
    assert main(["service", "create", "-d", "--name", "x", "--network", "none-such", "nginx"]) != 0
    assert "no such network" in capsys.readouterr().err
    assert main(["service", "create", "-d", "--name", "x", "--network", "host", "nginx"]) != 0
    assert "--driver-opt network=host" in capsys.readouterr().err
    (service,) = served.state.services.values()
    assert [(each.target, each.aliases) for each in service.spec.task.networks] == [(network_id, ("db",))]
    assert main(["network", "rm", "back"]) != 0
    assert "is used by: web" in capsys.readouterr().err
    assert main(["service", "update", "-d", "--network-rm", "back", "web"]) == 0
    assert main(["network", "create", "--ingress", "i"]) == main(["network", "rm", "back", "wide", "i"]) == 0
    assert "ingress is used" in capsys.readouterr().err
    assert not served.state.networks


def test_cluster_update_sets_default_address_pools(served: ControlServer, capsys: Text) -> None:
    args = ["--default-addr-pool", "10.20.0.0/16", "--default-addr-pool", "10.30.0.0/16"]
    assert main(["cluster", "update", *args, "--default-addr-pool-mask-length", "26"]) == 0
    assert main(["network", "create", "back"]) == 0
    (network,) = served.state.networks.values()
    assert network.ipam[0].subnet == "10.20.0.0/26"
    assert main(["cluster", "update", "--default-addr-pool", "10.20.0.0"]) != 0
    assert "is smaller than a subnet" in capsys.readouterr().err


def test_cluster_update_sets_default_log_driver(served: ControlServer, capsys: Text) -> None:
    assert main(["cluster", "update", "--log-driver", "syslog", "--log-opt", "tag=x"]) == 0
    assert main(["cluster", "update", "--log-opt", "mode=y"]) == 0
    assert main(["cluster", "update", "--task-history-limit", "2"]) == 0
    assert main(["cluster", "inspect"]) == 0
    assert "syslog (mode=y, tag=x)" in capsys.readouterr().out
    assert main(["cluster", "update", "--log-driver", ""]) == 0
    assert only_cluster(served).spec.log_driver == DriverConfig()
    assert main(["cluster", "update", "--log-opt", "tag=x"]) != 0
    assert "also specify the log driver" in capsys.readouterr().err


def only_cluster(served: ControlServer) -> Cluster:
    assert served.state.cluster is not None
    return served.state.cluster


def test_support_bundle_has_diagnostics_but_no_secrets(
    served: ControlServer, tmp_path: Path, capsys: Text, monkeypatch: pytest.MonkeyPatch
) -> None:
    args = ["-e", "TOKEN=hush1", "--log-opt", "key=hush2", "--driver-opt", "network=bridge"]
    assert main(["service", "create", "-d", "--name", "web", *args, "nginx", "serve", "--password", "hush3"]) == 0
    with BlockingClient() as client:
        annotations = Annotations(name="s")
        client.secrets.create(SecretSpec(annotations=annotations, data=b"hush4"))
        client.configs.create(ConfigSpec(annotations=annotations, data=b"hush5"))
        client.extensions.create(ExtensionSpec(annotations=annotations))
        client.resources.create(ResourceSpec(annotations=annotations, kind="s", payload=b"hush6"))
    file = tmp_path / "bundle.tar.gz"
    capsys.readouterr()
    assert main(["support-bundle", str(file)]) == 0
    assert (capsys.readouterr().out, file.stat().st_mode & 0o777) == (f"{file}\n", 0o600)
    with tarfile.open(file) as tar:
        texts = {name: tar.extractfile(name).read().decode() for name in tar.getnames()}  # type: ignore[union-attr]
    assert {"nodes", "services", "tasks", "cluster"} <= {Path(name).stem for name in texts}
    everything = "".join(texts.values())
    assert "nginx" in everything
    assert "TOKEN=(redacted)" in everything
    encoded = (base64.b64encode(data).decode() for data in (b"hush4", b"hush5", b"hush6"))
    for hidden in ("hush", "SWMTKN", *encoded):
        assert hidden not in everything
    assert main(["support-bundle", str(tmp_path / "no" / "where.tar.gz")]) == CommandExitCode.FAILED


def test_stacks_are_listed_with_their_tasks(served: ControlServer, tmp_path: Path, capsys: Text) -> None:
    file = tmp_path / "stack.yaml"
    file.write_text("name: shop\n" + STACK)
    assert main(["stack", "deploy", "-q", "--stable", "0", "-c", str(file)]) == 0
    create("loose", "-q")
    capsys.readouterr()
    assert main(["stack", "ls"]) == 0
    assert capsys.readouterr().out.split() == ["NAME", "SERVICES", "EXPIRES", "shop", "2"]
    assert main(["stack", "ps", "shop", "--format", "{{.Name}}"]) == 0
    assert capsys.readouterr().out.split() == ["shop_a.1", "shop_a.2", "shop_b.1"]
    assert main(["stack", "ps", "none"]) == CommandExitCode.NOT_FOUND


def test_stack_variables_come_from_env_file_and_shell(
    served: ControlServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file, variables = tmp_path / "stack.yaml", tmp_path / "vars"
    file.write_text("services: {a: {x-driver: process, command: '$ONE $TWO'}}")
    variables.write_text("ONE=file\nTWO=file\n")
    monkeypatch.setenv("TWO", "shell")
    assert main(["stack", "deploy", "-d", "--env-file", str(variables), "-c", str(file), "app"]) == 0
    assert only_service(served).spec.task.container.command == ("file", "shell")


def test_version_shows_client_and_server(served: ControlServer, capsys: Text) -> None:
    assert main(["version"]) == 0
    assert "9.9.9" in capsys.readouterr().out
    assert main(["--version"]) == 0


def test_version_works_without_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Text) -> None:
    monkeypatch.setenv("SWARM_SOCKET", str(tmp_path / "nobody.sock"))
    assert main(["--version"]) == CommandExitCode.OK
    captured = capsys.readouterr()
    assert (VERSION in captured.out, captured.err) == (True, "")
    assert main(["version", "--json"]) == CommandExitCode.UNAVAILABLE
    captured = capsys.readouterr()
    assert json.loads(captured.out)["client"]["version"] == VERSION
    assert "cannot connect to the control socket" in captured.err


# -- invalid input: one clear message, a non-zero exit code, and no changes

USAGE = [
    ([], "usage"),
    (["servce", "ls"], "did you mean service?"),
    (["swarm", "join-token", "worker"], "swarmctl cluster join-token worker"),
    (["service", "creat"], "did you mean create?"),
    (["scale", "web=3"], "try `swarmctl app scale` or `swarmctl service scale`"),
    (["cluster", "unlock"], "`supervisor unlock`"),
    (["node", "ls", "--filter", "role=managers"], "did you mean manager?"),
    (["service"], "available subcommands"),
    (["service", "ls", "--quite"], "did you mean --quiet?"),
    (["service", "ls", "--zzzzzz"], "unknown flag --zzzzzz"),
    (["service", "create", "--replicaz", "3", "--name", "x", "img"], "did you mean --replicas?"),
    (["service", "ls", "extra"], "unexpected argument"),
    (["service", "rm"], "missing: SERVICE"),
    (["service", "scale", "web"], "not SERVICE=REPLICAS"),
    (["service", "scale", "web=many"], "not a whole number"),
    (["service", "create", "--name"], "--name"),
    (["service", "create", "--name", "x"], "image"),
    (["service", "create", "--name", "x", "--driver", "process", "nginx"], "doesn't run images"),
    (["service", "create", "--name", "x", "--timeout", "soon", "nginx"], "not a duration"),
    (["service", "create", "--name", "x", "--mode", "global", "--replicas", "2", "nginx"], "with a global service"),
    (["service", "create", "--name", "x", "--sekret", "s", "nginx"], "unknown flag --sekret"),
    (["service", "create", "--name", "x", "--env-file", "/nowhere/env", "nginx"], "cannot be read"),
    (["node", "update", "alpha"], "nothing to change"),
    (["node", "update", "alpha", "--availability", "asleep"], "active, pause, drain"),
    (["cluster", "update"], "nothing to change"),
    (["cluster", "update", "--rotate-join-token", "boss"], "worker or manager"),
    (["stack", "deploy", "x"], "missing: -c"),
    (["stack", "deploy", "-c", "/nowhere/stack.yaml", "x"], "cannot be read"),
]


@pytest.mark.parametrize(
    ("args", "message"), USAGE, ids=lambda value: " ".join(value) if isinstance(value, list) else ""
)
def test_invalid_command_line_exits_with_code_2(
    served: ControlServer, capsys: Text, args: list[str], message: str
) -> None:
    version = served.state.version
    assert main(args) == CommandExitCode.USAGE
    captured = capsys.readouterr()
    assert captured.out == ""
    assert message in captured.err
    assert "Traceback" not in captured.err
    assert served.state.version == version


def test_multiple_validation_errors_are_reported_together(served: ControlServer, capsys: Text) -> None:
    args = ["--name", "-web-", "--limit-memory", "1k", "--publish", "99999:80", "--restart-condition", "maybe"]
    assert main(["service", "create", *args, "--constraint", "node.colour==red", "nginx"]) == CommandExitCode.USAGE
    err = capsys.readouterr().err
    assert "found 5 errors" in err
    for path in ("annotations.name", "limits.memory_bytes", "--publish", "--restart-condition", "constraints"):
        assert path in err
    assert err.count("hint:") >= 4
    assert not served.state.services


def test_follow_exits_when_reader_closes_pipe(served: ControlServer) -> None:
    create("web", "-q")
    for args in (["events"], ["logs", "-f", "web"]):
        command = [sys.executable, "-m", "swarmbus.cli.swarmctl", *args]
        with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as following:
            assert following.stdout is not None
            following.stdout.close()
            assert following.wait(scaled(20)) == CommandExitCode.OK


def test_server_errors_map_to_exit_codes(served: ControlServer, capsys: Text) -> None:
    create("web", "-q")
    assert create("web", "-q") == CommandExitCode.CONFLICT
    assert "taken" in capsys.readouterr().err
    assert main(["service", "inspect", "wev"]) == CommandExitCode.NOT_FOUND
    assert main(["node", "inspect", "alhpa"]) == CommandExitCode.NOT_FOUND
    served.fail_before["control.list_nodes"] = deque([PermissionDenied("managers only")])
    assert main(["node", "ls"]) == CommandExitCode.DENIED


def test_missing_socket_error_suggests_starting_node(tmp_path: Path, capsys: Text) -> None:
    assert main(["-s", str(tmp_path / "none.sock"), "node", "ls"]) == CommandExitCode.UNAVAILABLE
    err = capsys.readouterr().err
    assert "cannot connect to the control socket" in err
    assert "supervisor up" in err


def test_stale_socket_file_is_reported_as_not_listening(tmp_path: Path, capsys: Text) -> None:
    path = tmp_path / "dead.sock"
    with socket.socket(socket.AF_UNIX) as left:
        left.bind(str(path))
    assert main(["node", "ls", "--socket", str(path)]) == CommandExitCode.UNAVAILABLE
    assert "cannot connect to the control socket" in capsys.readouterr().err


def test_blocking_client_can_create_list_and_remove_services(served: ControlServer) -> None:
    with BlockingClient() as swarm:
        created = swarm.services.create(service_spec("web", command=("run",), replicas=2))
        assert swarm.services.wait("web").done == 2
        assert [service.id for service in swarm.services.list()] == [created.id]
        assert [step.done for step in swarm.services.progress("web")] == [2]
        swarm.services.remove("web")
    swarm.close()
    assert not served.state.services


def test_format_flag_renders_template(served: ControlServer, capsys: Text) -> None:
    create("web", "-q", "--replicas", "2")
    capsys.readouterr()
    assert main(["service", "ls", "--format", "{{.Name}} {{.Replicas}} {{.spec.task.driver}}"]) == 0
    assert capsys.readouterr().out == "web 2/2 process\n"
    assert main(["service", "ps", "web", "--format", r"table {{.Name}}\t{{.Node}}"]) == 0
    assert capsys.readouterr().out.splitlines()[:2] == ["NAME    NODE", "web.1   beta"]
    assert main(["service", "inspect", "web", "--format", "{{json .spec.mode}}"]) == 0
    assert json.loads(capsys.readouterr().out) == {"type": "replicated", "replicas": 2}
    assert main(["node", "ls", "--format", "{{.Hostnam}}"]) == CommandExitCode.USAGE
    assert "did you mean Hostname?" in capsys.readouterr().err


def test_promote_and_demote_change_desired_role(served: ControlServer) -> None:
    assert main(["node", "promote", "beta"]) == 0
    beta = next(node for node in served.state.nodes.values() if node.description.hostname == "beta")
    assert beta.spec.desired_role is Role.MANAGER
    assert main(["node", "demote", "beta"]) == 0
    assert served.state.nodes[beta.id].spec.desired_role is Role.WORKER


def test_events_shows_changes_after_version(served: ControlServer, capsys: Text) -> None:
    version = served.state.version
    main(["node", "drain", "beta"])
    main(["node", "pause", "beta"])
    capsys.readouterr()
    assert main(["events", "--once", "--since", str(version), "--type", "node"]) == 0
    assert "node  update" in (line := capsys.readouterr().out)
    assert line.endswith("beta ready, drain\n")
    assert main(["events", "--once", "--since", str(version + 1), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["object"]["spec"]["availability"] == "pause"
    assert main(["events", "--no-follow", "--since", str(version)]) == 0
    assert len(capsys.readouterr().out.splitlines()) == 2
    assert main(["events", "--no-follow", "--since", "10m"]) == 0
    assert main(["events", "--since", "yesterday"]) == CommandExitCode.USAGE
    assert main(["events", "--type", "planet"]) == CommandExitCode.USAGE
    assert "use cluster, node" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("args", "field", "value"),
    [
        (["--cap-add", "net_admin", "--cap-drop", "CAP_CHOWN"], "capability_add", ("CAP_NET_ADMIN",)),
        (["--dns", "10.0.0.53", "--dns-search", "example.org"], "nameservers", ("10.0.0.53",)),
        (["--host", "db:10.0.0.5", "--host", "db:10.0.0.5"], "hosts", ("db:10.0.0.5",)),
        (["--sysctl", "net.core.somaxconn=99"], "sysctls", {"net.core.somaxconn": "99"}),
        (["--ulimit", "nofile=10:20"], "ulimits", (Ulimit(name="nofile", soft=10, hard=20),)),
        (["--group", "video"], "groups", ("video",)),
        (["--limit-pids", "12"], "pids_limit", 12),
        (["--oom-score-adj", "-5"], "oom_score_adj", -5),
        (["--entrypoint", "/bin/run 'two words'"], "command", ("/bin/run", "two words")),
    ],
)
def test_container_flags_set_spec_fields(served: ControlServer, args: list[str], field: str, value: object) -> None:
    assert main(["service", "create", "--name", "x", "-d", *args, "redis:7"]) == 0
    assert getattr(only_service(served).spec.task.container, field) == value


def test_service_update_adds_replaces_and_removes_list_entries_by_key(served: ControlServer) -> None:
    first = [
        "--generic-resource",
        "gpu=1",
        "--driver-opt",
        "network=none",
        "--log-driver",
        "syslog",
        "--log-opt",
        "tag=x",
    ]
    assert main(["service", "create", "--name", "x", "-d", *first, "--cap-add", "kill", "redis:7"]) == 0
    change = [
        "--generic-resource-add",
        "gpu=2",
        "--driver-opt-rm",
        "network",
        "--log-opt",
        "tag=y",
        "--cap-drop",
        "kill",
    ]
    assert main(["service", "update", "x", "-d", *change]) == 0
    task = only_service(served).spec.task
    assert task.resources.reservations.generic == (GenericResource(kind="gpu", count=2),)
    assert task.driver_options == {}
    assert (task.log_driver.name, task.log_driver.options) == ("syslog", {"tag": "y"})
    assert (task.container.capability_add, task.container.capability_drop) == ((), ("CAP_KILL",))


def test_job_flags_set_completions_and_concurrency(served: ControlServer) -> None:
    served.runs_tasks = False
    args = ["--mode", "replicated-job", "--replicas", "9", "--max-concurrent", "3"]
    assert main(["service", "create", "--name", "x", "-d", *args, "redis:7"]) == 0
    assert only_service(served).spec.mode == ReplicatedJob(max_concurrent=3, total_completions=9)
    assert main(["service", "create", "--name", "y", "-d", "--max-concurrent", "3", "redis:7"]) == CommandExitCode.USAGE


def test_port_forward_listens_only_on_loopback_by_default(served: ControlServer) -> None:
    (command,), parser, out = port_forward.COMMANDS, CommandParser("port-forward", ""), io.StringIO()
    command.arguments(parser)

    async def scenario() -> None:
        async with Client() as client:
            context = Context(client=client, output=CommandOutput(out=out, err=out))
            forwarding = asyncio.create_task(command.run(context, parser.read(["web", "0:80"])))
            await eventually(out.getvalue)
            forwarding.cancel()
            await asyncio.wait([forwarding])

    assert create() == 0
    asyncio.run(scenario())
    assert out.getvalue().startswith("127.0.0.1:")
