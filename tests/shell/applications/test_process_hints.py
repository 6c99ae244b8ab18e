"""Tests the output for a process that crashes, or that ignores a failed migration."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from swarmbus import deploy_directory
from swarmbus.client.client import Client
from swarmbus.kit.model.releases.records import HintScope, ReleaseError, ReleaseStatus
from swarmbus.kit.model.workloads.app_variables import PROGRAM
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.releases.workflows.deploying.outcome import describe_failed_release
from tests.shell.releases.test_releases import QUICK, Blog, render, run
from tests.unit.applications.test_failed_migrations import STARTED, TRACEBACK

__all__ = ["run"]


@pytest.mark.parametrize("first_line", [TRACEBACK, "No migrations to apply."])
def test_deployment_warns_when_process_ignores_failed_migration(
    run: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, first_line: str
) -> None:
    monkeypatch.setattr(Client, "last_log_lines", AsyncMock(return_value=(first_line, STARTED)))
    web = {"image": "v1", "command": ["sh", "-c", "migrate; server"], "deploy": {**QUICK, "labels": {PROGRAM: "a"}}}
    (directory := tmp_path / "blog").mkdir()
    (directory / "stack.yaml").write_text(render(web=web))
    output: list[str] = []

    async def test(blog: Blog) -> None:
        await deploy_directory(
            blog.client, directory, resolve_image="never", stable_s=0.01, progress=lambda x: output.append(x.message)
        )

    run(test)
    assert ("WARNING: a migration failed in blog_web" in output[-1]) == (first_line == TRACEBACK)


def test_first_deployment_suggests_omitting_crashed_process_only_when_site_works(run: Any) -> None:
    async def test(blog: Blog) -> None:
        deploying = await blog.start_watched_release(render(web={"image": "v1", "ports": ["8123:80"]}, clock="v1"))
        plan, context = (await blog.client.releases.get("blog", 1)).plan, Context(blog.client, CallbackReporter(None))

        async def describe(*names: str, keeps_replicas: bool = True) -> str:
            errors = tuple(ReleaseError(service=name, code=9, message="failed", has_output=True) for name in names)
            scoped = replace(
                plan, hint_scope=HintScope(has_default_name=True, keeps_replicas=keeps_replicas), is_app=True
            )
            return (await describe_failed_release(context, scoped, ReleaseStatus(applied=2, errors=errors)))[-1]

        assert (await describe("blog_clock")).endswith("`swarmctl app scale -a blog clock=0 && swarmctl deploy`")
        assert "scale" not in await describe("blog_clock", "blog_web")
        assert "scale" not in await describe("blog_clock", keeps_replicas=False)
        deploying.cancel()
        await asyncio.wait([deploying])

    run(test)
