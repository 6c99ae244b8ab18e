"""Tests the leader's side of followed branches, through a real gateway. The test sends the follower's reports."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.client.client import call_method, send_order
from swarmbus.client.connection import IN_NAME_OF
from swarmbus.client.credential import Credential, read_credential
from swarmbus.dispatcher.core.control.backup import plan_backup_restore, split_into_batches
from swarmbus.dispatcher.core.permissions.check import PermissionCheck, authorize_exec_session
from swarmbus.dispatcher.core.permissions.users import find_user
from swarmbus.features.applications.core import follow_messages as messages
from swarmbus.features.applications.git.follow import controller, status
from swarmbus.features.applications.git.follow.leader import FollowLeader
from swarmbus.features.applications.git.follow.records import FOLLOWS
from swarmbus.features.applications.objects import FOLLOW_KIND, FOLLOWER_LABEL
from swarmbus.kit.bus.node_key import derive_key_pair
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, NotFound, PermissionDenied, Unauthenticated
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.exec import OpenExec, RunCommand
from swarmbus.kit.model.objects import Node, NodeStatus, Service
from swarmbus.kit.model.specs import Annotations, EndpointSpec, SecretSpec, ServiceSpec, TaskSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import Availability, NodeState, Role, TaskState
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.kit.state.transaction import build_update_op, create
from tests.shell.releases.test_releases import QUICK, Blog, acting_as, render, run
from tests.support.fakes.pki import web_certificate
from tests.support.waiting import eventually

__all__ = ["run"]

URL, TOKEN, COMMIT = "https://example.org/blog.git", "not-to-be-seen", "a" * 40


@pytest.fixture(autouse=True)
def reconcile_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(controller, "RECONCILE_S", 0.02)
    monkeypatch.setattr(controller, "_PAUSE_S", 0.0)


def add_manager(blog: Blog, name: str, address: str = "192.0.2.1:4242") -> None:
    like = blog.state.nodes["worker"]
    engine = replace(like.description.engine, plugins=(NodeCapability.BUILDS,))
    node = Node(
        id=name,
        role=Role.MANAGER,
        spec=replace(like.spec, desired_role=Role.MANAGER),
        remote_addr=address,
        certificate=replace(like.certificate, certificate=name.encode()),
        description=replace(like.description, hostname=name, engine=engine),
        status=NodeStatus(state=NodeState.READY),
    )
    blog.swarm.write(create(node))


def list_owned(blog: Blog) -> list[Any]:
    found = (x for table in (blog.state.services, blog.state.secrets, blog.state.networks) for x in table.values())
    return [x for x in found if FOLLOWER_LABEL in x.spec.annotations.labels and not getattr(x, "superseded_by", None)]


def get_credential(blog: Blog) -> Credential:
    return read_credential(list_owned(blog)[1].spec.data, "secret")


@contextmanager
def acting_with(credential: Credential) -> Iterator[None]:
    token = IN_NAME_OF.set(derive_key_pair(credential.secret).public)
    try:
        yield
    finally:
        IN_NAME_OF.reset(token)


def find_task(blog: Blog) -> str:
    tasks = (x for each in list_owned(blog) for x in blog.state.tasks_of_service(each.id).values())
    return next((each.id for each in tasks if each.desired_state <= TaskState.RUNNING), "")


async def report(blog: Blog, *results: messages.FollowerResult, **poll: str) -> messages.FollowerWork:
    task = await eventually(lambda: find_task(blog))
    polled = messages.BranchPoll(settings_id=FOLLOWS.read(blog.state, "blog").settings.id, **poll) if poll else None
    request = messages.FollowerReport(stack="blog", task_id=task, poll=polled, results=results)
    with acting_with(get_credential(blog)):
        return await call_method(blog.client, messages.REPORT_FOLLOWER, request)


async def propose(blog: Blog, error: str = "", **settings: str) -> None:
    await send_order(blog.client, messages.FOLLOW_BRANCH, messages.FollowRequest(stack="blog", url=URL, **settings))
    await report(blog, messages.FollowerResult(job_id=(await report(blog)).jobs[0].id, branch="main", error=error))
    await eventually(lambda: error or FOLLOWS.read(blog.state, "blog").proposal is None)


async def follow(blog: Blog) -> Service:
    add_manager(blog, "m1")
    await propose(blog, token=TOKEN)
    return list_owned(blog)[0]


async def list_issues(blog: Blog) -> list[str]:
    with acting_as("ana"):
        return [each.text for each in await blog.client.issues.list()]


def test_follow_rejects_cluster_that_cannot_run_follower(run: Any) -> None:
    async def test(blog: Blog) -> None:
        with pytest.raises(FailedPrecondition, match="no active node can build"):
            await propose(blog)
        add_manager(blog, "m1", "127.0.0.1:4242")
        with pytest.raises(FailedPrecondition, match="loopback"):
            await propose(blog)
        add_manager(blog, "m2")
        with pytest.raises(InvalidArgument, match="ACME"):
            await propose(blog, webhook_host="hooks.example.org")
        assert FOLLOWS.read(blog.state, "blog") is None

    run(test)


def test_operators_cannot_control_follower_or_read_its_secrets(run: Any) -> None:
    async def test(blog: Blog) -> None:
        service, client = await follow(blog), blog.client
        _, secret, network = list_owned(blog)
        task, name = service.spec.task, Annotations(name="blog_other", labels={STACK_LABEL: "blog"})
        reader = TaskSpec(driver="fake", container=replace(TaskSpec().container, secrets=task.container.secrets))
        neighbor = TaskSpec(driver="fake", networks=task.networks)
        own_report = messages.FollowerReport(stack="blog", task_id=find_task(blog))
        actions = (
            lambda: client.services.scale(service.id, 0),
            lambda: client.services.remove(service.id),
            lambda: client.secrets.rotate(secret.id, b"other"),
            lambda: client.services.create(ServiceSpec(annotations=name, task=reader)),
            lambda: client.services.create(ServiceSpec(annotations=name, task=neighbor)),
            lambda: call_method(client, messages.REPORT_FOLLOWER, own_report),
            lambda: send_order(client, messages.UNFOLLOW_BRANCH, messages.UnfollowRequest(stack="blog")),
            lambda: propose(blog),
        )
        await client.users.update("ben", stacks=())
        for user, errors in ("ana", (PermissionDenied, NotFound, InvalidArgument)), ("ben", PermissionDenied):
            for action in actions:
                with acting_as(user), pytest.raises(errors):
                    await action()
        session = OpenExec(task_id=find_task(blog), act=RunCommand(argv=("true",)))
        for user in "ana", "ben", service.name:
            with pytest.raises((PermissionDenied, NotFound)):
                authorize_exec_session(blog.state, f"uid:{user}", session)
        with acting_with(get_credential(blog)):
            assert await client.services.list() == ()
        assert not PermissionCheck(find_user(blog.state, "uid:viewer"), blog.state).can_read_log(service.id)
        records = await client.resources.list(Filters(kinds=(FOLLOW_KIND,)))
        listed = await call_method(client, messages.LIST_FOLLOWS, messages.ListFollowsRequest(stack="blog"))
        assert TOKEN not in f"{records[0]}{listed}{service}{network}"
        assert is_confined(task)

        (job,) = (await report(blog, commit=COMMIT)).jobs
        await report(blog, messages.FollowerResult(job_id=job.id, error="failed", output="log"))
        seen = []
        for user, stack in ("admin", "blog"), ("ana", "blog"), ("viewer", "blog"), ("scoped", ""):
            with acting_as(user):
                listed = await call_method(client, messages.LIST_FOLLOWS, messages.ListFollowsRequest(stack=stack))
            seen.append((len(listed.follows), listed.output, bool(listed.webhook_secret)))
        assert seen == [(1, "log", True), (1, "log", False), (1, "", False), (0, "", False)]

    run(test)


@pytest.mark.parametrize("removes_app", [False, True])
def test_follower_loses_access_on_unfollow_or_removal(run: Any, removes_app: bool) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render(web="v1"))
        await follow(blog)
        credential = get_credential(blog)
        if removes_app:
            await blog.client.services.remove("blog_web")
        else:
            await send_order(blog.client, messages.UNFOLLOW_BRANCH, messages.UnfollowRequest(stack="blog"))
        await eventually(lambda: not list_owned(blog))
        with acting_with(credential), pytest.raises(Unauthenticated):
            await blog.client.services.list()

    run(test)


def test_unfollow_needs_force_during_release_of_follower(run: Any) -> None:
    web = {"image": "v1", "deploy": {**QUICK, "placement": {"constraints": ["node.id==worker"]}}}

    async def test(blog: Blog) -> None:
        await follow(blog)
        with acting_with(get_credential(blog)):
            deploying = await blog.start_watched_release(render(web=web))
        with pytest.raises(FailedPrecondition, match="release 1 is deploying"):
            await send_order(blog.client, messages.UNFOLLOW_BRANCH, messages.UnfollowRequest(stack="blog"))
        deploying.cancel()
        await send_order(blog.client, messages.UNFOLLOW_BRANCH, messages.UnfollowRequest(stack="blog", force=True))
        await eventually(lambda: not list_owned(blog))

    run(test)


def test_leader_stops_periodic_work_after_last_unfollow(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    results, reconcile = list[bool](), FollowLeader.reconcile

    async def record(leader: FollowLeader) -> bool:
        results.append(await reconcile(leader))
        return results[-1]

    async def test(blog: Blog) -> None:
        await follow(blog)
        assert all(results)
        await send_order(blog.client, messages.UNFOLLOW_BRANCH, messages.UnfollowRequest(stack="blog"))
        await eventually(lambda: not results[-1] and not list_owned(blog))

    monkeypatch.setattr(FollowLeader, "reconcile", record)
    monkeypatch.setattr(controller, "RECONCILE_S", 3600.0)  # Each step's write must trigger the next step.
    run(test)


def test_leader_repairs_follower_after_cluster_changes(run: Any) -> None:
    async def test(blog: Blog) -> None:
        service = await follow(blog)
        old, cluster = get_credential(blog), blog.state.cluster
        add_manager(blog, "m2")
        blog.swarm.write(build_update_op(replace(cluster, root_ca=replace(cluster.root_ca, ca_cert=b"new"))))
        await eventually(lambda: (get_credential(blog).roots, len(get_credential(blog).managers)) == (b"new", 2))
        assert get_credential(blog).secret == old.secret
        await blog.client.users.remove(service.name)
        await eventually(lambda: get_credential(blog).secret != old.secret)
        node = blog.state.nodes["m1"]
        blog.swarm.write(build_update_op(replace(node, spec=replace(node.spec, availability=Availability.DRAIN))))
        await eventually(lambda: list_owned(blog)[0].spec.task.placement.constraints == ("node.id==m2",))
        await blog.client.services.remove(service.id)
        assert (await report(blog)).settings.token == TOKEN

    run(test)


def test_polls_cause_no_writes_and_each_problem_is_one_issue(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(blog: Blog) -> None:
        service, host = await follow(blog), "hooks.example.org"
        certificate = SecretSpec(annotations=Annotations(name=f"{host}.tls"), data=web_certificate(host))
        await blog.client.secrets.create(certificate)
        await propose(blog, webhook_host=host)
        await eventually(lambda: blog.state.services[service.id].spec.endpoint.ports)
        (port,) = blog.state.services[service.id].spec.endpoint.ports
        port = replace(port, ingress=replace(port.ingress, http=replace(port.ingress.http, paths=("/blog/x",))))
        name = Annotations(name="blog_hook", labels={STACK_LABEL: "blog"})
        rival = ServiceSpec(annotations=name, task=TaskSpec(driver="fake"), endpoint=EndpointSpec(ports=(port,)))
        with acting_as("ana"), pytest.raises(InvalidArgument, match=f"already serves {host}"):
            await blog.client.services.create(rival)
        await propose(blog, "the server rejected the token", token="wrong")
        (job,) = (await report(blog, commit=COMMIT)).jobs
        assert job.settings.token == TOKEN
        await report(blog, messages.FollowerResult(job_id=job.id, error="no Procfile\nprivate"), error="denied")
        version = FOLLOWS.find(blog.state, "blog").meta.version
        await report(blog, error="denied again")
        assert FOLLOWS.find(blog.state, "blog").meta.version == version
        assert await list_issues(blog) == ["commit aaaaaaa of blog was not deployed: no Procfile"]
        assert "aaaaaaa failed" in (await blog.client.why("blog")).notes[0]
        for limit, text in ("FAILING_S", "denied again"), ("SILENT_S", "the follower has stopped polling"):
            monkeypatch.setattr(status, limit, -1.0)
            assert f"new commits of blog are not deployed: {text}" in (issues := await list_issues(blog))
            assert len(issues) == 2
        assert not (await report(blog, commit=COMMIT)).jobs
        with acting_as("ana"):
            await send_order(blog.client, messages.RETRY_BRANCH, messages.RetryFollowRequest(stack="blog"))
        assert (await report(blog, commit=COMMIT)).jobs
        assert blog.state.services[service.id].spec_version <= service.spec_version + 1

    run(test)


def test_restored_follow_is_paused_until_admin_repeats_it(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await follow(blog)
        old = get_credential(blog)
        (backup,) = split_into_batches([(*list_owned(blog), FOLLOWS.find(blog.state, "blog"))])
        await send_order(blog.client, messages.UNFOLLOW_BRANCH, messages.UnfollowRequest(stack="blog"))
        await eventually(lambda: not list_owned(blog))
        blog.swarm.write(*plan_backup_restore(blog.state, backup)[0].ops)
        await eventually(lambda: not list_owned(blog))
        assert await list_issues(blog) == ["new commits of blog are not deployed, because the cluster was restored"]
        await propose(blog)
        assert (await report(blog, commit=COMMIT)).jobs[0].settings.token == TOKEN
        assert get_credential(blog).secret != old.secret

    run(test)
