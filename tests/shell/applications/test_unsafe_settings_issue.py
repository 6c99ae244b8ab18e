"""Tests how long the unsafe settings that a release has found remain an issue."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.features.applications.core import app_settings
from swarmbus.features.applications.release_checks import CHECKS
from swarmbus.kit.model.port_responses import HttpResult
from swarmbus.kit.model.releases.records import SettingsReport
from swarmbus.releases.workflows.deploy import DeployFailed
from swarmbus.releases.workflows.rollout import http_check, rollout
from tests.shell.releases.test_releases import Blog, render, run

__all__ = ["run"]


def test_unsafe_settings_are_issue_until_release_that_stays_has_none(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(blog: Blog) -> None:
        async def respond(*_: object) -> HttpResult:
            return HttpResult("/", 500 if blog.images() == {"web": "broken"} else 200)

        async def check(*_: object) -> tuple[SettingsReport, ...]:
            dangers = ("debug pages",) if blog.images() == {"web": "v1"} else ()
            return (SettingsReport(service="blog_web", dangers=dangers, remedy="fix it", hints=("private",)),)

        async def deploy(image: str) -> None:
            web = {"image": image, "ports": ["9300:80"]}
            await blog.deploy(render(web=web), check_path="/", timeout_s=2, failure_action="rollback")

        async def list_remedies() -> list[str]:
            return [each.remedy for each in (await blog.client.why("blog")).issues if each.text == "debug pages"]

        monkeypatch.setattr(http_check, "check_port", respond)
        monkeypatch.setattr(rollout, "load_server_checks", lambda: replace(CHECKS, check_settings=check))
        monkeypatch.setattr(app_settings, "may_run_django", lambda *_, **__: True)  # The fake driver is exempt.
        await deploy("v1")
        assert await list_remedies() == ["fix it"]
        with pytest.raises(DeployFailed):
            await deploy("broken")
        assert await list_remedies() == ["fix it"]
        await deploy("v2")
        assert await list_remedies() == []

    run(test)
