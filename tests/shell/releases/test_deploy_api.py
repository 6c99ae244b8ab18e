"""Planning, options, and errors of ``deploy_stack`` and ``deploy_directory``, against a control server."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus import (
    BlockingClient,
    Client,
    Conflict,
    DeadlineExceeded,
    DeployResult,
    InvalidArgument,
    Replicated,
    deploy_directory,
    deploy_stack,
)
from swarmbus.kit.messages import secrets_configs
from swarmbus.kit.state.transaction import build_remove_op, build_update_op
from tests.support.fakes.control_server import ControlServer, ServedSocket
from tests.support.oracles.plan_count import recorded_plans

STACK = """
services:
  web: {image: "web:${TAG:-1}", secrets: [password], configs: [settings]}
secrets: {password: {content: "${PASSWORD:-one}"}}
configs: {settings: {content: "${SETTINGS:-one}"}}
"""


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ControlServer]:
    served = ServedSocket(tmp_path / "control.sock")
    monkeypatch.setenv("SWARM_SOCKET", served.path)
    yield served.server
    served.close()


def deploy(**options: Any) -> DeployResult:
    async def run() -> DeployResult:
        async with Client() as client:
            return await deploy_stack(client, **{"content": STACK, "name": "shop", "stable_s": 0, **options})

    return asyncio.run(run())


def changes(result: DeployResult) -> set[str]:
    return {f"{each.action} {each.kind} {each.name}" for each in result.changes}


@pytest.mark.parametrize("ttl_s", [None, 3600])
def test_deploy_limits_its_plans_and_services_reference_newly_created_objects(
    server: ControlServer, ttl_s: float | None
) -> None:
    for environment in {}, {"PASSWORD": "two", "SETTINGS": "two"}, {"PASSWORD": "three", "TAG": "2"}:
        with recorded_plans() as plans:
            (web,) = deploy(environment=environment, ttl_s=ttl_s).services
        assert plans == ["shop"] * (2 if ttl_s is None else 3)  # The check, the plan, and one after a new expiry.
        task, state = web.spec.task, server.state
        assert state.secrets[task.container.secrets[0].secret_id].spec.data.decode() == environment.get(
            "PASSWORD", "one"
        )
        assert state.configs[task.container.configs[0].config_id].spec.data.decode() == environment.get(
            "SETTINGS", "one"
        )
        assert state.networks[task.networks[0].target].name == "shop_default"
        assert deploy(environment=environment, ttl_s=ttl_s).changes == ()


def test_deploy_raises_conflict_when_service_changes_after_plan(server: ControlServer) -> None:
    (web,) = deploy().services
    scaled = replace(web, spec=replace(web.spec, mode=Replicated(replicas=7)))
    server.before[secrets_configs.ROTATE_SECRET.name] = lambda: server.commit(build_update_op(scaled))
    with pytest.raises(Conflict, match="shop_web"):
        deploy(environment={"PASSWORD": "two", "TAG": "2"})
    spec = server.state.services[web.id].spec
    assert (spec.mode, spec.task.container.image) == (scaled.spec.mode, scaled.spec.task.container.image)


def test_deploy_plans_again_when_stack_expires_during_deploy(server: ControlServer) -> None:
    (old,) = deploy(ttl_s=60).services
    server.before[secrets_configs.UPDATE_CONFIG.name] = lambda: server.commit(
        build_remove_op(server.state.services[old.id])
    )
    result = deploy(ttl_s=3600)
    assert changes(result) == {"create service shop_web"}
    assert [each.id != old.id for each in result.services] == [True]


def test_dry_run_returns_changes_without_applying_them(server: ControlServer) -> None:
    planned = deploy(dry_run=True)
    assert not planned.converged
    assert not [*server.state.services, *server.state.secrets, *server.state.networks]
    assert len(planned.changes) == 4
    assert deploy().changes == planned.changes
    pruned = deploy(content="services: {db: {image: db}}", prune=True)
    assert {"remove service shop_web", "remove secret shop_password", "create service shop_db"} <= changes(pruned)


def test_deploy_reads_variables_profiles_and_overrides(
    server: ControlServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TAG", "process")
    (tmp_path / "stack.yaml").write_text(STACK)
    (tmp_path / "vars").write_text("TAG=file\n")
    options = {"files": tmp_path / "stack.yaml", "content": "services: {debug: {image: debug, profiles: [dev]}}"}

    def images(**more: Any) -> set[str]:
        return {each.spec.task.container.image for each in deploy(**options, **more).services}

    assert images() == {"web:process"}
    assert images(environment={}) == {"web:1"}
    assert images(environment={}, env_files=tmp_path / "vars", profiles="dev") == {"web:file", "debug"}


def test_deploy_waits_unless_disabled(server: ControlServer) -> None:
    server.runs_tasks = False
    assert not deploy(wait=False).converged
    with pytest.raises(DeadlineExceeded, match="shop_web"):
        deploy(timeout_s=0.05)


@pytest.mark.parametrize(
    "options",
    [{"content": None}, {"files": "missing.yaml"}, {"resolve_image": "often"}, {"ttl_s": 0}, {"timeout_s": -1}],
    ids=str,
)
def test_deploy_stack_rejects_invalid_option(server: ControlServer, options: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument):
        deploy(**options)
    assert not server.state.services


@pytest.mark.parametrize(
    "options",
    [{"directory": "missing"}, {"name": "a b"}, {"rollback": ""}, {"rollback": True, "dry_run": True}],
    ids=str,
)
def test_deploy_directory_rejects_invalid_option(
    server: ControlServer, tmp_path: Path, options: dict[str, Any]
) -> None:
    (tmp_path / "Procfile").write_text("worker: true\n")
    with BlockingClient() as client, pytest.raises(InvalidArgument, match=next(iter(options))):
        deploy_directory(client, **{"directory": tmp_path, **options})
    assert not server.state.services
