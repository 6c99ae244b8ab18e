"""A deployment or rollback applies the safe choice itself, instead of printing a warning and exiting with code 0."""

from __future__ import annotations

import asyncio

import pytest

from tests.sim.test_release_verification import JOB, PORT, ROLLBACK, User, check, program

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


CRASH = "--env-add V=2 --env-add RUN_S=1 --env-add EXIT=1"
OWN_VOLUME = "--mount-add 'type=volume,source=data-{{.Task.Slot}},target=/data'"
SHARED_VOLUME = "--mount-add type=volume,source=data,target=/data"


@pytest.mark.parametrize(
    ("replicas", "setup", "change", "old_count"),
    [
        ((1,), "", CRASH, 2),
        ((1,), SHARED_VOLUME, CRASH, 2),
        ((2,), OWN_VOLUME, f"{CRASH} --image scripted:2", 2),
        ((1,), OWN_VOLUME, f"{CRASH} --image scripted:2", 2),
        # The new image may have converted the data that the added replicas get.
        ((1,), SHARED_VOLUME, f"{CRASH} --image scripted:2", 0),
        ((3, 2), OWN_VOLUME, f"{CRASH} --image scripted:2", 1),
        # The new version has recovered, and is the only one that runs.
        ((1,), "", f"{CRASH} --env-add EXITS=1", 0),
    ],
)
def test_replicas_added_during_paused_update_avoid_failing_version(
    replicas: tuple[int, ...], setup: str, change: str, old_count: int
) -> None:
    async def scenario(user: User) -> None:
        await user.deploy(web=program({"deploy": {"update_config": {"delay": "30s"}}}))
        await user.run(f"service update {setup} --env-add READY=1 shop_web")
        for count in replicas:
            await user.run(f"service scale shop_web={count}")
        await asyncio.sleep(60)
        await user.run(f"service update {change} shop_web", 1)
        await asyncio.sleep(90)
        before = user.list_versions("web").count("1")
        await user.run(f"service scale --detach shop_web={replicas[-1] + 2}")
        await asyncio.sleep(20)
        assert user.list_versions("web").count("1") == before + old_count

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


def test_failed_release_job_starts_only_new_services_that_it_may_use() -> None:
    async def scenario(user: User) -> None:
        job = program(JOB, image="scripted-job", RUN_S=6, EXIT=1, SEARCH_URL="http://search:9200")
        others = {"db": database(17), "search": program(), "web": program(PORT), "worker": program()}
        output = await user.deploy("", 1, file=DATA, release=job, **others)
        assert "these new services are live: shop_db, shop_search\n" in output
        assert user.list_versions("web") == user.list_versions("worker") == []
        assert "if shop_release needs one of shop_web, shop_worker, add that service to its depends_on\n" in output

    check(scenario)


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        ("secrets", "postgres://app:password@pool:6432/app"),
        ("configs", "web:\n  port: 8080\ndatabase:\n  host: 'pool'\n"),
        ("secrets", "Server=sql.internal,1433;Database=web"),
    ],
)
def test_release_job_waits_for_service_that_its_file_names(kind: str, text: str) -> None:
    async def scenario(user: User) -> None:
        (path := user.cluster.directory / "database").write_text(text)
        job = program(JOB, {kind: ["database"]}, image="scripted-job", RUN_S=1, EXIT=1)
        pool = program({"networks": {"default": {"aliases": ["sql.internal"]}}})
        file = {kind: {"database": {"file": str(path)}}}
        output = await user.deploy("", 1, file=file, release=job, pool=pool, web=program(PORT))
        assert "these new services are live: shop_pool\n" in output

    check(scenario)


def test_automatic_rollback_skips_version_that_timed_out() -> None:
    async def scenario(user: User) -> None:
        await time_out_with_server_error(user)
        await asyncio.sleep(60)
        output = await user.deploy(ROLLBACK, 1, web=program(PORT, RUN_S=1, EXIT=1, V=3))
        assert "release 3 of shop: rolled back" in output
        assert await user.cluster.request("GET", "/") == "web:1"

    check(scenario)


@pytest.mark.parametrize(("volumes", "order"), [([], "start-first"), (["data:/data"], "stop-first")])
def test_dry_run_shows_order_that_update_will_have(volumes: list[str], order: str) -> None:
    async def scenario(user: User) -> None:
        keys = {"volumes": volumes, "deploy": {"update_config": {"order": "start-first"}}}
        await user.deploy(file=DATA, web=program(keys))
        assert f"1 at a time, {order}" in await user.deploy("--dry-run", file=DATA, web=program(keys, V=2))

    check(scenario)
