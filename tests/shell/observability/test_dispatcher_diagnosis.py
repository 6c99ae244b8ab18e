"""Tests events, history, and ``why`` on a running dispatcher, and secrets and configs over the same connection."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import msgspec
import pytest

from swarmbus.dispatcher.core.versions.specs import build_spec_version
from swarmbus.kit.errors import AlreadyExists, InvalidArgument, NotFound, Unavailable
from swarmbus.kit.messages import control, diagnosis, extensions, issues, secrets_configs, session
from swarmbus.kit.messages.extensions import CreateExtensionRequest, CreateResourceRequest
from swarmbus.kit.messages.networks import CREATE_NETWORK, CreateNetworkRequest
from swarmbus.kit.messages.volumes import CREATE_VOLUME, CreateVolumeRequest
from swarmbus.kit.model.extensions import ExtensionSpec, ResourceSpec
from swarmbus.kit.model.ids import ServiceId, TaskId
from swarmbus.kit.model.objects import Secret, Service, Task, TaskStatus
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigSpec,
    ContainerSpec,
    DriverConfig,
    FileTarget,
    NetworkSpec,
    SecretReference,
    SecretSpec,
    TaskSpec,
    UpdateConfig,
)
from swarmbus.kit.model.states import TaskState, UpdateState
from swarmbus.kit.model.storage.volumes import VolumeSpec
from swarmbus.kit.state.tables import Table, decode_object, get_unique_name
from swarmbus.kit.state.transaction import ANY_VERSION, Transaction, build_remove_op, create
from tests.support.components.dispatching import DispatcherHarness, house, wait_for_leader
from tests.support.fakes.one_member_store import OneMemberStore
from tests.support.simulated.convergence import a_service_spec
from tests.support.waiting import eventually, scaled

_replace = msgspec.structs.replace


def run(directory: Path, scenario: Callable[[DispatcherHarness], object]) -> None:
    async def main() -> None:
        opened: AbstractAsyncContextManager[DispatcherHarness] = house(directory)
        async with asyncio.timeout(scaled(20)), opened as swarm:
            await wait_for_leader(swarm)
            await scenario(swarm)  # type: ignore[misc]

    asyncio.run(main())


def test_history_records_who_changed_object_and_previous_value(tmp_path: Path) -> None:
    async def scenario(swarm: DispatcherHarness) -> None:
        await swarm.start_agent("n1")
        made = (await swarm.create(a_service_spec(replicas=1))).service
        await eventually(lambda: len(swarm.running()) == 1)
        await swarm.update("web", lambda spec: _replace(spec, annotations=Annotations(name="web", labels={"a": "b"})))
        reply = await swarm.call(diagnosis.HISTORY, diagnosis.HistoryRequest(ref="web"))
        first, *_, last = [step for step in reply.steps if step.actor.startswith("user 0")]
        assert (first.cause, last.cause) == ("control.create_service", "control.update_service")
        assert first.at > 0
        (event,) = last.events
        old, new = decode_object(Table.SERVICE, event.old), decode_object(Table.SERVICE, event.object)
        assert isinstance(old, Service)
        assert isinstance(new, Service)
        assert (old.spec.annotations.labels, new.spec.annotations.labels) == ({}, {"a": "b"})
        assert (first.events[0].action, first.events[0].old) == ("create", b"")
        request = diagnosis.HistoryRequest(ref=made.id, related=True)
        related = (await swarm.call(diagnosis.HISTORY, request)).steps
        causes = [step.cause for step in related if step.actor == "dispatcher"]
        assert any("replicated" in cause and "schedule" in cause for cause in causes)
        assert any("statuses" in cause for cause in causes)
        assert [step.version for step in related] == sorted({step.version for step in related})

    run(tmp_path, scenario)


def test_history_covers_every_object_type(tmp_path: Path) -> None:
    async def scenario(swarm: DispatcherHarness) -> None:
        await swarm.call(CREATE_NETWORK, CreateNetworkRequest(spec=NetworkSpec(annotations=Annotations(name="back"))))
        volume = VolumeSpec(annotations=Annotations(name="data"), driver=DriverConfig(name="nfs"))
        await swarm.call(CREATE_VOLUME, CreateVolumeRequest(spec=volume))
        for ref, table in {"back": "network", "data": "volume", "default": "cluster"}.items():
            (first, *_) = (await swarm.call(diagnosis.HISTORY, diagnosis.HistoryRequest(ref=ref))).steps
            assert table in {event.table for event in first.events}

    run(tmp_path, scenario)


def test_history_is_available_for_removed_object(tmp_path: Path) -> None:
    async def scenario(swarm: DispatcherHarness) -> None:
        made = (await swarm.create(a_service_spec(replicas=0))).service
        await swarm.call(control.REMOVE_SERVICE, control.RemoveServiceRequest(service_id=made.id))
        for ref in ("web", made.id):
            steps = (await swarm.call(diagnosis.HISTORY, diagnosis.HistoryRequest(ref=ref))).steps
            assert [event.action for step in steps for event in step.events][-1] == "remove"
        with pytest.raises(NotFound):
            await swarm.call(diagnosis.HISTORY, diagnosis.HistoryRequest(ref="never"))

    run(tmp_path, scenario)


def test_events_are_ordered_resumable_and_include_actors(tmp_path: Path) -> None:
    async def scenario(swarm: DispatcherHarness) -> None:
        version = swarm.store.state.version
        for name in ("a", "b", "c"):
            await swarm.create(a_service_spec(name, replicas=0))

        async def read(since: int, count: int) -> list[control.ObjectEvents]:
            request = control.WatchObjects(version=since, tables=("service",), with_old=True)
            found: list[control.ObjectEvents] = []
            async with swarm.connection.open(control.WATCH, request, meta=swarm.user) as items:
                await anext(items)
                async for item in items:
                    found.append(item)
                    if len(found) == count:
                        break
            return found

        all_of_them = await read(version, 3)
        assert [item.version for item in all_of_them] == sorted(item.version for item in all_of_them)
        assert {item.actor for item in all_of_them} == {"user 0 on manager"}
        assert await read(all_of_them[0].version, 2) == all_of_them[1:]

    run(tmp_path, scenario)


def test_why_command_reports_what_blocks_pending_service(tmp_path: Path) -> None:
    async def scenario(swarm: DispatcherHarness) -> None:
        await swarm.create(a_service_spec(replicas=2))
        await eventually(lambda: [t for t in swarm.store.state.tasks.values() if t.status.error])
        reply = await swarm.call(diagnosis.WHY, diagnosis.WhyRequest(ref="web"))
        assert [finding.waits_for for finding in reply.findings] == ["a node: the cluster has no nodes"]
        await swarm.start_agent("n1")
        await eventually(lambda: len(swarm.running()) == 2)
        assert (await swarm.call(diagnosis.WHY, diagnosis.WhyRequest(ref="web"))).findings == ()

    run(tmp_path, scenario)


def test_issue_list_reports_unscheduled_service_and_full_disk(tmp_path: Path) -> None:
    async def scenario(swarm: DispatcherHarness) -> None:
        await swarm.create(a_service_spec())
        await eventually(lambda: [t for t in swarm.store.state.tasks.values() if t.status.error])
        (issue,) = (await swarm.call(issues.LIST_ISSUES, issues.IssuesRequest())).issues
        assert (issue.kind, issue.name, issue.severity) == ("service", "web", "bad")
        agent = await swarm.start_agent("n1")
        agent.beats = False
        await eventually(lambda: len(swarm.running()) == 1)
        assert (await swarm.call(issues.LIST_ISSUES, issues.IssuesRequest())).issues == ()
        full = session.DiskUsage(path="/var/lib/swarm", size_bytes=100 << 30, free_bytes=1 << 20)
        await agent.call(session.HEARTBEAT, session.Heartbeat(session_id=agent.session, disks=(full,)))
        (issue,) = (await swarm.call(issues.LIST_ISSUES, issues.IssuesRequest())).issues
        assert (issue.kind, issue.id) == ("disk", "n1:/var/lib/swarm")

    run(tmp_path, scenario)


def task_using(secret: Secret) -> TaskSpec:
    reference = SecretReference(
        secret_id=secret.id, secret_name=secret.spec.annotations.name, target=FileTarget(name="password")
    )
    return TaskSpec(driver="fake", container=ContainerSpec(secrets=(reference,)))


def test_secret_lifecycle_from_creation_through_rotation_to_removal(tmp_path: Path) -> None:
    async def scenario(swarm: DispatcherHarness) -> None:
        agent = await swarm.start_agent("n1")
        spec = SecretSpec(annotations=Annotations(name="password"), data=b"one")
        request = secrets_configs.CreateSecretRequest(spec=spec, request_id="r")
        secret = (await swarm.call(secrets_configs.CREATE_SECRET, request)).secret
        assert secret.spec.data == b""
        assert (await swarm.call(secrets_configs.CREATE_SECRET, request)).secret == secret
        got = (await swarm.call(secrets_configs.GET_SECRET, control.GetRequest(ref="password"))).secret
        assert (got.id, got.spec.data) == (secret.id, b"")
        update = UpdateConfig(monitor_s=0.05)
        await swarm.create(a_service_spec(task=task_using(secret), update=update))
        await eventually(lambda: len(swarm.running()) == 1)
        assert [s.spec.data for m in agent.assignments for s in m.secrets] == [b"one"]
        rotation = await swarm.call(
            secrets_configs.ROTATE_SECRET,
            secrets_configs.RotateSecretRequest(secret_id=secret.id, data=b"two", request_id="x"),
        )
        assert rotation.services == ("web",)
        assert rotation.secret is not None
        assert (rotation.secret.number, rotation.secret.spec.data) == (2, b"")

        def is_done() -> bool:
            status = next(iter(swarm.store.state.services.values())).update_status
            return status is not None and status.state is UpdateState.COMPLETED

        await eventually(is_done)
        assert [s.spec.data for m in agent.assignments for s in m.secrets] == [b"one", b"two"]
        assert any(secret.id in message.removed_secrets for message in agent.assignments)
        listed = (await swarm.call(secrets_configs.LIST_SECRETS, control.ListRequest())).secrets
        assert [(each.number, each.spec.data) for each in listed] == [(2, b""), (1, b"")]
        removal = secrets_configs.RemoveSecretRequest(secret_id=rotation.secret.id)
        with pytest.raises(InvalidArgument, match="used by service web"):
            await swarm.call(secrets_configs.REMOVE_SECRET, removal)
        service = next(iter(swarm.store.state.services))
        await swarm.call(control.REMOVE_SERVICE, control.RemoveServiceRequest(service_id=service))
        await swarm.call(secrets_configs.REMOVE_SECRET, removal)
        assert not swarm.store.state.secrets

    run(tmp_path, scenario)


@pytest.mark.parametrize("removed_first", [False, True])
def test_secret_removal_conflicts_with_concurrent_service_creation(tmp_path: Path, removed_first: bool) -> None:
    async def scenario(swarm: DispatcherHarness) -> None:
        spec = SecretSpec(annotations=Annotations(name="password"), data=b"one")
        secret = (
            await swarm.call(secrets_configs.CREATE_SECRET, secrets_configs.CreateSecretRequest(spec=spec))
        ).secret
        creation = swarm.create(a_service_spec(task=task_using(secret)))
        removal = swarm.call(secrets_configs.REMOVE_SECRET, secrets_configs.RemoveSecretRequest(secret_id=secret.id))
        both = (removal, creation) if removed_first else (creation, removal)
        outcomes = await asyncio.gather(*both, return_exceptions=True)
        assert [isinstance(outcome, InvalidArgument) for outcome in outcomes] == [False, True]
        assert len(swarm.store.state.secrets) == len(swarm.store.state.services) == (0 if removed_first else 1)

    run(tmp_path, scenario)


def test_events_never_include_secret_data(tmp_path: Path) -> None:
    async def scenario(swarm: DispatcherHarness) -> None:
        spec = SecretSpec(annotations=Annotations(name="password"), data=b"top secret")
        made = (await swarm.call(secrets_configs.CREATE_SECRET, secrets_configs.CreateSecretRequest(spec=spec))).secret
        await swarm.call(
            secrets_configs.ROTATE_SECRET, secrets_configs.RotateSecretRequest(secret_id=made.id, data=b"top secret 2")
        )
        request = diagnosis.HistoryRequest(ref=made.id)
        steps = (await swarm.call(diagnosis.HISTORY, request)).steps
        assert steps
        assert b"top secret" not in msgspec.msgpack.encode(steps)

    run(tmp_path, scenario)


def test_extensions_and_resources_are_stored(tmp_path: Path) -> None:
    async def scenario(swarm: DispatcherHarness) -> None:
        kind = ExtensionSpec(annotations=Annotations(name="widget"))
        extension = (await swarm.call(extensions.CREATE_EXTENSION, CreateExtensionRequest(spec=kind))).extension
        spec = ResourceSpec(annotations=Annotations(name="lamp"), kind="widget", payload=b"bright")
        made = (await swarm.call(extensions.CREATE_RESOURCE, CreateResourceRequest(spec=spec))).resource
        with pytest.raises(AlreadyExists):
            await swarm.call(extensions.CREATE_RESOURCE, CreateResourceRequest(spec=spec))
        fresh = _replace(spec, payload=b"dark")
        request = extensions.UpdateResourceRequest(resource_id=made.id, version=made.meta.version, spec=fresh)
        await swarm.call(extensions.UPDATE_RESOURCE, request)
        got = (await swarm.call(extensions.GET_RESOURCE, control.GetRequest(ref="lamp"))).resource
        assert got.spec == fresh
        assert (await swarm.call(extensions.GET_EXTENSION, control.GetRequest(ref="widget"))).extension == extension
        wanted = control.ListRequest(filters=control.Filters(kinds=("widget",)))
        assert (await swarm.call(extensions.LIST_RESOURCES, wanted)).resources == (got,)
        removal = extensions.RemoveExtensionRequest(extension_id=extension.id)
        with pytest.raises(InvalidArgument, match="has resources: lamp"):
            await swarm.call(extensions.REMOVE_EXTENSION, removal)
        await swarm.call(extensions.REMOVE_RESOURCE, extensions.RemoveResourceRequest(resource_id=made.id))
        await swarm.call(extensions.REMOVE_EXTENSION, removal)
        assert (await swarm.call(extensions.LIST_EXTENSIONS, control.ListRequest())).extensions == ()
        steps = (await swarm.call(diagnosis.HISTORY, diagnosis.HistoryRequest(ref="lamp"))).steps
        assert [step.events[0].action for step in steps] == ["create", "update", "remove"]
        assert [step.cause for step in steps] == [f"control.{verb}_resource" for verb in ("create", "update", "remove")]

    run(tmp_path, scenario)


def test_config_exposes_data_and_allows_only_label_updates(tmp_path: Path) -> None:
    async def scenario(swarm: DispatcherHarness) -> None:
        spec = ConfigSpec(annotations=Annotations(name="motd"), data=b"hello")
        made = (await swarm.call(secrets_configs.CREATE_CONFIG, secrets_configs.CreateConfigRequest(spec=spec))).config
        assert made.spec.data == b"hello"
        labels = _replace(spec, annotations=Annotations(name="motd", labels={"a": "b"}))
        request = secrets_configs.UpdateConfigRequest(config_id=made.id, version=made.meta.version, spec=labels)
        assert (await swarm.call(secrets_configs.UPDATE_CONFIG, request)).config.spec.annotations.labels == {"a": "b"}
        rotated = await swarm.call(
            secrets_configs.ROTATE_CONFIG, secrets_configs.RotateConfigRequest(config_id=made.id, data=b"hi")
        )
        assert rotated.config is not None
        got = (await swarm.call(secrets_configs.GET_CONFIG, control.GetRequest(ref="motd"))).config
        assert (got.number, got.spec.data, got.spec.annotations.labels) == (2, b"hi", {"a": "b"})
        await eventually(lambda: len(swarm.store.state.configs) == 1)
        listed = (await swarm.call(secrets_configs.LIST_CONFIGS, control.ListRequest())).configs
        assert [each.id for each in listed] == [got.id]
        await swarm.call(secrets_configs.REMOVE_CONFIG, secrets_configs.RemoveConfigRequest(config_id=got.id))
        assert not swarm.store.state.configs

    run(tmp_path, scenario)


def test_user_can_pause_and_resume_update(tmp_path: Path) -> None:
    async def scenario(swarm: DispatcherHarness) -> None:
        await swarm.start_agent("n1")
        update = UpdateConfig(delay_s=60, monitor_s=0.05)
        made = (await swarm.create(a_service_spec(replicas=2, update=update))).service
        await eventually(lambda: len(swarm.running()) == 2)
        await swarm.update("web", lambda spec: _replace(spec, task=_replace(spec.task, force_update=1)))

        def rolled() -> list[Task]:
            return [t for t in swarm.running() if t.spec_version == 2 and t.status.state is TaskState.RUNNING]

        await eventually(lambda: len(rolled()) == 1)

        async def request_update(**how: bool) -> Service:
            version = swarm.store.state.services[made.id].meta.version
            request = control.UpdateServiceRequest(service_id=made.id, version=version, **how)  # type: ignore[arg-type]
            return (await swarm.call(control.UPDATE_SERVICE, request)).service

        paused = await request_update(pause=True)
        assert paused.update_status is not None
        assert paused.update_status.state is UpdateState.PAUSED
        resumed = await request_update(resume=True)
        assert resumed.update_status is not None
        assert resumed.update_status.state is UpdateState.UPDATING

    run(tmp_path, scenario)


def test_events_and_history_include_changes_before_dispatcher_start(tmp_path: Path) -> None:
    store = OneMemberStore("manager")
    for number, name in enumerate(("a", "b"), 1):
        service = Service(id=ServiceId(name), spec=a_service_spec(name, replicas=0))
        transaction = Transaction(
            client="before", sequence=number, at=float(number), ops=(create(service),), actor="user ann"
        )
        _, changes = store.state.apply(transaction)
        store.record(changes, transaction.origin)

    async def scenario(swarm: DispatcherHarness) -> None:
        await swarm.create(a_service_spec("c", replicas=0))
        (step,) = (await swarm.call(diagnosis.HISTORY, diagnosis.HistoryRequest(ref="a"))).steps
        assert (step.actor, step.at, step.events[0].action) == ("user ann", 1.0, "create")
        names: list[str] = []
        request = control.WatchObjects(version=1, tables=("service",))
        async with swarm.connection.open(control.WATCH, request, meta=swarm.user) as items:
            assert (await anext(items)).version == 1
            async for item in items:
                names += [get_unique_name(decode_object(Table.SERVICE, event.object)) for event in item.events]
                if "c" in names:
                    break
        assert list(dict.fromkeys(names)) == ["b", "c"]
        assert await changed_services(swarm, since=1.5) == ["b", "c"]
        assert await changed_services(swarm, since=3e9) == []
        ahead = control.WatchObjects(version=store.state.version + 1000)
        with pytest.raises(Unavailable, match="has only reached version"):
            async with swarm.connection.open(control.WATCH, ahead, meta=swarm.user) as items:
                await anext(items)

    async def main() -> None:
        async with asyncio.timeout(scaled(20)), house(tmp_path, store=store) as swarm:
            await wait_for_leader(swarm)
            await scenario(swarm)

    asyncio.run(main())


def test_transaction_larger_than_frame_appears_in_events_and_history(tmp_path: Path) -> None:
    """A watcher that disconnects in the middle of the transaction receives all of it when it resumes."""
    texts = {"message": "x" * 4000, "error": "x" * 4000}
    tasks = [
        Task(id=TaskId(f"t{number}"), service_id=ServiceId("web"), spec_version=1, status=TaskStatus(**texts))
        for number in range(600)
    ]

    async def scenario(swarm: DispatcherHarness) -> None:
        service = Service(id=ServiceId("web"), spec=a_service_spec("web", replicas=0))
        swarm.write(create(service), create(build_spec_version(service)))
        for at in range(0, len(tasks), 100):
            swarm.write(*map(create, tasks[at : at + 100]))
        version = swarm.store.state.version
        swarm.write(*(build_remove_op(task, base=ANY_VERSION) for task in tasks))
        # after this call, the dispatcher has applied the transaction
        await swarm.call(control.LIST_SERVICES, control.ListRequest())
        request = control.WatchObjects(version=version, tables=("task",), with_old=True)
        async with swarm.connection.open(control.WATCH, request, meta=swarm.user) as items:
            assert (await anext(items)).version == version
            received = [await anext(items)]
            assert received[0].version == version, "a partial transaction must have the previous version"
            while received[-1].version == version:
                received.append(await anext(items))
        assert sum(len(item.events) for item in received) == len(tasks)
        history_request = diagnosis.HistoryRequest(ref="web", related=True)
        steps = (await swarm.call(diagnosis.HISTORY, history_request)).steps
        assert sum(event.action == "remove" for step in steps for event in step.events) == len(tasks)

    run(tmp_path, scenario)


async def changed_services(swarm: DispatcherHarness, *, since: float) -> list[str]:
    """Return the names of the services that have events since a time, without following."""
    request = control.WatchObjects(since=since, follow=False, tables=("service",))
    async with swarm.connection.open(control.WATCH, request, meta=swarm.user) as items:
        events = [event async for item in items for event in item.events]
    return list(dict.fromkeys(get_unique_name(decode_object(Table.SERVICE, event.object)) for event in events))
