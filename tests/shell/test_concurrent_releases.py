"""Tests that other commands and releases don't end the verification and rollback of a release."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus import DeployFailed
from swarmbus.cli.framework.parser import CommandParser
from swarmbus.client.services import Services
from swarmbus.dispatcher.core.control import releases
from swarmbus.dispatcher.core.permissions.protection import Protection, _are_newer_secrets_trusted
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
from swarmbus.kit.model.specs import Replicated, ServiceSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.operations.apps.environment import change_variables
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.operations.releases import verification
from swarmbus.operations.releases.rollout import Rollout
from swarmbus.operations.releases.service_waiter import DeploymentObserver
from swarmbus.operations.stack.deployment import Deployment
from swarmbus.operations.stack.options import DeployOptions
from tests.shell.test_release_outcomes import with_container
from tests.shell.test_release_rollback_targets import fail_release, publish
from tests.shell.test_releases import HOST_ACCESS, LONG_S, QUICK, Blog, acting_as, render, run
from tests.support.waiting import eventually, scaled

__all__ = ["run"]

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
        await eventually(lambda: deploying.done() or blog.count_watches() > 1)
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


@pytest.mark.parametrize("action", ["deploy", "set same", "set other"])
def test_superseded_env_set_is_repeated_only_for_other_variables(run: Any, action: str) -> None:
    labeled = {**QUICK, "labels": {"swarmbus.program": "here"}}

    async def test(blog: Blog) -> None:
        def create_deployment(watch_s: float) -> Deployment:
            context = Context(blog.client, CallbackReporter(None))
            return Deployment(context, DeployOptions(watch_s=watch_s), DeploymentObserver())

        await blog.deploy(render(web={"image": "v1", "deploy": labeled}))
        first = create_deployment(LONG_S)
        setting = asyncio.create_task(change_variables(first, "blog", {"A": "1"}))
        await eventually(lambda: first.status.watched_at)
        first.options = DeployOptions(watch_s=0)
        if action == "deploy":
            await blog.deploy(render(web={"image": "v2", "deploy": labeled}))
        else:
            await change_variables(create_deployment(0), "blog", {"A" if action == "set same" else "B": "2"})
        if action == "set other":
            await setting
            assert first.is_complete
        else:
            with pytest.raises(Conflict, match="superseded" if action == "deploy" else "replaced the change to A"):
                await setting
            assert (await blog.outcomes())[1:] == [ReleaseState.SUPERSEDED, ReleaseState.SUCCEEDED]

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


async def resume_last_release(blog: Blog, superseded: set[str], **changes: Any) -> ReleaseState:
    """Run the last release again from a changed status, as a new leader would, and return its outcome."""
    record, saved = decode_releases(blog.state.resources.values())[-1], list[ReleaseStatus]()

    async def save(status: ReleaseStatus) -> None:
        saved.append(status)

    status = replace(record.status, **{"state": ReleaseState.DEPLOYING, **changes})
    plan, context = replace(record.unpack_plan(), rolls_back=True), Context(blog.client, CallbackReporter(None))
    await Rollout(context, plan, DeploymentObserver(), status, save, superseded).run()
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


def test_failure_is_discarded_when_service_is_superseded_later(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    superseded, watched_names = set[str](), list[set[str]]()

    async def test(blog: Blog) -> None:
        async def watch(_: object, watched: Any, __: object) -> Any:
            watched_names.append({each.name for each in watched.values()})
            if superseded:
                return None
            superseded.add("blog_api")
            return blog.state.find_service_by_name("blog_api"), blog.swarm.running("blog_api")[0]

        for version in "v1", "v2":
            await blog.deploy(render(web=version, api=version))
        monkeypatch.setattr(verification, "watch_for_crash", watch)
        assert await resume_last_release(blog, superseded) is ReleaseState.SUPERSEDED
        assert (blog.images(), watched_names[-1]) == ({"web": "v2", "api": "v2"}, {"blog_web"})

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
        original(rollout, *args[:5], {"blog_new"})

    async def test(blog: Blog) -> None:
        await blog.deploy(render(old=publish("v1")), check_path="none")
        monkeypatch.setattr(Rollout, "__init__", supersede_new)
        with pytest.raises(Conflict, match="blog_new"):
            await blog.deploy(render(new=publish("v2")), prune=True)
        assert blog.images() == {"old": "v1"}

    run(test)


def test_rename_fails_when_conflict_follows_removal(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def reject(*_: object) -> Service:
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


def test_release_waits_for_changed_services_first(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    original, names = Services.wait, list[str]()

    async def wait(services: Services, ref: str, **options: Any) -> Any:
        names.append(ref)
        return await original(services, ref, **options)

    async def test(blog: Blog) -> None:
        await blog.deploy(render(api="v1", web="v1"))
        monkeypatch.setattr(Services, "wait", wait)
        await blog.deploy(render(api="v1", web="v2"))
        assert names[0] == "blog_web"

    run(test)


def test_release_waits_for_unchanged_dependency_before_changed_service(
    run: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    original, names = Services.wait, list[str]()

    async def wait(services: Services, ref: str, **options: Any) -> Any:
        names.append(ref)
        return await original(services, ref, **options)

    async def test(blog: Blog) -> None:
        await blog.deploy(render(api="v1", db="v1", web={"image": "v1", **NEEDS_DB}))
        monkeypatch.setattr(Services, "wait", wait)
        await blog.deploy(render(api="v1", db="v1", web={"image": "v2", **NEEDS_DB}))
        assert names[:2] == ["blog_db", "blog_web"]

    run(test)


def test_release_ends_when_task_waits_for_dependency_that_has_left(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render(db="v1", web={"image": "v1", **NEEDS_DB}))
        await blog.client.services.remove("blog_db")
        web = await blog.client.services.update("blog_web", lambda spec: replace(spec, mode=Replicated(replicas=2)))
        await eventually(
            lambda: any(each.status.state is TaskState.NEW for each in blog.state.tasks_of_service(web.id).values())
        )
        async with asyncio.timeout(scaled(20)):
            assert await resume_last_release(blog, set()) is ReleaseState.FAILED

    run(test)


def test_wait_ends_when_service_is_superseded(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    original, superseded = Services.wait, set[str]()

    async def wait(services: Services, ref: str, **options: Any) -> Any:
        progress = await original(services, ref, **options)
        if ref == "blog_api":
            superseded.add(ref)
            options["on_progress"](progress)
            await asyncio.Event().wait()
        return progress

    async def test(blog: Blog) -> None:
        await blog.deploy(render(api="v1", web="v1"))
        monkeypatch.setattr(Services, "wait", wait)
        async with asyncio.timeout(scaled(20)):
            assert await resume_last_release(blog, superseded) is ReleaseState.SUPERSEDED

    run(test)


def test_failure_is_discarded_when_service_is_removed(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    original = Services.wait

    async def wait(services: Services, ref: str, **options: Any) -> Any:
        if ref == "blog_api":
            await services.remove(ref)
            raise FailedPrecondition("the service was removed")
        return await original(services, ref, **options)

    async def test(blog: Blog) -> None:
        await blog.deploy(render(api="v1", web="v1"))
        monkeypatch.setattr(Services, "wait", wait)
        assert await resume_last_release(blog, set()) is ReleaseState.SUPERSEDED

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
