"""A release fails only for a problem that it caused, and only at a deadline. Runs ``swarmctl`` in the simulator."""

from __future__ import annotations

import asyncio
import re
import shlex
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import yaml

from tests.reference import stack_file
from tests.reference.simulated import SimulatedCluster, run_scenario
from tests.reference.stack_file import STACK

PORT = {"ports": [{"published": stack_file.PORT, "target": 80}]}
ONE_SHOT = {"deploy": {"restart_policy": {"condition": "none"}}}
ON_FAILURE = {"deploy": {"restart_policy": {"condition": "on-failure"}}}
JOB = {"deploy": {"mode": "replicated-job", "restart_policy": {"condition": "none"}}}
ROLLBACK = "--failure-action rollback"


def program(*keys: dict[str, Any], image: str = "scripted", **variables: object) -> dict[str, Any]:
    """Return a service. ``_Programs._run_script`` describes the variables."""
    merged = {key: value for each in keys for key, value in each.items()}
    return {"image": f"{image}:1", "environment": {name: str(value) for name, value in variables.items()}, **merged}


class User:
    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.took_s = 0.0

    async def run(self, command: str, code: int = 0) -> str:
        started_at = self.cluster.world.loop.time()
        outcome = await self.cluster.swarmctl(*shlex.split(command))
        self.took_s = self.cluster.world.loop.time() - started_at
        self.cluster.note(f"$ swarmctl {command}\n{outcome.stderr}{outcome.stdout}")
        assert (outcome.code, "Traceback" in outcome.stderr) == (code, False)
        return outcome.stderr + outcome.stdout

    async def deploy(self, flags: str = "", code: int = 0, file: dict[str, Any] | None = None, **services: Any) -> str:
        content = {"services": services, "networks": {"default": {"driver": "bridge"}}, **(file or {})}
        (path := self.cluster.directory / "stack.yaml").write_text(yaml.safe_dump(content, sort_keys=False))
        return await self.run(f"stack deploy {flags} -c {path} {STACK}", code)

    async def wait_for_run(self, run: str) -> None:
        async with asyncio.timeout(60):
            while run not in self.cluster.runs:  # noqa: ASYNC110 - polling is free in virtual time
                await asyncio.sleep(0.5)

    def list_versions(self, service: str) -> list[str]:
        """Return the version of each start of a service's program."""
        return [
            each.partition(":")[2] for each in self.cluster.runs if each.startswith(f"{service}:") and "=" not in each
        ]


def check(scenario: Callable[[User], Awaitable[None]]) -> None:
    failure, transcript = run_scenario(lambda cluster: scenario(User(cluster)))
    if failure is not None:
        raise AssertionError(transcript) from failure


# -- ports


def test_slow_starter_is_retried_until_its_deadline() -> None:
    async def scenario(user: User) -> None:
        assert "app is available at" in await user.deploy(app=program(PORT, LISTEN_S=40))
        for slow in {"WARM_S": 60}, {"WARM_S": 40, "WARM_STATUS": 500}, {"LISTEN_S": 70}:
            held = {"deploy": {"update_config": {"order": "start-first"}}} if "WARM_STATUS" in slow else {}
            output = await user.deploy(ROLLBACK, app=program(PORT, held, **slow))
            assert "retrying for up to 120 s" in output
            assert "app: GET / returned 200" in output
        output = await user.deploy(ROLLBACK, 1, app=program(PORT, {"x-verify": {"timeout": "20s"}}, LISTEN_S=70, V=5))
        assert "must listen on port 80" in output
        assert "if it needs longer to start" in output
        assert "release 5 of shop: rolled back" in output

    check(scenario)


def test_publish_rm_rejects_port_number_that_cluster_chose() -> None:
    async def scenario(user: User) -> None:
        await user.deploy(web=program({"ports": ["80"]}))
        number = re.findall(r"\b3\d{4}\b", await user.run("service ls"))[0]
        assert "use --publish-rm 80" in await user.run(f"service update --publish-rm {number} shop_web", 2)

    check(scenario)


def test_problem_that_is_not_new_is_warning_and_address_is_not_called_available() -> None:
    async def scenario(user: User) -> None:
        deaf = program({"ports": ["8081:80", "5432:5432"], "x-verify": {"timeout": "5s"}}, LISTEN_S=9999)
        for version in 1, 2:
            output = await user.deploy(web=program(PORT, STATUS=500, V=version), deaf=deaf)
            assert "warning: shop_web: GET / returned 500" in output
            assert "warning: shop_deaf port 5432: a connection failed" in output
            assert "is available" not in output
            assert user.took_s < 40
        output = await user.deploy("--timeout 30s", 1, web=program(PORT, LISTEN_S=9999, V=3), deaf=deaf)
        assert "the site is down: no working task of shop_web" in output

    check(scenario)


def test_server_error_fails_again_when_same_file_is_deployed_again() -> None:
    async def scenario(user: User) -> None:
        await user.deploy(web=program(PORT))
        for version in 2, 2, 3:
            output = await user.deploy("--timeout 20s", 1, web=program(PORT, STATUS=500, V=version))
            assert "the site is down" in output
            assert "run `swarmctl stack rollback shop`" in output

    check(scenario)


def test_unchanged_service_fails_release_that_breaks_it() -> None:
    async def scenario(user: User) -> None:
        front = program(PORT, {"x-verify": {"timeout": "10s"}}, PROXIES="api")
        await user.deploy(front=front, api=program())
        assert "shop_front: failed: GET / returned 502" in await user.deploy(
            "", 1, front=front, api=program(STATUS=500)
        )

    check(scenario)


def test_check_that_user_chose_is_binding_and_remembered() -> None:
    async def scenario(user: User) -> None:
        broken, short = program(PORT, STATUS=500), "--timeout 20s"
        await user.deploy(f"{short} --check-path /", 1, api=broken)
        assert "using --check-path /, as in release 1" in await user.deploy(short, 1, api=broken)
        assert "GET /healthz returned 200" in await user.deploy(api=broken | {"x-verify": "/healthz"})
        await user.deploy("--check-path none", api=broken)
        output = await user.deploy(api=program(PORT, LISTEN_S=9999))
        assert "api is published at" in output
        await user.deploy(short, 1, api=broken | {"x-verify": "/"})
        assert "using --check-path" not in await user.deploy("--check-path default", api=program(PORT))

    check(scenario)


# -- crashes


@pytest.mark.parametrize("order", ["stop-first", "start-first"])
def test_release_succeeds_when_service_recovers_from_early_crash(order: str) -> None:
    async def scenario(user: User) -> None:
        keys = {"deploy": {"replicas": 2, "update_config": {"order": order}}}
        for version, run_s in enumerate((6, 1, 8)):
            output = await user.deploy(app=program(keys, V=version, RUN_S=run_s, EXIT=1, EXITS=1))
            assert "shop_app failed once, and has recovered" in output
            assert user.list_versions("app").count(str(version)) == 3
        assert await user.run("why") == "no issues\n"

    check(scenario)


@pytest.mark.parametrize("image", ["scripted-db", "scripted"])
def test_application_may_crash_until_its_database_listens(image: str) -> None:
    async def scenario(user: User) -> None:
        for version in 1, 2:
            database = program(image=image, LISTEN_S=80, V=version)
            await user.deploy(db=database, app=program(NEEDS="db", RUN_S=1, EXIT=1, V=version))
            assert user.list_versions("app").count(str(version)) > 5

    check(scenario)


@pytest.mark.parametrize("run_s", [0, 8])
def test_crash_loop_fails_release_and_names_command_that_undoes_it(run_s: int) -> None:
    async def scenario(user: User) -> None:
        crashing = program(PORT, RUN_S=run_s, EXIT=3, V=2)
        await user.deploy(web=program(PORT))
        assert "the previous version of shop runs again" in await user.deploy(ROLLBACK, 1, web=crashing)
        output = await user.deploy("", 1, web=crashing)
        assert "exited with code 3 (3 attempts)" in output
        assert "the site is down: no working task of shop_web" in output
        assert "run `swarmctl stack rollback shop`" in output
        assert user.took_s < 60

    check(scenario)


def test_crash_loop_ends_early_when_no_other_service_can_be_its_cause() -> None:
    async def scenario(user: User) -> None:
        for version, fault in (1, {}), (2, {"RUN_S": 0, "EXIT": 1}):
            worker = program({"command": ["other"]}, V=version)
            proxy = program({"depends_on": ["web"]}, image="scripted-proxy", V=version)
            await user.deploy(ROLLBACK, len(fault) // 2, web=program(V=version, **fault), worker=worker, proxy=proxy)
        assert user.took_s < 80

    check(scenario)


def test_automatic_rollback_waits_until_previous_version_responds() -> None:
    async def scenario(user: User) -> None:
        await user.deploy(web=program(PORT, LISTEN_S=45))
        await user.deploy(ROLLBACK, 1, web=program(PORT, RUN_S=1, EXIT=1))
        assert await user.cluster.request("GET", "/") == "web:1"

    check(scenario)


def test_first_version_that_fails_twice_gets_no_advice_to_roll_back() -> None:
    async def scenario(user: User) -> None:
        for version in 1, 2:
            assert "stack rollback" not in await user.deploy("--timeout 9s", 1, web=program(RUN_S=1, EXIT=1, V=version))

    check(scenario)


def test_unchanged_service_that_exits_or_was_down_does_not_fail_release() -> None:
    async def scenario(user: User) -> None:
        others = {
            "batch": program(RUN_S=8),
            "pinned": program({"deploy": {"placement": {"constraints": ["node.hostname==w2"]}}}),
        }
        assert "shop_batch exited with code 0, and is restarted" in await user.deploy(web=program(), **others)
        await user.run("node update --availability drain w2")
        for version in 2, 3, 4:
            output = await user.deploy(web=program(V=version), **others)
            assert "shop_pinned is unchanged, and has a problem that this release didn't cause" in output
            assert "shop is deployed, but a problem remains in" in output

    check(scenario)


def test_services_that_wait_for_node_share_one_deadline() -> None:
    async def scenario(user: User) -> None:
        nowhere = program({"deploy": {"placement": {"constraints": ["node.hostname==missing"]}}})
        output = await user.deploy("", 1, a=nowhere, b=nowhere, c=program({"depends_on": ["a"]}))
        assert "shop_c: waits for shop_a" in output
        assert user.took_s < 80

    check(scenario)


# -- services that run to completion


@pytest.mark.parametrize(
    "keys",
    [
        {"deploy": {"mode": "global", "restart_policy": {"delay": "24h"}}},
        {"deploy": {"mode": "global", "restart_policy": {"condition": "on-failure"}}},
        {"deploy": {"replicas": 2, "restart_policy": {"condition": "on-failure"}}, "healthcheck": {"disable": True}},
        {"deploy": {"replicas": 2, "restart_policy": {"condition": "on-failure"}}, "healthcheck": {"test": "false"}},
    ],
)
def test_service_that_exits_as_planned_can_be_deployed_again_and_updated(keys: dict[str, Any]) -> None:
    async def scenario(user: User) -> None:
        for version in 1, 1, 2:
            await user.deploy(task=program(keys, RUN_S=3, V=version))
            assert user.took_s < 60
        assert user.list_versions("task").count("1") == user.list_versions("task").count("2") > 1

    check(scenario)


def test_init_service_without_restart_setting_gets_hint() -> None:
    async def scenario(user: User) -> None:
        assert "mode: replicated-job" in await user.deploy("", 1, init=program(RUN_S=1))

    check(scenario)


@pytest.mark.parametrize("keys", [ONE_SHOT, JOB])
def test_failed_migration_runs_again_in_next_deployment(keys: dict[str, Any]) -> None:
    async def scenario(user: User) -> None:
        migration = program(keys, RUN_S=1, EXIT=1, NEEDS="db")
        assert "keeps retrying" not in await user.deploy("", 1, migrate=migration)
        await user.deploy("", 1, migrate=migration)
        assert user.list_versions("migrate") == ["1", "1"]

    check(scenario)


@pytest.mark.parametrize("keys", [ONE_SHOT, ON_FAILURE])
def test_automatic_rollback_restores_worker_but_does_not_rerun_migration(keys: dict[str, Any]) -> None:
    async def scenario(user: User) -> None:
        await user.deploy(migrate=program(keys, RUN_S=1), worker=program(keys), web=program())
        new = {"migrate": program(keys, RUN_S=1, V=2), "worker": program(keys, V=2), "web": program(RUN_S=1, EXIT=1)}
        assert "release 2 of shop: rolled back" in await user.deploy(ROLLBACK, 1, **new)
        assert (user.list_versions("migrate"), user.list_versions("worker")) == (["1", "2"], ["1", "2", "1"])

    check(scenario)


def test_release_waits_for_result_of_migration_that_is_not_job() -> None:
    async def scenario(user: User) -> None:
        await user.deploy(migrate=program(ONE_SHOT, RUN_S=1))
        assert "exited with code 1" in await user.deploy("", 1, migrate=program(ONE_SHOT, RUN_S=50, EXIT=1))

    check(scenario)


@pytest.mark.parametrize("keys", [JOB, ON_FAILURE])
def test_second_deployment_does_not_stop_running_migration(keys: dict[str, Any]) -> None:
    async def scenario(user: User) -> None:
        await user.deploy(migrate=program(keys, RUN_S=1))
        await user.deploy("-d", migrate=program(keys, RUN_S=90, V=2))
        await user.wait_for_run("migrate:2")
        await asyncio.sleep(5)
        output = await user.deploy("--timeout 10s", 6, migrate=program(keys, RUN_S=90, V=3))
        assert "release 2 of shop is still in progress, so nothing was changed" in output
        await user.deploy(migrate=program(keys, RUN_S=30, V=3))
        assert user.cluster.runs[-4:] == ["migrate:2", "migrate:2=0", "migrate:3", "migrate:3=0"]
        await user.deploy("-d", migrate=program(keys, RUN_S=90, V=4))
        await user.wait_for_run("migrate:4")
        await asyncio.sleep(5)
        output = await user.deploy("-d --timeout 1s", 6, migrate=program(keys, RUN_S=1, V=5))
        await user.run(output.partition("to cancel it, run `swarmctl ")[2].partition("`")[0])
        output = await user.deploy("-d --timeout 10s", 6, migrate=program(keys, RUN_S=1, V=5))
        assert "no service was changed, because shop_migrate is still running" in output
        assert "run `swarmctl service rm shop_migrate`, and deploy again" in output
        await user.run("service rm shop_migrate")
        await user.deploy(migrate=program(keys, RUN_S=1, V=5))

    check(scenario)


def test_wait_for_job_that_hangs_has_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmbus.releases.core.rollout.limits.LONG_WORK_S", 30.0)

    async def scenario(user: User) -> None:
        output = await user.deploy("", 6, job=program(JOB))
        assert "did not converge within" in output
        assert "use --timeout to wait longer" in output

    check(scenario)


@pytest.mark.parametrize(("keys", "run_s"), [(ONE_SHOT, 1), (ON_FAILURE, 1), (ON_FAILURE, 14)])
def test_corrected_migration_succeeds(keys: dict[str, Any], run_s: int) -> None:
    async def scenario(user: User) -> None:
        await user.deploy("--timeout 20s", 1, migrate=program(keys, RUN_S=run_s, EXIT=1))
        await asyncio.sleep(run_s)  # The next deployment stops the long one in the middle of an attempt.
        await user.deploy(migrate=program(keys, RUN_S=1, V=2))
        assert await user.run("why") == "no issues\n"

    check(scenario)


@pytest.mark.parametrize("keys", [PORT | ONE_SHOT, PORT | ON_FAILURE, ON_FAILURE])
def test_server_or_worker_that_exits_with_code_0_is_rolled_back(keys: dict[str, Any]) -> None:
    async def scenario(user: User) -> None:
        await user.deploy(app=program(keys))
        assert "release 2 of shop: rolled back" in await user.deploy(ROLLBACK, 1, app=program(keys, RUN_S=10))

    check(scenario)


def test_first_run_of_migration_is_not_stopped_silently() -> None:
    async def scenario(user: User) -> None:
        await user.deploy(migrate=program(ON_FAILURE, RUN_S=90))
        assert "and this one stops it" in await user.deploy(migrate=program(ON_FAILURE, RUN_S=90, V=2))

    check(scenario)


def test_service_that_once_exited_with_code_0_is_worker_again_after_long_run() -> None:
    async def scenario(user: User) -> None:
        await user.deploy(db=program(ON_FAILURE, RUN_S=1))
        await user.deploy(db=program(ON_FAILURE, V=2))
        for version in 3, 4:
            await user.deploy(db=program(ON_FAILURE, V=version))
        assert user.took_s < 30

    check(scenario)


def test_workers_that_exit_in_turn_can_be_scaled() -> None:
    async def scenario(user: User) -> None:
        for replicas in 1, 2, 3:
            keys = {"deploy": {"replicas": replicas, "restart_policy": {"delay": "20s"}}}
            await user.deploy(batch=program(keys, RUN_S=6))
            assert user.took_s < 60

    check(scenario)


# -- the leader finishes the release


def test_leader_creates_backup_job_and_prunes_after_client_has_left() -> None:
    async def scenario(user: User) -> None:
        secrets = {"secrets": {"old": {"content": "x"}}}
        await user.deploy(file=secrets, web=program({"secrets": ["old"]}))
        volumes = {"volumes": {"data": {"x-backup": {"to": user.cluster.backup_destination}}}}
        web = program(
            {"volumes": ["data:/data"], "depends_on": {"job": {"condition": "service_completed_successfully"}}}, V=2
        )
        deploying = asyncio.create_task(user.deploy("--prune", file=volumes, job=program(JOB, RUN_S=10), web=web))
        await user.wait_for_run("job:1")
        deploying.cancel()
        await asyncio.wait([deploying])
        async with asyncio.timeout(120):
            while "deploying" in await user.run("stack history shop"):  # noqa: ASYNC110 - polling is free in virtual time
                await asyncio.sleep(5)
        assert "backup" in await user.run("service ls")
        assert "shop_old" not in await user.run("secret ls")

    check(scenario)
