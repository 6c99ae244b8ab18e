"""A canary without enough traffic is promoted only if it passes the release's check, however it was started."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from tests.sim.test_release_verification import PORT, ROLLBACK, User, check, program

STEPS = {"deploy": {"replicas": 2, "update_config": {"x-canary": "25%:3s,50%:3s"}}}
HTTP_PORT = {"ports": [{"published": 8080, "target": 80, "x-ingress": {"http": True}}]}


def web(*more: dict[str, Any], **variables: object) -> dict[str, Any]:
    return program(HTTP_PORT, STEPS, *more, **variables)


@pytest.mark.parametrize("ports", [HTTP_PORT, PORT], ids=["http", "tcp"])
def test_idle_canary_of_service_update_is_promoted_only_if_it_passes_check(ports: dict[str, Any]) -> None:
    async def scenario(user: User) -> None:
        await user.deploy(web=web(ports))
        output = await user.run("service update --env-add V=2 --env-add STATUS=500 shop_web", 1)
        assert "the canary failed at 50%: GET / returned 500" in output
        assert await user.cluster.request("GET", "/") == "web:1"
        output = await user.run("service update --env-add V=3 shop_web")
        assert "canary judged only by its check: GET / returned 200" in output
        assert await user.cluster.request("GET", "/") == "web:3"

    check(scenario)


def test_idle_canary_of_deployment_is_checked_before_it_replaces_stable_tasks() -> None:
    async def scenario(user: User) -> None:
        await user.deploy(web=web())
        assert "the canary failed at 50%" in await user.deploy("", 1, web=web(V=2, STATUS=500))
        assert user.list_versions("web").count("1") == 2
        assert await user.cluster.request("GET", "/") == "web:1"

    check(scenario)


@pytest.mark.parametrize(("remedy", "version"), [("promote", "web:2"), ("abort", "web:1")])
def test_idle_canary_without_check_pauses_with_remedies_that_work(remedy: str, version: str) -> None:
    async def scenario(user: User) -> None:
        await user.deploy("--check-path none", web=web())
        output = await user.deploy("", 1, web=web(V=2))
        assert "the canary has too little evidence" in output
        why = await user.cluster.swarmctl("why")
        assert f"swarmctl service {remedy} shop_web" in why.stdout
        assert await user.cluster.request("GET", "/") == "web:1"
        await user.run("service resume shop_web")
        await asyncio.sleep(40)
        assert "too little evidence" in (await user.cluster.swarmctl("why")).stdout
        await user.run(f"service {remedy} shop_web")
        assert await user.cluster.request("GET", "/") == version

    check(scenario)


def test_release_with_rollback_does_not_promote_canary_without_evidence() -> None:
    async def scenario(user: User) -> None:
        await user.deploy("--check-path none", web=web())
        assert "too little evidence" in await user.deploy(ROLLBACK, 1, web=web(V=2))
        assert await user.cluster.request("GET", "/") == "web:1"

    check(scenario)


def test_idle_canary_that_returns_404_for_working_page_pauses() -> None:
    async def scenario(user: User) -> None:
        await user.deploy(web=web())
        output = await user.run("service update --env-add V=2 --env-add STATUS=404 shop_web", 1)
        assert "GET / returned 404" in output
        assert await user.cluster.request("GET", "/") == "web:1"

    check(scenario)


@pytest.mark.parametrize(("flags", "keys"), [("--check-path /", {}), ("", {"x-verify": "/"})])
def test_deployment_with_check_continues_canary_that_lacked_evidence(flags: str, keys: dict[str, Any]) -> None:
    async def scenario(user: User) -> None:
        await user.deploy("--check-path none", web=web())
        assert "run `swarmctl stack rollback shop`" in await user.deploy("", 1, web=web(V=2))
        await user.run("stack rollback shop")
        assert await user.run("why") == "no issues\n"
        await user.deploy("", 1, web=web(V=3))
        await user.deploy(flags, web=web(keys, V=3))
        assert await user.cluster.request("GET", "/") == "web:3"

    check(scenario)


@pytest.mark.parametrize(
    ("keys", "run_s"), [({}, 12), ({"ports": ["5432:5432"]}, 14), ({"x-verify": {"stable": "40s"}}, 30)]
)
def test_canary_with_short_steps_is_not_promoted_before_its_crash_watch_ends(keys: dict[str, Any], run_s: int) -> None:
    async def scenario(user: User) -> None:
        await user.deploy(web=program(STEPS, keys))
        output = await user.run(f"service update --env-add V=2 --env-add EXIT_AFTER_S={run_s} shop_web", 1)
        assert "the canary failed at 50%" in output
        assert user.list_versions("web").count("1") == 2
        await user.run("service update --env-add V=3 shop_web")

    check(scenario)
