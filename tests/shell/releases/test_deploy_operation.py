"""The leader prepares a deployment's release, so the deployment survives its command, the runner, and the leader."""

from __future__ import annotations

import asyncio
import random
import re
from itertools import count
from unittest.mock import AsyncMock

import msgspec
import pytest
from msgspec.structs import replace

from swarmbus.client.connection import RUNS_ON_LEADER
from swarmbus.client.releases import Releases
from swarmbus.dispatcher.core.control.stored_operations import list_records
from swarmbus.dispatcher.shell.routing import RoutingTablePublisher
from swarmbus.features.databases.workflows import lifecycle, management, runtimes
from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition, PermissionDenied
from swarmbus.kit.messages import control
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.model.stored_operations import OperationScope, OperationState, encode_value
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import build_remove_op
from swarmbus.operations.stored.submission import follow_operation
from swarmbus.releases.workflows.deploying import turns
from swarmbus.releases.workflows.deploying.operation import PackedDeployment
from swarmbus.releases.workflows.rollback.rollback_target import deploy_sources
from tests.shell.applications.test_app_releases import deploy, process, read_web, set_mode
from tests.shell.releases.test_releases import Blog, acting_as, render, run
from tests.shell.releases.test_retained_objects import run_command
from tests.shell.releases.test_turns import SUCCEEDED, create_deployment, read_objects, render_with_objects
from tests.support.components.dispatching import wait_for_leader
from tests.support.simulated.convergence import a_node
from tests.support.waiting import eventually, scaled

__all__ = ["run"]

DRIVERS = ("fake", "process")
WRITTEN = {Table.RESOURCE, Table.SERVICE, Table.SECRET, Table.CONFIG, Table.NETWORK}
OLD = render({"secrets": {"key": {"content": "old"}}}, web={"image": "v1", "secrets": ["key"]})
NEW = render(
    {"secrets": {"key": {"content": "rotated"}, "token": {"content": "created"}}, "networks": {"back": {}}},
    web={"image": "v2", "secrets": ["key", "token"], "networks": ["back"]},
    api={"x-driver": "process", "command": "serve", "depends_on": ["db"]},
).replace('"services": {', '"services": {"db": {"x-database": "postgres"}, ')


def start_deployment(blog: Blog, content, output=None):
    deployment = create_deployment(blog, output, name="blog", resolve_image="never")
    return deployment, asyncio.create_task(deploy_sources(deployment, [("stack.yml", content)]))


async def depose_leader(blog: Blog):
    agent = blog.swarm.agents["worker"]
    await eventually(lambda: agent.errors)
    blog.swarm.store.follow_leader(None)
    await wait_for_leader(blog.swarm)
    await blog.swarm.start_agent("worker", drivers=DRIVERS)


async def follow_advice(blog: Blog, deployment):
    """Return whether the new version runs, according to an interrupted command and the commands that it names."""
    text = deployment.context.output.on_interrupt
    if not text or "no service was changed" in text:
        return False
    refs = re.findall(r"swarmctl operation wait (\w+)", text)
    if "swarmctl operation ls" in text:
        refs = [each.id for each in await blog.client.operations.list() if each.scope.is_deployment]
    for ref in refs:
        await follow_operation(deployment.context, (await blog.client.operations.follow(ref)).operation)
    assert "swarmctl stack history blog" in text
    assert await blog.wait_for_outcome() is SUCCEEDED
    return len(await blog.outcomes()) == 2


@pytest.mark.parametrize("victim", ["client", "runner", "leader"])
def test_kill_at_every_write_leaves_old_or_new_release(run, monkeypatch, victim):
    async def upload(*_, **__):
        assert not RUNS_ON_LEADER.get(), "only the command can download a runtime"
        return 4250

    monkeypatch.setattr(runtimes, "upload_locked_image", upload)
    monkeypatch.setattr(lifecycle, "wait_for_archiver", AsyncMock())
    monkeypatch.setattr(management, "check_configuration", AsyncMock())
    monkeypatch.setattr(
        RoutingTablePublisher, "is_access_change_pending", lambda *_: False
    )  # The worker has no gateway.
    killed_at = []

    async def test(blog: Blog):
        node = a_node("worker").description
        engine = replace(node.engine, plugins=(NodeCapability.RUNTIMES,))
        blog.swarm.description = {"engine": engine, "platform": node.platform}
        await blog.swarm.start_agent("worker", drivers=DRIVERS)
        await blog.deploy(OLD, stable_s=0)
        store, record, writes, at_write = blog.swarm.store, blog.swarm.store.record, count(1), len(killed_at)

        def kill():
            killed_at.append(at_write)
            if victim == "client":
                deploying.cancel()
            elif victim == "runner":
                blog.runner.kill()
            else:
                store.follow_leader(ManagerPeer(node_id="", addr=""))
                blog.swarm.tasks.spawn("election", depose_leader(blog))

        def record_and_kill(changes, *args):
            record(changes, *args)
            if any(each.table in WRITTEN for each in changes) and next(writes) == at_write and not deploying.done():
                kill()

        store.record = record_and_kill
        deployment, deploying = start_deployment(blog, NEW)
        if not at_write:
            await asyncio.sleep(0)
            kill()
        await asyncio.wait([deploying])
        if not deploying.cancelled():
            plan = deploying.result()
            assert (deployment.is_complete, deployment.number) == (True, 2)
            changes = {f"{each.verb} {each.name}" for each in plan.object_steps}
            assert {"create blog_db", "create blog_back", "create blog_token", "rotate blog_key"} <= changes
        is_new = not deploying.cancelled() or await follow_advice(blog, deployment)
        await eventually(lambda: not any(each.operation.state.is_active for each in list_records(blog.state)))

        assert is_new == (victim != "client" or at_write > 0)
        assert await blog.outcomes() == [SUCCEEDED] * (1 + is_new)
        assert blog.images().keys() == ({"web", "api", "db", "db-archiver"} if is_new else {"web"})
        assert blog.images()["web"] == ("v2" if is_new else "v1")
        used = [blog.state.secrets[use.secret_id] for use in blog.spec("web").task.container.secrets]
        values = [(each.spec.data, each.number) for each in used if each.name in {"blog_key", "blog_token"}]
        assert values == ([(b"rotated", 2), (b"created", 1)] if is_new else [(b"old", 1)])
        assert (blog.state.find_id_by_name(Table.NETWORK, "blog_back") is not None) == is_new
        assert not any(each.arguments or each.checkpoint for each in list_records(blog.state))
        assert [each.kind for each in await blog.client.operations.list()] == ["database.create"] * is_new

    for attempts in count(1):
        run(test)
        if len(killed_at) < attempts:
            break
    assert len(killed_at) > 20


def test_cancellation_just_before_release_starts_none(run, monkeypatch):
    start = Releases.start

    async def test(blog: Blog):
        submitted = []

        async def hold(_releases, plan, **options):
            submitted.append((plan, options))
            await asyncio.Event().wait()

        await blog.deploy(render_with_objects("old"))
        monkeypatch.setattr(Releases, "start", hold)
        _, deploying = start_deployment(blog, render_with_objects("new"))
        await eventually(lambda: submitted)
        (operation,) = await blog.client.operations.list()
        await blog.client.operations.cancel(operation.id)
        with pytest.raises(FailedPrecondition, match="has stopped"):
            await start(blog.client.releases, submitted[0][0], **submitted[0][1])
        with pytest.raises(FailedPrecondition, match="was canceled"):
            await deploying
        assert (await blog.outcomes(), read_objects(blog)) == ([SUCCEEDED], ["user-old", "key-old", "old"])
        assert not any(each.arguments for each in list_records(blog.state))

    run(test)


def test_pending_deployment_hides_its_secrets_and_makes_the_next_one_wait(run):
    async def test(blog: Blog):
        blog.runner.can_start.clear()
        await eventually(lambda: blog.runner._bus)
        blog.runner.kill()
        _, first = start_deployment(blog, render_with_objects("first"))
        await eventually(lambda: list_records(blog.state))
        first.cancel()
        (record,) = list_records(blog.state)
        packed = msgspec.msgpack.decode(record.arguments, type=PackedDeployment).request
        request = control.WatchObjects(since=1.0, with_old=True, follow=False)
        async with blog.swarm.connection.open(control.WATCH, request, meta=blog.swarm.user) as items:
            replies = [each async for each in items]
        replies += (await blog.client.resources.get(record.operation.id), await blog.client.operations.list())
        replies += (await blog.client.history(record.operation.id),)
        assert packed not in msgspec.msgpack.encode(replies)

        _, second = start_deployment(blog, render_with_objects("second"), output := [])
        await eventually(lambda: any("waiting for the preparation" in line for line in output))
        blog.runner.can_start.set()
        await second
        assert read_objects(blog) == ["user-second", "key-second", "second"]
        assert len(await blog.outcomes()) == 2

    run(test)


def test_release_has_the_author_of_its_deployment(run, monkeypatch):
    async def test(blog: Blog):
        author = "user 1000 (kim) on laptop"
        monkeypatch.setattr("swarmbus.dispatcher.shell.stored_operations.describe_caller", lambda _: author)
        await blog.deploy(render(web="v1"))
        (release,) = await blog.client.releases.list("blog")
        assert (release.by, release.account) == ("user 1000 on laptop", "kim")

    run(test)


def test_deployments_evict_no_other_operation(run, monkeypatch):
    monkeypatch.setattr("swarmbus.dispatcher.core.control.stored_operations.FINISHED_PER_USER_MAX", 2)

    async def test(blog: Blog):
        scope = OperationScope(title="upgrade", subjects=("shop_web",))
        await blog.client.operations.report("upgrade", scope, "", OperationState.SUCCEEDED)
        for version in "v1", "v2", "v3":
            await blog.deploy(render(web=version), stable_s=0)
        assert [each.kind for each in await blog.client.operations.list()] == ["upgrade"]
        assert len(list_records(blog.state)) == 3

    run(test)


def test_operator_cannot_submit_deployment_of_another_stack(run):
    async def test(blog: Blog):
        packed = PackedDeployment(stack="shop", request_id="r", request=b"")
        with acting_as("ana"), pytest.raises(PermissionDenied):
            await blog.client.operations.start("stack.deploy", encode_value(packed, "arguments"))

    run(test)


def test_command_prepares_stack_that_is_too_large_for_an_operation(run):
    async def test(blog: Blog):
        content = random.Random(1).randbytes(150_000).hex()
        await blog.deploy(render({"configs": {"page": {"content": content}}}, web={"image": "v1", "configs": ["page"]}))
        assert (await blog.outcomes(), list_records(blog.state)) == ([SUCCEEDED], [])

    run(test)


async def leave_pending(blog: Blog, content):
    """Submit a deployment while the runner is down, and interrupt its command."""
    blog.runner.can_start.clear()
    await eventually(lambda: blog.runner._bus)
    blog.runner.kill()
    _, deploying = start_deployment(blog, content)
    await eventually(lambda: count_pending(blog))
    deploying.cancel()


def count_pending(blog: Blog):
    return sum(record.operation.state is OperationState.RUNNING for record in list_records(blog.state))


@pytest.mark.parametrize(("command", "images"), [("rm", {}), ("rollback", {"web": "v2"})])
def test_removal_or_rollback_cancels_pending_deployment(run, command, images):
    async def test(blog: Blog):
        for version in "v1", "v2":
            await blog.deploy(render(web=version), stable_s=0)
        await leave_pending(blog, render(web="v3"))
        running = asyncio.create_task(run_command(blog, "stack", command, "blog"))
        await asyncio.wait([running], timeout=3)
        blog.runner.can_start.set()
        assert (await running)[0] == 0
        await eventually(lambda: not count_pending(blog))
        assert (blog.images(), len(await blog.outcomes())) == (images, 2)

    run(test)


def test_pending_deployment_of_removed_user_blocks_nothing(run):
    async def test(blog: Blog):
        with acting_as("ana"):
            await leave_pending(blog, render(web="v1"))
        blog.swarm.write(build_remove_op(blog.state.resources["ana"]))
        blog.runner.can_start.set()
        await blog.deploy(render(web="v2"), stable_s=0, timeout_s=120)
        assert not any(record.arguments for record in list_records(blog.state))

    run(test)


def test_simultaneous_deployments_create_their_objects_once_and_end_with_later_one(run, monkeypatch):
    monkeypatch.setattr(turns, "_find_preparation", AsyncMock(return_value=None))  # Both are past their builds.

    async def test(blog: Blog):
        contents = [
            render({"secrets": {"t": {"content": "1"}}}, web={"image": x, "secrets": ["t"]}) for x in ("v1", "v2")
        ]
        await leave_pending(blog, contents[0])
        _, later = start_deployment(blog, contents[1])
        await eventually(lambda: count_pending(blog) == 2)
        blog.runner.can_start.set()
        await later
        assert blog.images() == {"web": "v2"}

    run(test)


def test_timeout_cancels_deployment_that_runner_does_not_start(run):
    async def test(blog: Blog):
        blog.runner.can_start.clear()
        await eventually(lambda: blog.runner._bus)
        blog.runner.kill()
        with pytest.raises(DeadlineExceeded, match="nothing was changed"):
            await asyncio.wait_for(blog.deploy(render(web="v1"), timeout_s=1), scaled(30))
        assert not count_pending(blog)

    run(test)


def test_change_of_variables_waits_for_pending_deployment(run):
    async def test(blog: Blog):
        await deploy(blog, process("v1"))
        await leave_pending(blog, render(web=process("v2")))
        changing = asyncio.create_task(set_mode(blog, "a"))
        await asyncio.wait([changing], timeout=3)
        blog.runner.can_start.set()
        await changing
        assert await read_web(blog) == ("v2", "a", 1)

    run(test)
