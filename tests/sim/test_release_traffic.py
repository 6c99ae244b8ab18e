"""A broken version gets no traffic if its tasks can overlap with the old ones, and fails within seconds otherwise."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from swarmbus.kit.model.workloads.app_variables import PROGRAM
from tests.sim.test_release_verification import JOB, PORT, ROLLBACK, User, check, program

INTERVAL_S = 0.05


def web(replicas: int = 1, update: dict[str, Any] | None = None, **variables: object) -> dict[str, Any]:
    size = {"replicas": replicas} if replicas else {"mode": "global"}
    verify = {"x-verify": {"timeout": "10s"}} if variables.get("STATUS") == 500 and not update else {}
    return program(PORT, verify, {"deploy": {**size, "update_config": update or {"order": "start-first"}}}, **variables)


@asynccontextmanager
async def visit(user: User) -> AsyncIterator[list[str | None]]:
    """Send requests during the block and for a while after it. A failed request is recorded as None."""
    responses: list[str | None] = []

    async def send_requests() -> None:
        while True:
            responses.append(await user.cluster.request("GET", "/"))
            await asyncio.sleep(INTERVAL_S)

    sending = asyncio.create_task(send_requests())
    try:
        yield responses
        await asyncio.sleep(8)
    finally:
        sending.cancel()
        await asyncio.wait([sending])


async def start_held_release(user: User, service: dict[str, Any], run: str = "web:2") -> None:
    """Start a release, and kill its command while the new task waits for its check."""
    deploying = asyncio.create_task(user.deploy(ROLLBACK, web=service))
    await user.wait_for_run(run)
    await asyncio.sleep(2)
    deploying.cancel()
    await asyncio.wait([deploying])


@pytest.mark.parametrize(("before", "after"), [(1, 1), (2, 4), (0, 0)])
def test_broken_version_gets_no_request_and_old_tasks_keep_running(before: int, after: int) -> None:
    async def scenario(user: User) -> None:
        await user.deploy(web=web(before))
        async with visit(user) as responses:
            output = await user.deploy(ROLLBACK, 1, web=web(after, V=2, STATUS=500))
        assert "shop_web: failed: GET / returned 500" in output
        assert "release 2 of shop: rolled back" in output
        assert user.took_s < 25
        assert set(responses) == {"web:1"}
        assert user.list_versions("web").count("1") == (before or 3)

    check(scenario)


def test_release_without_rollback_pauses_update_and_does_not_block_fix() -> None:
    async def scenario(user: User) -> None:
        await user.deploy(web=web(2))
        async with visit(user) as responses:
            for flags, version in ("", 2), ("", 2), ("", 5), (ROLLBACK, 3):
                output = await user.deploy(flags, 1, web=web(2, V=version, STATUS=500))
                assert "GET / returned 500" in output
                assert "the site is down" not in output
            await user.deploy(web=web(2, V=4))
        assert set(responses) == {"web:1", "web:4"}
        await user.run("service update --force --replicas 3 shop_web")
        assert await user.run("why") == "no issues\n"

    check(scenario)


def test_remedies_of_paused_update_work() -> None:
    async def scenario(user: User) -> None:
        await user.deploy(web=web())
        assert "run `swarmctl stack rollback shop`" in await user.deploy("", 1, web=web(V=2, STATUS=500))
        assert "did not pass the check" in (await user.cluster.swarmctl("why")).stdout
        await user.run("stack rollback shop")
        assert user.list_versions("web") == ["1", "2"]
        await user.deploy("", 1, web=web(V=2, STATUS=500))
        await user.deploy("--check-path none", web=web(V=2, STATUS=500))
        await user.deploy("--check-path default", web=web(V=3))
        assert await user.cluster.request("GET", "/") == "web:3"

    check(scenario)


def test_each_slow_replica_gets_requests_only_when_it_is_ready() -> None:
    async def scenario(user: User) -> None:
        await user.deploy(web=web(2))
        async with visit(user) as responses:
            await user.deploy("--timeout 40s", web=web(2, V=2, LISTEN_S=15, WARM_S=15))
            output = await user.deploy(f"{ROLLBACK} --timeout 15s", 1, web=web(2, V=3, LISTEN_S=999))
        assert "release 3 of shop: rolled back" in output
        assert (set(responses), responses[-1]) == ({"web:1", "web:2"}, "web:2")

    check(scenario)


def test_held_task_reports_errors_once_and_has_whole_deadline() -> None:
    async def scenario(user: User) -> None:
        await user.deploy(web=web())
        async with visit(user) as responses:
            output = await user.deploy(ROLLBACK, web=web(V=2, WARM_S=30, WARM_STATUS=500))
            await start_held_release(user, web(V=3, WARM_S=999, WARM_STATUS=500), "web:3")
            await user.run(output.partition("cancel this release with `swarmctl ")[2].partition("`")[0])
            assert user.took_s < 40
            await user.deploy(ROLLBACK, web=web(V=4), release=program(JOB, RUN_S=3))
        assert output.count("the old version keeps serving") == 1
        assert user.took_s < 40
        assert set(responses) == {"web:1", "web:2", "web:4"}

    check(scenario)


def test_hold_covers_restart_and_ends_in_maintenance_mode_or_without_replicas() -> None:
    def site(version: int, replicas: int = 1) -> dict[str, Any]:
        service = web(V=version, WARM_S=12, WARM_STATUS=500)
        return {**service, "deploy": {**service["deploy"], "replicas": replicas, "labels": {PROGRAM: "here"}}}

    async def scenario(user: User) -> None:
        await user.deploy(web=site(1))
        async with visit(user) as responses:
            await user.run("app restart shop")
        assert set(responses) == {"web:1"}
        await user.run("app maintenance -a shop on")
        await user.deploy(ROLLBACK, web=site(2))
        await user.run("app maintenance -a shop off")
        await user.deploy(ROLLBACK, web=site(3, 0))
        await user.run("app scale -a shop web=1")
        assert await user.cluster.request("GET", "/") == "web:3"
        await user.run("app scale -a shop web=2")

    check(scenario)


def test_rollback_to_zero_replicas_waits_for_no_response() -> None:
    async def scenario(user: User) -> None:
        await user.deploy(web=web())
        await user.deploy(web=program(PORT, {"deploy": {"replicas": 0}}))
        await user.deploy(ROLLBACK, 1, web=program(PORT, V=2, STATUS=500))
        assert user.took_s < 60

    check(scenario)


def test_hold_survives_killed_command_and_new_leader() -> None:
    async def scenario(user: User) -> None:
        await user.deploy(web=web())
        async with visit(user) as responses:
            await start_held_release(user, web(V=2, STATUS=500))
            user.cluster.world.managers[0].kill("dispatcher")
            await asyncio.sleep(40)
        assert "rolled back" in await user.run("stack history shop")
        assert set(responses) == {"web:1"}

    check(scenario)


@pytest.mark.parametrize("successor", ["fix", "broken", "update"])
def test_held_version_gets_no_request_when_another_replaces_it(successor: str) -> None:
    async def scenario(user: User) -> None:
        await user.deploy(web=web())
        async with visit(user) as responses:
            await start_held_release(user, web(V=2, STATUS=500))
            if successor == "update":
                await user.run("service update --env-add V=3 --env-rm STATUS shop_web")
            else:
                await user.deploy(
                    ROLLBACK, successor == "broken", web=web(V=3, STATUS=200 if successor == "fix" else 500)
                )
        assert set(responses) == ({"web:1"} if successor == "broken" else {"web:1", "web:3"})

    check(scenario)


def test_canary_gets_its_share_only_after_check() -> None:
    async def scenario(user: User) -> None:
        canary = {"x-canary": "50%:manual"}
        await user.deploy(web=web(2, canary))
        async with visit(user) as responses:
            await user.deploy(f"{ROLLBACK} --timeout 15s", 1, web=web(2, canary, V=2, STATUS=500))
            await user.deploy(ROLLBACK, web=web(2, canary, V=3, WARM_S=10))
        assert set(responses) == {"web:1", "web:3"}
        await user.run("service promote shop_web")

    check(scenario)


def test_held_service_is_checked_while_job_waits_for_it() -> None:
    async def scenario(user: User) -> None:
        for version, status in (1, 200), (2, 200), (3, 500):
            job = program(JOB, {"depends_on": ["web"]}, RUN_S=1, V=version)
            await user.deploy(ROLLBACK, status == 500, web=web(V=version, STATUS=status), job=job)
        assert user.list_versions("web") == ["1", "2", "3"]

    check(scenario)


def test_server_errors_are_retried_while_another_service_may_be_starting() -> None:
    async def scenario(user: User) -> None:
        await user.deploy(web=web())
        database = program(image="scripted-db", LISTEN_S=25)
        assert "returned 200" in await user.deploy(web=web(V=2, WARM_S=25, WARM_STATUS=500), db=database)

    check(scenario)


@pytest.mark.parametrize("replicas", [1, 3])
def test_server_errors_end_stop_first_release_within_seconds(replicas: int) -> None:
    async def scenario(user: User) -> None:
        update = {"order": "stop-first", "delay": "30s"}
        await user.deploy(web=web(replicas, update))
        async with visit(user) as responses:
            await user.deploy(f"{ROLLBACK} --timeout 10m", 1, web=web(replicas, update, V=2, STATUS=500))
        assert responses.count(None) * INTERVAL_S < 12
        assert user.list_versions("web").count("2") == 1

    check(scenario)
