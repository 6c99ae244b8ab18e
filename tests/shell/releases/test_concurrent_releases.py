"""Tests that other commands and releases don't end the verification and rollback of a release."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus import Client, DeployFailed
from swarmbus.cli.framework.parser import CommandParser
from swarmbus.client.services import Services
from swarmbus.dispatcher.core.base.stack_history import _are_newer_secrets_trusted
from swarmbus.dispatcher.core.permissions.protection import Protection
from swarmbus.dispatcher.core.releases import control as releases
from swarmbus.kit.errors import (
    AlreadyExists,
    Conflict,
    FailedPrecondition,
    PermissionDenied,
    ResourceExhausted,
    SwarmError,
    Unavailable,
)
from swarmbus.kit.messages.releases import StartReleaseRequest
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import ReleasePlan, ReleaseState, ReleaseStatus, decode_releases
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.operations.context import CallbackReporter, Context, ProgressEvent
from swarmbus.releases.core.rollout.events import Snapshot
from swarmbus.releases.workflows.rollout.observer import DeploymentObserver
from swarmbus.releases.workflows.rollout.rollout import OtherReleases, Rollout
from swarmbus.releases.workflows.rollout.snapshots import SnapshotReader
from tests.shell.releases.test_release_outcomes import with_container
from tests.shell.releases.test_release_rollback_targets import fail_release, publish
from tests.shell.releases.test_releases import HOST_ACCESS, LONG_S, Blog, acting_as, out_of_turn, render, run
from tests.support.waiting import eventually

__all__ = ["out_of_turn", "run"]
pytestmark = pytest.mark.usefixtures("out_of_turn")

NEEDS_DB = {"depends_on": {"db": {"condition": "service_started"}}}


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
        await blog.crash("web")
        with pytest.raises(DeployFailed):
            await deploying
        assert (await blog.outcomes())[1] is ReleaseState.ROLLED_BACK
        assert (blog.images()["web"], blog.images().get("side")) == (
            "v1",
            {"remove": None, "crash": "v1"}.get(action, "v3"),
        )
        assert any("in release 2" in each.text for each in (await blog.client.why("blog_web")).issues)

    run(test)


@pytest.mark.parametrize(
    ("options", "is_protected", "image"),
    [
        ({}, False, "v2"),
        ({"stable_s": 0}, False, "v1"),
        ({"check_path": "none"}, False, "v1"),
        ({"check_path": "/other"}, False, "v1"),
        ({}, True, "v1"),
    ],
)
def test_rollback_keeps_service_that_newer_release_verified(
    run: Any, monkeypatch: pytest.MonkeyPatch, options: dict[str, Any], is_protected: bool, image: str
) -> None:
    class ProtectedWeb(Protection):
        def get_reason(self, *_: Any) -> str:
            return "has host access" if is_protected else ""

    async def test(blog: Blog) -> None:
        await blog.deploy(render(web="v1", side="v1"))
        deploying = await blog.start_watched_release(render(web="v2", side="v2"), failure_action="rollback")
        with acting_as("ana"):
            await blog.deploy(render(web="v2"), **options)
        monkeypatch.setattr(releases, "Protection", ProtectedWeb)
        await blog.crash("side")
        with pytest.raises(DeployFailed):
            await deploying
        assert blog.images() == {"web": image, "side": "v1"}

    run(test)


def test_release_does_not_succeed_after_scaling_to_zero(run: Any) -> None:
    async def test(blog: Blog) -> None:
        deploying = await blog.start_watched_release(render(web="v1"))
        await blog.client.services.scale("blog_web", 0)
        with pytest.raises(Conflict, match="scaled to zero"):
            await deploying
        assert await blog.outcomes() == [ReleaseState.SUPERSEDED]

    run(test)


def test_newer_release_cancels_removal_after_verification(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    read, held = SnapshotReader.read, list[asyncio.Event]()

    async def test(blog: Blog) -> None:
        async def hold_once(*arguments: Any) -> Snapshot:
            if not held and blog.images()["web"] == "v2":
                held.append(asyncio.Event())
                await held[0].wait()
            return await read(*arguments)

        await blog.deploy(render(web="v1", db="v1"))
        monkeypatch.setattr(SnapshotReader, "read", hold_once)
        deploying = asyncio.create_task(blog.deploy(render(web="v2"), prune=True))
        await eventually(lambda: held)
        await blog.deploy(render(web="v2", db="v1"))
        held[0].set()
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

    async def create_once(services: Services, spec: ServiceSpec, **_: bool) -> Service:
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


async def resume_last_release(blog: Blog, superseded: set[str], **changes: Any) -> ReleaseState:
    """Run the last release again from a changed status, as a new leader would, and return its outcome."""
    record, saved = decode_releases(blog.state.resources.values())[-1], list[ReleaseStatus]()

    async def save(status: ReleaseStatus) -> None:
        saved.append(status)

    status = replace(record.status, **{"state": ReleaseState.DEPLOYING, **changes})
    plan, context = replace(record.unpack_plan(), rolls_back=True), Context(blog.client, CallbackReporter(None))
    await Rollout(context, plan, DeploymentObserver(), status, save, OtherReleases(superseded)).run()
    return saved[-1].state


@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_superseded_service_causes_neither_success_nor_rollback(run: Any, is_rolled_back: bool) -> None:
    async def test(blog: Blog) -> None:
        for version in "v1", "v2":
            await blog.deploy(render(web=version, side=version))
        if is_rolled_back:
            await blog.client.services.update("blog_side", lambda spec: with_container(spec, image="v3"))
            await blog.client.services.wait("blog_side")
            side = await blog.client.services.get("blog_side")
            await blog.client.services.put_rollback(side.id, side.meta.version)
        assert await resume_last_release(blog, {"blog_side"}) is ReleaseState.SUPERSEDED
        assert blog.images() == {"web": "v2", "side": "v2"}

    run(test)


@pytest.mark.parametrize("change", ["superseded", "removed"])
def test_failure_is_discarded_when_service_leaves_release(
    run: Any, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    async def test(blog: Blog) -> None:
        async def change_service(*_: object) -> tuple[str, ...]:
            if change == "removed":
                await blog.client.services.remove("blog_api")
            else:
                await blog.deploy(render(api="v3"))
            return ()

        await blog.deploy(render(web="v1", api="v1"))
        web = {"image": "v2", "x-verify": {"stable": "0s"}}
        deploying = await blog.start_watched_release(render(web=web, api="v2"), failure_action="rollback")
        monkeypatch.setattr(Client, "last_log_lines", change_service)
        await blog.crash("api")
        with pytest.raises(Conflict, match="blog_api"):
            await deploying
        assert ((await blog.outcomes())[1], blog.images()["web"]) == (ReleaseState.SUPERSEDED, "v2")

    run(test)


def test_rollback_skips_superseded_service_and_later_version(run: Any) -> None:
    async def test(blog: Blog) -> None:
        for version in "v1", "v2":
            await blog.deploy(render(web=version, side=version))
        await blog.client.services.update("blog_web", lambda spec: with_container(spec, image="v3"))
        await blog.client.services.wait("blog_web")
        web = await blog.client.services.get("blog_web")
        await blog.client.services.put_rollback(web.id, web.meta.version)
        await blog.client.services.wait("blog_web", rollback=True)
        undone = ("blog_web", "blog_side")
        await resume_last_release(blog, {"blog_side"}, state=ReleaseState.ROLLING_BACK, undone=undone)
        assert blog.images() == {"web": "v1", "side": "v2"}

    run(test)


def test_rename_keeps_service_when_replacement_is_superseded(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    original = Rollout.__init__

    def supersede_new(rollout: Rollout, *args: Any) -> None:
        original(rollout, *args[:5], OtherReleases({"blog_new"}))

    async def test(blog: Blog) -> None:
        await blog.deploy(render(old=publish("v1")), check_path="none")
        monkeypatch.setattr(Rollout, "__init__", supersede_new)
        with pytest.raises(Conflict, match="blog_new"):
            await blog.deploy(render(new=publish("v2")), prune=True)
        assert blog.images() == {"old": "v1"}

    run(test)


def test_rename_fails_when_conflict_follows_removal(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def reject(*_: object, **__: bool) -> Service:
        raise AlreadyExists("the name is taken")

    async def test(blog: Blog) -> None:
        await blog.deploy(render(old=publish("v1")), check_path="none")
        monkeypatch.setattr(Services, "create", reject)
        with pytest.raises(Conflict, match="blog_new"):
            await blog.deploy(render(new=publish("v2")), prune=True)
        assert (await blog.outcomes())[-1] is ReleaseState.FAILED

    run(test)


def test_renamed_privileged_service_stays_protected_during_release(run: Any) -> None:
    async def test(blog: Blog) -> None:
        old = publish("v1") | HOST_ACCESS | {"volumes": ["data:/data:ro"]}
        await blog.deploy(render({"volumes": {"data": {}}}, old=old), check_path="none")
        deploying = await blog.start_watched_release(render(new=publish("v2")), failure_action="rollback", prune=True)
        protection = Protection(blog.state)
        assert "host access" in protection.get_reason("service", "blog_old")
        assert protection.volumes.may_include("blog_data")
        await blog.crash("new")
        with pytest.raises(SwarmError):
            await deploying
        assert blog.images() == {"old": "v1"}

    run(test)


def test_rollback_of_rename_does_not_trust_rotation_before_release(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render({"secrets": {"key": {"content": "one"}}}, old={"image": "v1", "secrets": ["key"]}))
        removed = blog.spec("old")
        await blog.client.secrets.rotate("blog_key", b"two")
        await blog.deploy(render(other="v1"))
        records = decode_releases(blog.state.resources.values())
        assert [_are_newer_secrets_trusted(blog.state, each, removed) for each in records] == [True, False]

    run(test)


def test_release_shows_changed_service_and_its_dependency_first(run: Any) -> None:
    async def test(blog: Blog) -> None:
        for version in "v1", "v2":
            messages: list[ProgressEvent] = []
            await blog.deploy(render(api="v1", db="v1", web={"image": version, **NEEDS_DB}), progress=messages.append)
        shown = (each.message.partition(":")[0] for each in messages if " tasks, " in each.message)
        assert list(dict.fromkeys(shown)) == ["blog_db", "blog_web", "blog_api"]

    run(test)


def test_wait_ends_when_service_is_superseded(run: Any) -> None:
    async def test(blog: Blog) -> None:
        stuck = {"image": "v1", "deploy": {"placement": {"constraints": ["node.hostname==missing"]}}}
        deploying = asyncio.create_task(blog.deploy(render(api=stuck, web="v1"), timeout_s=LONG_S))
        await eventually(lambda: blog.images().keys() == {"api", "web"})
        await blog.deploy(render(api="v2"))
        with pytest.raises(Conflict, match="blog_api"):
            await deploying
        assert (await blog.outcomes())[0] is ReleaseState.SUPERSEDED

    run(test)


def test_admin_rollback_does_not_wait_for_release_of_operator(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(blog: Blog) -> None:
        with acting_as("ana"):
            await blog.deploy(render(web="v1"))
        (record,) = decode_releases(blog.state.resources.values())
        applying = releases.with_status(record, ReleaseStatus(), 0.0)

        def start(*, is_rollback: bool) -> None:
            request = StartReleaseRequest(plan=ReleasePlan(stack="blog", is_rollback=is_rollback), request_id="new")
            releases.start_release(blog.state, request, "new", None, "admin", record.release.started_at)

        monkeypatch.setattr(releases, "list_records", lambda *_: [applying])
        start(is_rollback=True)
        with pytest.raises(Unavailable, match="is being applied"):
            start(is_rollback=False)

    run(test)


def test_variables_can_follow_flag() -> None:
    parser = CommandParser("swarmctl env set", "")
    parser.add_argument("app")
    parser.add_argument("variables", nargs="*")
    parser.add_argument("--stable")
    assert parser.read(["shop", "A=1", "--stable", "3s", "B=2"]).variables == ["A=1", "B=2"]
    assert parser.read(["shop", "--stable", "3s", "B=2"]).variables == ["B=2"]
