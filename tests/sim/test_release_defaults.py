"""A deployment or rollback applies the safe choice itself, instead of printing a warning and exiting with code 0."""

from __future__ import annotations

import asyncio

import pytest

from tests.sim.test_release_verification import JOB, PORT, User, check, program

DATA = {"volumes": {"data": None}}
SLOW_UPDATE = {"deploy": {"replicas": 2, "update_config": {"order": "stop-first", "delay": "15s"}}}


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


async def time_out_with_server_error(user: User) -> str:
    await user.deploy(web=program(PORT, SLOW_UPDATE))
    return await user.deploy("--timeout 8s", 6, web=program(PORT, SLOW_UPDATE, STATUS=500, V=2))


async def stop_node_of_volume(user: User) -> dict[str, object]:
    """Deploy a service with a volume, and turn its node off. Return the service's keys."""
    node = user.cluster.world.workers[0]
    keys = {"volumes": ["data:/data"], "deploy": {"placement": {"constraints": [f"node.id=={node.node_id}"]}}}
    await user.deploy(file=DATA, web=program(keys))
    node.power_off()
    await asyncio.sleep(60)
    return keys


def test_version_that_timed_out_does_not_become_rollback_target() -> None:
    async def scenario(user: User) -> None:
        await time_out_with_server_error(user)
        await asyncio.sleep(60)
        await user.deploy(web=program(PORT, V=3))
        assert "existing services" not in await user.run("stack history shop")
        await user.run("stack rollback shop")
        assert user.list_versions("web")[-1] == "1"

    check(scenario)


def test_manual_update_does_not_turn_config_of_failed_release_into_rollback_target() -> None:
    async def scenario(user: User) -> None:
        async def deploy(version: int, flags: str = "", code: int = 0) -> None:
            file = {"configs": {f"v{version}": {"content": "text"}}}
            web = program({"configs": [{"source": f"v{version}", "target": "/settings"}]}, SLOW_UPDATE)
            await user.deploy(flags, code, file=file, web=web, worker=program())

        await deploy(1)
        await deploy(2, "--timeout 8s", 6)
        await user.run("service update --env-add V=2 shop_worker")
        await asyncio.sleep(30)
        await deploy(3)
        assert "existing services" not in await user.run("stack history shop")

    check(scenario)


@pytest.mark.parametrize("is_release", [True, False])
def test_version_that_never_ran_does_not_become_rollback_target(is_release: bool) -> None:
    async def scenario(user: User) -> None:
        keys = await stop_node_of_volume(user)
        if is_release:
            await user.deploy("--timeout 20s", 6, file=DATA, web=program(keys, V=2))
        else:
            await user.run("service update --detach --env-add V=2 shop_web")
        await asyncio.sleep(30)
        await user.deploy("--timeout 20s", 6, file=DATA, web=program(keys, V=3))
        assert "existing services" not in await user.run("stack history shop")

    check(scenario)


def test_failed_release_reports_service_whose_node_is_down() -> None:
    async def scenario(user: User) -> None:
        keys = await stop_node_of_volume(user)
        output = await user.deploy("--timeout 20s", 6, file=DATA, web=program(keys, V=2))
        assert "these services are down: shop_web" in output

    check(scenario)


def test_release_that_timed_out_does_not_claim_that_its_services_work() -> None:
    async def scenario(user: User) -> None:
        output = await time_out_with_server_error(user)
        assert "no service is down" not in output
        assert "these services keep the changes of this deployment: shop_web" in output

    check(scenario)


def test_failed_release_job_names_new_services_that_started_before_it() -> None:
    async def scenario(user: User) -> None:
        job = program(JOB, image="scripted-job", RUN_S=6, EXIT=1)
        output = await user.deploy("", 1, release=job, web=program(PORT), worker=program(image="scripted-job"))
        assert "these new services are live: shop_web (port 8080)\n" in output
        waits = {"depends_on": {"release": {"condition": "service_completed_successfully"}}}
        await user.deploy("", 1, release=job, api=program(waits))
        assert not user.list_versions("api")

    check(scenario)
