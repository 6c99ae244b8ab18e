"""A deployment or rollback applies the safe choice itself, instead of printing a warning and exiting with code 0."""

from __future__ import annotations

import asyncio

import pytest

from tests.sim.test_release_verification import PORT, User, check, program

DATA = {"volumes": {"data": None}}


def database(version: int, **variables: object) -> dict[str, object]:
    return program({"volumes": ["data:/var/lib/postgresql/data"]}, **variables) | {"image": f"postgres:{version}"}


def test_stack_rollback_keeps_image_of_running_database_without_consent() -> None:
    async def scenario(user: User) -> None:
        await user.deploy(file=DATA, db=database(16), web=program())
        await user.deploy(file=DATA, db=database(17), web=program(V=2))
        output = await user.run("stack rollback shop")
        assert "postgres:17" in await user.run("service ls")
        assert user.list_versions("web") == ["1", "2", "1"]
        assert "swarmctl stack rollback --restore-volumes" in output
        await user.run(output.partition("run `swarmctl ")[2].partition("`")[0])
        assert "postgres:16" in await user.run("service ls")

    check(scenario)


def test_stack_rollback_restores_image_of_database_whose_new_image_never_started() -> None:
    async def scenario(user: User) -> None:
        nowhere = {"deploy": {"placement": {"constraints": ["node.labels.disk==ssd"]}}}
        await user.deploy(file=DATA, db=database(16))
        await user.deploy("--timeout 20s", 6, file=DATA, db=database(17, V=2) | nowhere)
        await user.run("stack rollback shop")
        assert "postgres:16" in await user.run("service ls")

    check(scenario)


@pytest.mark.parametrize("order", ["start-first", "stop-first"])
def test_replicas_added_during_paused_update_get_version_that_still_runs(order: str) -> None:
    async def scenario(user: User) -> None:
        deploy = {"deploy": {"replicas": 2, "update_config": {"order": order, "delay": "30s"}}}
        await user.deploy(web=program(deploy))
        await user.run("service update --env-add V=2 --env-add RUN_S=1 --env-add EXIT=1 shop_web", 1)
        assert "paused" in await user.run("service inspect shop_web")
        before = user.list_versions("web").count("1")
        for replicas in 3, 5:
            await user.run(f"service scale --detach shop_web={replicas}")
            await asyncio.sleep(10)
        assert user.list_versions("web").count("1") == before + 3
        await user.run("service update --env-add V=3 --env-rm RUN_S shop_web")
        assert user.list_versions("web").count("3") == 5

    check(scenario)


def test_path_to_verify_requires_port() -> None:
    async def scenario(user: User) -> None:
        assert "publishes no TCP port" in await user.deploy("", 2, web=program({"x-verify": "/healthz"}))
        assert not user.list_versions("web")
        await user.deploy(web=program({"x-verify": "/healthz"}, PORT), worker=program({"x-verify": {"stable": "1s"}}))

    check(scenario)
