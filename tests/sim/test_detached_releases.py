"""A detached deployment changes the services in the same order as one that waits."""

from __future__ import annotations

import asyncio

from tests.sim.test_release_verification import JOB, PORT, User, check, program


def test_detached_deployment_changes_services_only_after_migration_has_succeeded() -> None:
    async def scenario(user: User) -> None:
        await user.deploy(web=program(PORT), release=program(JOB, RUN_S=1))
        output = await user.deploy("-d", web=program(PORT, V=2), release=program(JOB, RUN_S=60, V=2))
        assert user.took_s < 10
        await asyncio.sleep(30)
        assert user.list_versions("web") == ["1"]
        assert "changes the remaining services if shop_release succeeds" in output
        await user.wait_for_run("web:2")

    check(scenario)


def test_detached_deployment_removes_no_service_if_new_version_fails() -> None:
    async def scenario(user: User) -> None:
        await user.deploy(web=program(PORT), worker=program())
        await user.deploy("-d --prune", web=program(PORT, V=2, STATUS=500))
        await asyncio.sleep(60)
        assert "shop_worker" in await user.run("service ls")
        await user.deploy("-d --prune", web=program(PORT, V=3))
        await asyncio.sleep(60)
        assert "shop_worker" not in await user.run("service ls")

    check(scenario)
