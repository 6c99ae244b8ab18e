"""Tests repeated stack deployments, using ``swarmctl`` against a control server."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus import Client, deploy_directory, deploy_stack
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.swarmctl import main
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import HeldVolume, LocalVolume, Service
from swarmbus.kit.model.specs import ContainerSpec, TaskSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.stack_expiry import EXPIRY_LABEL, VOLUMES
from swarmbus.kit.state.transaction import build_update_op, create
from swarmbus.releases.workflows.planning.plan import plan_services
from tests.support.fakes.control_server import ControlServer, ServedSocket
from tests.support.running import run_async
from tests.support.simulated.convergence import a_service_spec

Text = pytest.CaptureFixture[str]


@pytest.fixture
def served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ControlServer]:
    control_socket = ServedSocket(tmp_path / "control.sock")
    control_socket.server.runs_tasks = False
    monkeypatch.setenv("SWARM_SOCKET", control_socket.path)
    yield control_socket.server
    control_socket.close()


def services(server: ControlServer) -> dict[str, Service]:
    return {each.spec.annotations.name: each for each in server.state.services.values()}


def test_redeploy_does_not_restart_tasks_of_stack_that_was_deployed_without_networks(
    served: ControlServer, tmp_path: Path, capsys: Text
) -> None:
    file = tmp_path / "stack.yaml"
    file.write_text("services: {web: {image: 'x:1'}, db: {image: 'y:1'}}\n")
    deploy = ["stack", "deploy", "-d", "-c", str(file), "s"]
    assert main(deploy) == 0
    (network,) = served.state.networks.values()
    assert {each.spec.task.networks[0].target for each in services(served).values()} == {network.id}
    for each in services(served).values():
        served.commit(
            build_update_op(replace(each, spec=replace(each.spec, task=replace(each.spec.task, networks=()))))
        )
    assert main(["network", "rm", "s_default"]) == 0
    before = services(served)
    capsys.readouterr()
    assert main(deploy) == 0
    assert "not on network s_default yet, because joining replaces tasks: s_web, s_db" in capsys.readouterr().err
    assert services(served) == before
    assert not served.state.networks, "no unused network may be created"
    assert main(["stack", "plan", "-c", str(file), "s"]) == 0
    assert "nothing to do" in capsys.readouterr().out
    file.write_text("services: {web: {image: 'x:2'}, db: {image: 'y:1'}}\n")
    assert main(deploy) == 0
    after = services(served)
    assert [len(after[name].spec.task.networks) for name in ("s_web", "s_db")] == [1, 0]
    assert after["s_db"] == before["s_db"]


def test_stack_rm_keeps_volumes_of_preview_environment_whose_expiry_label_was_removed(
    served: ControlServer, tmp_path: Path, capsys: Text
) -> None:
    """Other tools leave the expiry record in place, which would otherwise cause the volumes to be removed."""
    file = tmp_path / "stack.yaml"
    file.write_text("services: {web: {image: x}, db: {image: 'y:1', volumes: ['data:/data']}}\nvolumes: {data: {}}\n")
    deploy = ["stack", "deploy", "-d", "-c", str(file), "--ttl", "3d", "s-2"]
    assert main(deploy) == 0
    (note,) = served.state.configs.values()
    assert note.spec.annotations.labels[VOLUMES] == "docker/s-2_data"
    db = services(served)["s-2_db"]
    labels = {name: value for name, value in db.spec.annotations.labels.items() if name != EXPIRY_LABEL}
    served.commit(
        build_update_op(replace(db, spec=replace(db.spec, annotations=replace(db.spec.annotations, labels=labels))))
    )
    assert main(deploy) == 1
    assert "is permanent" in capsys.readouterr().err
    assert main(["stack", "rm", "s-2"]) == 0
    assert "volume" not in capsys.readouterr().err
    assert not [*served.state.services, *served.state.configs]


def test_preview_expires_only_with_its_own_volumes_until_it_becomes_permanent(
    served: ControlServer, tmp_path: Path
) -> None:
    def add_volume(name: str) -> None:
        served.commit(create(LocalVolume(id=name, node_id=served.node, held=HeldVolume(engine="docker", name=name))))

    (file := tmp_path / "stack.yaml").write_text(
        "services: {db: {image: y, volumes: [new:/a, old:/b, s_lent:/c]}}\n"
        "volumes: {new: {}, old: {}, s_lent: {external: true}}\n"
    )
    deploy = ["stack", "deploy", "-d", "-c", str(file), "s"]
    for existing in "s_old", "s_new":
        add_volume(existing)
        assert main([*deploy, "--prune", "--ttl=3d"]) == 0
        (record,) = served.state.configs.values()
        assert record.spec.annotations.labels[VOLUMES] == "docker/s_new"
    assert main(deploy) == 0
    assert not served.state.configs
    assert EXPIRY_LABEL not in services(served)["s_db"].spec.annotations.labels


@pytest.mark.parametrize("command", ["deploy -d --prune -c stack.yaml", "rm"])
def test_only_prune_and_stack_rm_remove_objects_and_only_those_of_their_stack(
    served: ControlServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    def list_names() -> list[str]:
        tables = served.state.services, served.state.secrets, served.state.configs, served.state.networks
        return sorted(each.name for table in tables for each in table.values())

    monkeypatch.chdir(tmp_path)
    for stack in "s", "s_2":
        Path("stack.yaml").write_text(
            "services: {old: {image: x, secrets: [key], configs: [page], networks: [back]}}\n"
            "secrets: {key: {content: a}}\nconfigs: {page: {content: a}}\nnetworks: {back: {}}\n"
        )
        assert main(["stack", "deploy", "-d", "-c", "stack.yaml", stack]) == 0
    assert main(["service", "rm", "s_old", "s_2_old"]) == 0
    Path("stack.yaml").write_text(
        "services: {web: {x-driver: process, command: a, secrets: [s_key]}}\nsecrets: {s_key: {external: true}}"
    )
    unused = list_names()
    assert main(["stack", "deploy", "-d", "-c", "stack.yaml", "s"]) == 0
    assert list_names() == [*unused, "s_web"]
    assert main(["stack", *command.split(), "s"]) == 0
    assert list_names() == ["s_2_back", "s_2_key", "s_2_page", *(() if command == "rm" else ("s_key", "s_web"))]


def test_stack_plan_queries_only_tasks_of_its_own_stack(served: ControlServer, tmp_path: Path, capsys: Text) -> None:
    served.runs_tasks = True
    file = tmp_path / "stack.yaml"
    file.write_text("services: {web: {image: 'x:1'}}\n")
    assert main(["service", "create", "-d", "--name", "other", "--image", "y:1"]) == 0
    assert main(["stack", "deploy", "-d", "-c", str(file), "s"]) == 0
    served.task_filters.clear()
    assert main(["stack", "plan", "-c", str(file), "s"]) == 0
    assert "nothing to do" in capsys.readouterr().out
    assert {each.service_ids for each in served.task_filters} == {(services(served)["s_web"].id,)}


def test_deploy_checks_stability_of_unchanged_services_concurrently(
    served: ControlServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def get_start_time(_: object) -> float:
        return (
            min((each.status.applied_at for each in served.state.tasks.values()), default=0)
            + time.monotonic()
            - started_at
        )

    started_at = time.monotonic()
    monkeypatch.setattr("swarmbus.releases.workflows.rollout.snapshots._fetch_time", get_start_time)
    served.runs_tasks = True
    file = tmp_path / "stack.yaml"
    file.write_text("services:\n" + "".join(f"  s{n}: {{x-driver: process, command: run}}\n" for n in range(30)))
    assert main(["stack", "deploy", "-d", "-c", str(file), "s"]) == 0
    started_at = time.monotonic()
    assert main(["stack", "deploy", "--stable", "2s", "-c", str(file), "s"]) == 0
    assert 2 <= time.monotonic() - started_at < 30, "the services must share one two-second wait"


def test_oversized_service_is_rejected_before_any_write(served: ControlServer, tmp_path: Path, capsys: Text) -> None:
    file = tmp_path / "stack.yaml"
    large = "x" * 900_000
    file.write_text(
        f"services:\n  a: {{image: x, secrets: [pw]}}\n  b: {{image: x, environment: {{A: {large}}}}}\n"
        "secrets: {pw: {content: x}}\n"
    )
    for verb in ("plan", "deploy"):
        assert main(["stack", verb, "-c", str(file), "s"]) == CommandExitCode.USAGE
        assert f"{file}:3: services.b: task.container.env" in capsys.readouterr().err
    tables = (served.state.services, served.state.secrets, served.state.networks)
    assert not any(tables)


def test_name_conflict_is_detected_before_any_write(served: ControlServer, tmp_path: Path, capsys: Text) -> None:
    assert main(["service", "create", "-d", "--name", "s_web", "x"]) == 0
    file = tmp_path / "stack.yaml"
    file.write_text("services: {web: {image: x, secrets: [pw]}}\nsecrets: {pw: {content: x}}\n")
    for verb in ("plan", "deploy"):
        assert main(["stack", verb, "-c", str(file), "s"]) == CommandExitCode.CONFLICT
        assert "service 's_web' already exists" in capsys.readouterr().err
    assert not served.state.secrets


def test_deploy_does_not_wait_for_service_whose_dependency_failed(
    served: ControlServer, tmp_path: Path, capsys: Text
) -> None:
    file = tmp_path / "stack.yaml"
    file.write_text("services: {web: {image: x, depends_on: [db]}, db: {image: y}}\n")
    assert main(["stack", "deploy", "-d", "-c", str(file), "s"]) == 0
    for each in services(served).values():
        served.add_task(each, 1, TaskState.NEW)
    capsys.readouterr()
    assert main(["stack", "deploy", "--timeout", "100ms", "-c", str(file), "s"]) == CommandExitCode.TIMED_OUT
    stderr = capsys.readouterr().err
    assert "s_web: waits for s_db" in stderr
    assert "service 's_web' did not converge" not in stderr


def test_plan_exit_code_indicates_pending_changes(served: ControlServer, tmp_path: Path) -> None:
    file = tmp_path / "stack.yaml"
    file.write_text("services: {web: {x-driver: process, command: run}}\n")
    plan, deploy = (["stack", verb, "-c", str(file), "s"] for verb in ("plan", "deploy"))
    assert (main(plan), main([*plan, "--exit-code"])) == (CommandExitCode.OK, CommandExitCode.CHANGES)
    assert not served.state.services
    assert main([*deploy, "-d"]) == CommandExitCode.OK
    assert main([*plan, "--exit-code"]) == CommandExitCode.OK
    file.write_text("services: {web: {x-driver: process, command: run, colour: red}}\n")
    assert main([*plan, "--exit-code"]) == CommandExitCode.USAGE, (
        "a usage error must not be reported as a pending change"
    )


def test_interpolation_can_ignore_shell_variables(
    served: ControlServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Text
) -> None:
    monkeypatch.setenv("COLOUR", "red")
    monkeypatch.setenv("SIZE", "large")
    file, variables = tmp_path / "stack.yaml", tmp_path / "some.env"
    service_yaml = "{x-driver: process, command: run, environment: {COLOUR: , SIZE: '${SIZE:-small}', MADE: '$MADE'}}"
    file.write_text(f"services: {{web: {service_yaml}}}\n")
    variables.write_text("MADE=of-$COLOUR\n")
    deploy = ["stack", "deploy", "-d", "-c", str(file), "--env-file", str(variables), "--no-environment", "s"]
    assert main(deploy) == CommandExitCode.USAGE
    assert "the variable COLOUR is not set" in capsys.readouterr().err
    variables.write_text("MADE=here\n")
    assert main(deploy) == CommandExitCode.OK
    assert services(served)["s_web"].spec.task.container.env == ("SIZE=small", "MADE=here")


def test_detached_deployment_waits_for_jobs(served: ControlServer, tmp_path: Path) -> None:
    served.runs_tasks = False
    file = tmp_path / "stack.yaml"
    needs = "depends_on: {job: {condition: service_completed_successfully}}"
    file.write_text(f"services: {{web: {{image: x, {needs}}}, job: {{image: x, deploy: {{mode: replicated-job}}}}}}")
    code = main(["stack", "deploy", "-d", "--timeout=100ms", "-c", str(file), "s"])
    assert (code, set(services(served))) == (CommandExitCode.TIMED_OUT, {"s_job"})


def test_changing_verify_key_is_planned_and_neither_replaces_tasks_nor_reruns_job(
    served: ControlServer, tmp_path: Path, capsys: Text
) -> None:
    file = tmp_path / "stack.yaml"
    text = "services: {web: {image: 'x:1', KEY}, migrate: {image: 'x:1', deploy: {mode: replicated-job}, KEY}}\n"
    file.write_text(text.replace("KEY", ""))
    deploy = ["stack", "deploy", "-d", "-c", str(file), "s"]
    assert main(deploy) == 0
    before = services(served)
    for key, change in ("x-verify: none", "nothing → none"), ("", "none → nothing"):
        file.write_text(text.replace("KEY", key))
        capsys.readouterr()
        assert main(["stack", "plan", "-c", str(file), "s"]) == 0
        assert capsys.readouterr().out.count(f"x-verify.path: {change}\n    no tasks affected") == 2
        assert main(deploy) == 0
        for name, each in services(served).items():
            assert ("swarmbus.verify.path" in each.spec.annotations.labels) == bool(key)
            assert (each.spec.task, each.job_status) == (before[name].spec.task, before[name].job_status)
            assert each.update_status is None


@pytest.mark.parametrize(
    "command",
    [
        ["stack", "deploy", "-d", "-c", "stack.yaml", "s"],
        ["stack", "plan", "-c", "stack.yaml", "s"],
        ["stack", "config", "-c", "stack.yaml"],
        ["deploy", "-d", "--name", "s"],
    ],
)
def test_unset_variable_is_warning_only_with_flag_that_error_names(
    served: ControlServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Text, command: list[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("stack.yaml").write_text("services: {web: {image: '${NO_PREFIX}x:1', user: '${NO_USER:-a$NO_PREFIX}'}}\n")
    assert main(command) == CommandExitCode.USAGE
    assert "--allow-unset-variables" in capsys.readouterr().err
    assert main([*command, "--allow-unset-variables"]) == 0
    assert capsys.readouterr().err.count("the variable NO_PREFIX is not set, so it is empty") == 1
    Path("stack.yaml").write_text("services: {web: {image: 'x:1${NO_TAG:?}'}}\n")
    assert main([*command, "--allow-unset-variables"]) == CommandExitCode.USAGE
    assert "--allow-unset-variables" not in capsys.readouterr().err


@pytest.mark.parametrize(
    "command", ["stack deploy -d -c stack.yaml s", "stack config -c stack.yaml", "deploy -d --name s"]
)
def test_ignored_dotenv_file_causes_warning_with_working_remedy(
    served: ControlServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Text, command: str
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("EXPORTED", "1")
    Path(".env").write_text("BARE=secret\nKEY=secret\nEXPORTED=secret\nUNUSED=secret\n")
    Path("stack.yaml").write_text("services: {web: {image: x, environment: [BARE, 'A=${KEY:-public}$EXPORTED']}}")
    assert main(command.split()) == 0
    (warning,) = (line for line in capsys.readouterr().err.splitlines() if ".env" in line)
    names = "KEY" if "config" in command else "BARE, KEY"
    assert warning.startswith(f"warning: .env is ignored, but sets {names}, which the stack file uses; ")
    assert main([*command.split(), *warning.partition(" add ")[2].split()]) == 0
    output = capsys.readouterr()
    assert "is ignored" not in output.err
    assert "A=secret1" in f"{output.out} {[each.spec for each in served.state.services.values()]}"
    Path("stack.yaml").write_text("services: {web: {image: $KEY}}")
    assert main(command.split()) == CommandExitCode.USAGE
    assert "add --env-file .env" in capsys.readouterr().err


@pytest.mark.parametrize(
    "command",
    [
        "env set a KEY= secret",
        "env set a KEY:secret",
        "env unset a KEY=secret",
        "env ls a KEY=secret",
        "deploy --name a --env-file .env",
    ],
)
def test_misplaced_variable_is_rejected_without_its_value(
    served: ControlServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Text, command: str
) -> None:
    monkeypatch.chdir(tmp_path)
    Path(".env").write_text("KEY=secret")
    Path("Procfile").write_text("worker: sleep 1")
    assert main(command.split()) == CommandExitCode.USAGE
    assert "secret" not in str(capsys.readouterr())


def test_python_workflows_allow_unset_variables_in_stack_and_env_files(served: ControlServer, tmp_path: Path) -> None:
    (tmp_path / "stack.yaml").write_text("services: {web: {image: '${PREFIX}x:1', env_file: web.env}}\n")
    (tmp_path / "web.env").write_text("URL=${BASE}/app\n")
    options: dict[str, Any] = {"environment": {}, "allow_unset_variables": True, "wait": False}

    async def deploy() -> None:
        async with Client() as client:
            await deploy_stack(client, tmp_path / "stack.yaml", name="a", env_files=tmp_path / "web.env", **options)
            await deploy_directory(client, tmp_path, name="b", **options)

    run_async(deploy())
    containers = [each.spec.task.container for each in services(served).values()]
    assert [(each.image, each.env) for each in containers] == [("x:1", ("URL=/app",))] * 2


@pytest.mark.parametrize(("image", "login"), [("one.test/app:2", "secret"), ("two.test/app:2", "")])
def test_plan_keeps_registry_login_only_for_same_registry(image: str, login: str) -> None:
    old = a_service_spec(task=TaskSpec(container=ContainerSpec(image="one.test/app:1", registry_auth="secret")))
    wanted = a_service_spec(task=TaskSpec(container=ContainerSpec(image=image)))
    (step,) = plan_services([wanted], [Service(id=ServiceId("web"), spec=old)], prune=False)
    assert step.spec.task.container.registry_auth == login
