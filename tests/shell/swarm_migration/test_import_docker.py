"""Tests ``swarmctl import docker``, which imports a Docker Swarm cluster through its API and is idempotent."""

from __future__ import annotations

import base64
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from swarmbus.cli.framework import local_nodes
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.swarmctl import main
from swarmbus.features.swarm_migration.core.steps import ImportStep, Kind
from swarmbus.features.swarm_migration.workflows import service_import
from swarmbus.kit.model.objects import LocalVolume
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.storage.local_volumes import HeldVolume, VolumeKey, build_local_volume_id
from swarmbus.kit.state.transaction import create
from tests.support.fakes.control_server import ControlServer, ServedSocket
from tests.support.fakes.scripted_engine import ScriptedEngine, scripted_engine

Text = pytest.CaptureFixture[str]


def service(name: str, **more: Any) -> dict[str, Any]:
    container = {"Image": "shop:1@sha256:" + "1" * 64, "Isolation": "default", "Init": False, **more}
    template = {
        "ContainerSpec": container,
        "Networks": [{"Target": "n1", "Aliases": ["web"]}],
        "ForceUpdate": 0,
        "Runtime": "container",
    }
    spec = {"Name": name, "Labels": {"com.docker.stack.namespace": "shop"}, "TaskTemplate": template}
    return {
        "ID": f"id-{name}",
        "Spec": {**spec, "Mode": {"Replicated": {"Replicas": 2}}, "EndpointSpec": {"Mode": "vip"}},
    }


def reference(kind: str, name: str) -> dict[str, Any]:
    file = {"Name": name, "UID": "0", "GID": "0", "Mode": 0o444}
    return {f"{kind}ID": f"id-{name}", f"{kind}Name": name, "File": file}


JOB = service("migrate")
JOB["Spec"]["Mode"] = {"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 1}}
DOCKER_OBJECTS: dict[str, Any] = {
    "nodes": [
        {"Spec": {"Labels": {"disk": "ssd"}}, "Description": {"Hostname": "beta"}},
        {"Spec": {"Labels": {"disk": "ssd"}}, "Description": {"Hostname": "elsewhere"}},
    ],
    "networks": [
        {
            "Id": "n1",
            "Name": "back",
            "Driver": "overlay",
            "Scope": "swarm",
            "IPAM": {"Driver": "default", "Config": [{"Subnet": "10.0.1.0/24"}]},
            "Options": {"com.docker.network.driver.overlay.vxlanid_list": "4097"},
        },
        {"Id": "n2", "Name": "ingress", "Driver": "overlay", "Scope": "swarm", "Ingress": True},
    ],
    "configs": [{"ID": "id-site", "Spec": {"Name": "site", "Labels": {}, "Data": base64.b64encode(b"hello").decode()}}],
    "secrets": [{"ID": "id-password", "Spec": {"Name": "password", "Labels": {}}}],
    "services": [
        service("web", Configs=[reference("Config", "site")]),
        service("db", Secrets=[reference("Secret", "password")]),
        JOB,
    ],
    "tasks": [],
}


class Manager(ScriptedEngine):
    """A fake Docker Swarm manager."""

    def respond(self, method: str, path: str, body: bytes) -> tuple[int, object]:
        return 200, DOCKER_OBJECTS[path.strip("/").partition("?")[0]]


@pytest.fixture
def served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ControlServer]:
    control_socket = ServedSocket(tmp_path / "control.sock")
    monkeypatch.setenv("SWARM_SOCKET", control_socket.path)
    with scripted_engine(tmp_path, kind=Manager) as engine:
        monkeypatch.setenv("DOCKER_HOST", f"unix://{engine.socket_path}")
        yield control_socket.server
    control_socket.close()


def test_import_shows_plan_first_and_creates_only_missing_objects(
    served: ControlServer, tmp_path: Path, capsys: Text
) -> None:
    assert main(["import", "docker"]) == 0
    assert capsys.readouterr().out.splitlines() == [
        "~ label node beta: disk=ssd",
        "! blocked node elsewhere: it has not joined this cluster; labels: disk=ssd",
        "+ create network back",
        "+ create config site",
        "! blocked secret password: Docker does not export secrets; run swarmctl secret create password FILE",
        "+ create service web",
        "! blocked service db: it requires secret password",
        "= skip service migrate: this job would run again; to import it, specify its name",
        "nothing was changed: use --apply to import",
    ]
    assert main(["import", "docker", "--dry-run"]) == 0
    assert main(["import", "docker", "--dry-run", "--apply"]) == CommandExitCode.USAGE
    assert not served.state.services
    assert main(["import", "docker", "--apply"]) == CommandExitCode.FAILED
    assert "not imported: db" in capsys.readouterr().err
    (web,) = served.state.services.values()
    (network,), (config,) = served.state.networks.values(), served.state.configs.values()
    assert (network.spec.annotations.name, config.spec.data) == ("back", b"hello")
    assert web.spec.task.container.configs[0].config_id == config.id
    assert [use.target for use in web.spec.task.networks] == [network.id]
    assert [node.spec.annotations.labels for node in served.state.nodes.values()].count({"disk": "ssd"}) == 1
    (tmp_path / "password").write_text("x")
    assert main(["secret", "create", "password", str(tmp_path / "password")]) == 0
    assert main(["import", "docker", "--apply"]) == 0
    assert {each.spec.annotations.name for each in served.state.services.values()} == {"web", "db"}
    capsys.readouterr()
    assert main(["import", "docker", "--apply"]) == 0
    assert "nothing to do" in capsys.readouterr().out


def test_import_of_named_services_includes_only_their_dependencies(served: ControlServer, capsys: Text) -> None:
    assert main(["import", "docker", "db"]) == 0
    output = capsys.readouterr().out
    assert "secret password" in output
    assert "site" not in output
    assert "web" not in output
    assert main(["import", "docker", "migrate"]) == 0
    assert "create service migrate" in capsys.readouterr().out
    assert main(["import", "docker", "shop"]) == CommandExitCode.NOT_FOUND
    assert "has no service shop" in capsys.readouterr().err


def test_import_rejects_unusable_docker_host(served: ControlServer, tmp_path: Path, capsys: Text) -> None:
    assert main(["import", "docker", "-H", f"unix://{tmp_path}/none.sock"]) == CommandExitCode.FAILED
    assert "is not responding" in capsys.readouterr().err
    assert main(["import", "docker", "-H", "tcp://127.0.0.1:1"]) == CommandExitCode.USAGE


@pytest.mark.parametrize(
    ("host", "copies", "order", "is_created", "text"),
    [
        ("beta", {"beta"}, "stop-first", True, "waits until you run `docker service scale pg=0`"),
        ("beta", {"beta"}, "start-first", True, "`docker service scale pg=0`"),
        ("beta", {"alpha", "beta"}, "stop-first", False, "`swarmctl volume pin docker/data beta`"),
        ("beta", {"alpha"}, "stop-first", False, "that node does not report it yet; wait"),
        ("elsewhere", {"alpha"}, "stop-first", False, "on host elsewhere, which has not joined this cluster"),
    ],
)
def test_import_fails_when_docker_swarm_uses_volume(
    served: ControlServer,
    monkeypatch: pytest.MonkeyPatch,
    capsys: Text,
    *,
    host: str,
    copies: set[str],
    order: str,
    is_created: bool,
    text: str,
) -> None:
    database = service("pg", Mounts=[{"Type": "volume", "Source": "data", "Target": "/data"}])
    database["Spec"] |= {"Mode": {"Replicated": {"Replicas": 1}}, "UpdateConfig": {"Order": order}}
    status = {"State": "running", "ContainerStatus": {"ContainerID": "c"}}
    task = {
        "ServiceID": "id-pg",
        "Slot": 1,
        "NodeID": "x",
        "DesiredState": "running",
        "CreatedAt": "",
        "Status": status,
    }
    monkeypatch.setitem(DOCKER_OBJECTS, "services", [database])
    monkeypatch.setitem(DOCKER_OBJECTS, "tasks", [task])
    monkeypatch.setitem(DOCKER_OBJECTS, "nodes", [{"ID": "x", "Spec": {}, "Description": {"Hostname": host}}])
    for node in [each for each in served.state.nodes.values() if each.description.hostname in copies]:
        volume_id = build_local_volume_id(node.id, VolumeKey(engine="docker", name="data"))
        served.commit(create(LocalVolume(id=volume_id, node_id=node.id, held=HeldVolume(name="data", engine="docker"))))
    assert main(["import", "docker"]) == 0
    assert text in capsys.readouterr().out
    assert main(["import", "docker", "--apply"]) == CommandExitCode.FAILED
    assert bool(served.state.services) is is_created


def test_docker_swarm_socket_is_not_listed_as_cluster(tmp_path: Path) -> None:
    names = ("docker/swarm/control.sock", "docker/libnetwork/1.sock", "swarm/control.sock")
    with ExitStack() as stack:
        for path in (tmp_path / name for name in names):
            path.parent.mkdir(parents=True, exist_ok=True)
            stack.callback(ServedSocket(path).close)
        found = [each for each in local_nodes.find_control_sockets() if each.startswith(f"{tmp_path}/")]
    assert found == [str(tmp_path / "swarm/control.sock")]


def serve_admin_only_service(monkeypatch: pytest.MonkeyPatch, **used: Any) -> None:
    mounts = [{"Type": "bind", "Source": "/srv", "Target": "/srv", "ReadOnly": True}]
    web = service("web", Mounts=mounts, **used)
    web["Spec"]["Mode"] = {"Replicated": {"Replicas": 0}}  # The fake manager has no tasks.
    monkeypatch.setitem(DOCKER_OBJECTS, "services", [web])
    monkeypatch.setitem(DOCKER_OBJECTS, "nodes", [])


@pytest.mark.parametrize("mode", [(), ("--stack", "shop")], ids=["by name", "stack"])
@pytest.mark.parametrize(
    ("kind", "data", "has_operator", "text"),
    [
        ("config", "other", False, "config site, but it differs from the one in Docker Swarm"),
        ("config", "hello", True, ""),
        ("secret", "x", True, "secret password, but operator ci could have changed it"),
        ("secret", "x", False, ""),
    ],
)
def test_admin_only_service_gets_no_existing_object_that_operator_could_have_written(
    served: ControlServer,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    capsys: Text,
    *,
    mode: tuple[str, ...],
    kind: str,
    data: str,
    has_operator: bool,
    text: str,
) -> None:
    name, key = "site" if kind == "config" else "password", kind.capitalize()
    serve_admin_only_service(monkeypatch, **{f"{key}s": [reference(key, name)]})
    for path in ("containers/json", "volumes") if mode else ():
        monkeypatch.setitem(DOCKER_OBJECTS, path, [])
    (tmp_path / "data").write_text(data)
    assert main([kind, "create", "--label", "com.docker.stack.namespace=shop", name, str(tmp_path / "data")]) == 0
    if has_operator:
        operator = User(name="ci", role=UserRole.OPERATOR, public_key=b"c" * 32, ends_at=2e9, stacks=("shop",))
        monkeypatch.setattr("swarmbus.client.users.Users.list", AsyncMock(return_value=[operator]))
    main(["import", "docker", *mode])
    output = capsys.readouterr().out
    assert text in output
    assert ("blocked service web" in output) is bool(text)
    if text:
        assert main(["import", "docker", *mode, "--apply"]) == CommandExitCode.FAILED
        assert not served.state.services
        capsys.readouterr()
        assert main(["import", "docker", *mode, "--trust-existing"]) == 0
        assert "blocked service web" not in capsys.readouterr().out


@pytest.mark.usefixtures("served")
@pytest.mark.parametrize("flags", [(), ("--trust-existing",)])
def test_import_lists_every_object_that_operator_could_have_written(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: Text, flags: tuple[str, ...]
) -> None:
    used = {"Configs": [reference("Config", "site")], "Secrets": [reference("Secret", "password")]}
    serve_admin_only_service(monkeypatch, **used)
    (tmp_path / "data").write_text("other")
    for kind, name in ("config", "site"), ("secret", "password"):
        assert main([kind, "create", name, str(tmp_path / "data")]) == 0
    operator = User(name="ci", role=UserRole.OPERATOR, public_key=b"c" * 32, ends_at=2e9)
    monkeypatch.setattr("swarmbus.client.users.Users.list", AsyncMock(return_value=[operator]))
    assert main(["import", "docker", *flags]) == 0
    output = capsys.readouterr().out
    assert "warning: it uses the existing config site, but it differs" in output
    assert "warning: it uses the existing secret password, but operator ci" in output


def test_import_removes_admin_only_service_when_config_is_rotated_just_before_its_creation(
    served: ControlServer, monkeypatch: pytest.MonkeyPatch, capsys: Text
) -> None:
    apply_step = service_import.apply_step

    async def rotate_and_apply(context: Context, step: ImportStep, *arguments: Any) -> None:
        if step.kind is Kind.SERVICE:
            await context.client.configs.rotate("site", b"planted")
        await apply_step(context, step, *arguments)

    serve_admin_only_service(monkeypatch, Configs=[reference("Config", "site")])
    monkeypatch.setattr(service_import, "apply_step", rotate_and_apply)
    assert main(["import", "docker", "--apply", "--detach"]) != 0
    assert "config site was written by another client" in capsys.readouterr().err
    assert not served.state.services
