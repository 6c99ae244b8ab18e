"""Tests that other commands and releases don't end the verification and rollback of a release."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from swarmbus.cli.framework.parser import CommandParser
from swarmbus.client.services import Services
from swarmbus.dispatcher.core.control import releases
from swarmbus.kit.errors import FailedPrecondition, PermissionDenied, ResourceExhausted, SwarmError
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import ReleaseState
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.operations.releases import verification
from tests.shell.test_release_outcomes import with_container
from tests.shell.test_release_rollback_targets import fail_release, publish
from tests.shell.test_releases import HOST_ACCESS, Blog, acting_as, render, run
from tests.support.waiting import eventually

__all__ = ["run"]


@pytest.mark.parametrize("action", ["deploy", "deploy all", "update", "remove", "crash"])
def test_change_of_one_service_does_not_end_rollback_of_another(run: Any, action: str) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render(web="v1", side="v1"))
        deploying = await blog.start_watched_release(render(web="v2", side="v1"), failure_action="rollback")
        with acting_as("ana"):
            if action == "update":
                await blog.client.services.update("blog_side", lambda spec: with_container(spec, image="v3"))
            elif action == "remove":
                await blog.client.services.remove("blog_side")
            elif action != "crash":
                await blog.deploy(render(side="v3") if action == "deploy" else render(web="v2", side="v3"))
        if action == "crash":
            await blog.crash("side")
        await eventually(lambda: deploying.done() or blog.count_watches() > 1)
        await blog.crash("web")
        with pytest.raises(SwarmError):
            await deploying
        assert (await blog.outcomes())[1] is ReleaseState.ROLLED_BACK
        assert (blog.images()["web"], blog.images().get("side")) == (
            "v1",
            {"remove": None, "crash": "v1"}.get(action, "v3"),
        )
        assert any("in release 2" in each.text for each in (await blog.client.why("blog_web")).issues)

    run(test)


def test_newer_release_cancels_removal_after_verification(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    watches: list[asyncio.Event] = []

    async def watch(*_: object) -> None:
        watches.append(asyncio.Event())
        if len(watches) == 1:
            await watches[0].wait()

    async def test(blog: Blog) -> None:
        await blog.deploy(render(web="v1", db="v1"))
        monkeypatch.setattr(verification, "watch_for_crash", watch)
        deploying = asyncio.create_task(blog.deploy(render(web="v2"), prune=True))
        await eventually(lambda: watches)
        await blog.deploy(render(web="v2", db="v1"))
        watches[0].set()
        with pytest.raises(SwarmError, match="blog_db"):
            await deploying
        assert blog.images() == {"web": "v2", "db": "v1"}

    run(test)


def test_active_releases_are_limited_and_never_evicted(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(releases, "RELEASES_MAX", 2)
    monkeypatch.setattr(releases, "ACTIVE_PER_STACK_MAX", 2)

    async def test(blog: Blog) -> None:
        with acting_as("ana"):
            running = [await blog.start_watched_release(render(web="v1")) for _ in range(2)]
            with pytest.raises(ResourceExhausted, match="2 releases in progress"):
                await blog.deploy(render(web="v1"))
        await blog.deploy(render(web="v1"))
        assert await blog.outcomes() == [ReleaseState.DEPLOYING, ReleaseState.DEPLOYING, ReleaseState.SUCCEEDED]
        with acting_as("ana"):
            await blog.deploy(render(web="v2"))
        await asyncio.gather(*running, return_exceptions=True)

    run(test)


def test_rollback_of_rename_gives_privileged_service_current_secret(run: Any) -> None:
    file = {"secrets": {"key": {"content": "one"}}}

    async def test(blog: Blog) -> None:
        old = publish("v1") | HOST_ACCESS | {"secrets": ["key"]}
        await blog.deploy(render(file, old=old), check_path="none")
        deploying = await blog.start_watched_release(render(new=publish("v2")), failure_action="rollback", prune=True)
        with acting_as("ana"), pytest.raises(PermissionDenied):
            await blog.client.secrets.rotate("blog_key", b"untrusted")
        await blog.client.secrets.rotate("blog_key", b"two")
        await blog.crash("new")
        with pytest.raises(SwarmError):
            await deploying
        assert blog.images() == {"old": "v1"}
        assert blog.state.secrets[blog.spec("old").task.container.secrets[0].secret_id].number == 2

    run(test)


@pytest.mark.parametrize(("rejected", "left"), [({"blog_old"}, {"new": "v2"}), ({"blog_old", "blog_new"}, {})])
def test_failed_rollback_of_rename_can_be_repeated(
    run: Any, monkeypatch: pytest.MonkeyPatch, rejected: set[str], left: dict[str, str]
) -> None:
    original, created = Services.create, set[str]()

    async def create_once(services: Services, spec: ServiceSpec) -> Service:
        if spec.annotations.name in created & rejected:
            raise FailedPrecondition("rejected")
        created.add(spec.annotations.name)
        return await original(services, spec)

    async def test(blog: Blog) -> None:
        monkeypatch.setattr(Services, "create", create_once)
        monkeypatch.setattr(releases, "EMPTY_STACK_S", 0.0)
        await blog.deploy(render(old=publish("v1")), check_path="none")
        assert await fail_release(blog, render(new=publish("v2")), "new", prune=True) is ReleaseState.FAILED
        assert blog.images() == left
        created.clear()
        await blog.roll_back()
        assert blog.images() == {"old": "v1"}

    run(test)


def test_variables_can_follow_flag() -> None:
    parser = CommandParser("swarmctl env set", "")
    parser.add_argument("app")
    parser.add_argument("variables", nargs="*")
    parser.add_argument("--stable")
    assert parser.read(["shop", "A=1", "--stable", "3s", "B=2"]).variables == ["A=1", "B=2"]
    assert parser.read(["shop", "--stable", "3s", "B=2"]).variables == ["B=2"]
