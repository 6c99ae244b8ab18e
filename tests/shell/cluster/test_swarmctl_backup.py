"""Tests swarmctl's cluster backups against the real dispatcher handlers, by restoring one cluster's backup into a new
one.
"""

from __future__ import annotations

import argparse
import asyncio
import io
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.cli.formatting.output import CommandOutput
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.parser import UsageError
from swarmbus.cli.subcommands.backup import COMMANDS, PASSPHRASE_VARIABLE
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.backup import BackupItem, StoredObject
from swarmbus.kit.model.extensions import RESTORED_HOSTS_KIND, ExtensionSpec, ResourceSpec
from swarmbus.kit.model.ids import ClusterId, NetworkId, NodeId, TaskId, build_spec_version_id
from swarmbus.kit.model.objects import Network, Node, NodeDescription, SpecVersion, Task, TaskStatus
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigSpec,
    ContainerSpec,
    FileTarget,
    NetworkSpec,
    NodeSpec,
    ReplicatedJob,
    SecretReference,
    SecretSpec,
    TaskSpec,
)
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.tables import encode_object
from swarmbus.kit.state.transaction import create
from tests.support.components.dispatching import DispatcherHarness, house, wait_for_leader
from tests.support.fakes.user_gateway import FakeGateway, client_through
from tests.support.simulated.convergence import a_service_spec
from tests.support.waiting import scaled

SUBCOMMANDS = {command.name: command.run for command in COMMANDS}


@asynccontextmanager
async def cli_context(directory: Path) -> AsyncIterator[tuple[DispatcherHarness, Context, io.StringIO]]:
    out = io.StringIO()
    directory.mkdir()
    async with asyncio.timeout(scaled(20)), house(directory) as swarm, client_through(FakeGateway(swarm)) as client:
        await wait_for_leader(swarm)
        yield swarm, Context(client=client, output=CommandOutput(out=out, err=out)), out


def flags(file: Path, **values: object) -> argparse.Namespace:
    return argparse.Namespace(
        **{"file": str(file), "passphrase_file": None, "force": False, "dry_run": False, "json": False, **values}
    )


@pytest.fixture(autouse=True)
def passphrase(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(PASSPHRASE_VARIABLE, "correct horse")


async def fill(swarm: DispatcherHarness, context: Context) -> None:
    """Create some objects of every type in a cluster."""
    secrets, configs, services = context.client.secrets, context.client.configs, context.client.services
    secret = await secrets.create(SecretSpec(annotations=Annotations(name="key"), data=b"hush"))
    await configs.create(ConfigSpec(annotations=Annotations(name="motd"), data=b"hello"))
    await context.client.extensions.create(ExtensionSpec(annotations=Annotations(name="widget")))
    lamp = ResourceSpec(annotations=Annotations(name="lamp"), kind="widget", payload=b"bright")
    await context.client.resources.create(lamp)
    reference = SecretReference(secret_id=secret.id, secret_name="key", target=FileTarget(name="key"))
    task = TaskSpec(driver="fake", container=ContainerSpec(image="v1", secrets=(reference,)))
    await services.create(a_service_spec("web", replicas=1, task=task))
    await services.scale("web", 2)  # The previous spec retains the first version of the secret.
    await secrets.rotate("key", b"hush hush")
    spec = NodeSpec(annotations=Annotations(labels={"disk": "ssd"}))
    swarm.write(create(Node(id=NodeId("old"), spec=spec, description=NodeDescription(hostname="alpha"))))
    job = await services.create(a_service_spec("once", mode=ReplicatedJob(max_concurrent=1, total_completions=1)))
    swarm.write(
        create(
            Task(
                id=TaskId("done"),
                service_id=job.id,
                spec_version=1,
                slot=1,
                node_id=NodeId("old"),
                desired_state=TaskState.COMPLETE,
                status=TaskStatus(state=TaskState.COMPLETE),
            )
        )
    )


def comparable_objects(state: StoreState) -> dict[str, object]:
    """Return the objects that must be equal in both clusters. Only a restored one has a record of absent hosts."""
    objects = {
        **{service.id: (service.spec, service.previous_spec) for service in state.services.values()},
        **{secret.id: (secret.spec, secret.number, secret.superseded_by) for secret in state.secrets.values()},
        **{config.id: (config.spec, config.number, config.superseded_by) for config in state.configs.values()},
        **{extension.id: extension.spec for extension in state.extensions.values()},
        **{resource.id: resource.spec for resource in state.resources.values()},
    }
    return {key: value for key, value in objects.items() if not key.startswith(RESTORED_HOSTS_KIND)}


async def write_backup(tmp_path: Path) -> tuple[Path, dict[str, object], str]:
    file = tmp_path / "swarm.backup"
    async with cli_context(tmp_path / "first") as (swarm, context, out):
        await fill(swarm, context)
        assert await SUBCOMMANDS["create"](context, flags(file)) is None
        await SUBCOMMANDS["verify"](context, flags(file))
        return file, comparable_objects(swarm.store.state), out.getvalue()


def test_restore_into_new_cluster_reproduces_original(tmp_path: Path) -> None:
    async def scenario() -> None:
        file, before, output = await write_backup(tmp_path)
        assert "2 services, 2 secrets, 1 config" in output
        assert "backup is valid" in output
        assert b"hush" not in file.read_bytes()
        assert file.stat().st_mode & 0o777 == 0o600
        async with cli_context(tmp_path / "second") as (swarm, context, out):
            swarm.write(create(Node(id=NodeId("new"), description=NodeDescription(hostname="alpha"))))
            await SUBCOMMANDS["restore"](context, flags(file, dry_run=True))
            assert comparable_objects(swarm.store.state) == {}
            await SUBCOMMANDS["restore"](context, flags(file))
            state = swarm.store.state
            assert comparable_objects(state) == before
            assert state.nodes[NodeId("new")].spec.annotations.labels == {"disk": "ssd"}
            job = state.find_service_by_name("once")
            assert job is not None
            assert [task.id for task in state.tasks_of_service(job.id).values()] == ["done"], "the job ran again"
            assert "restored 11 of 11 objects" in out.getvalue()

    asyncio.run(scenario())


def test_repeated_restore_leaves_existing_objects_unchanged(tmp_path: Path) -> None:
    async def scenario() -> None:
        file, before, _ = await write_backup(tmp_path)
        async with cli_context(tmp_path / "second") as (swarm, context, out):
            await SUBCOMMANDS["restore"](context, flags(file))
            await SUBCOMMANDS["restore"](context, flags(file))
            assert comparable_objects(swarm.store.state) == before
            assert out.getvalue().count("restored 0 of") == 1

    asyncio.run(scenario())


def test_restore_rejects_cluster_with_its_own_objects(tmp_path: Path) -> None:
    async def scenario() -> None:
        file, _, _ = await write_backup(tmp_path)
        async with cli_context(tmp_path / "second") as (swarm, context, _out):
            await swarm.create(a_service_spec("mine"), request_id="not one of the first swarm")
            await context.client.secrets.create(SecretSpec(annotations=Annotations(name="own-key"), data=b"x"))
            await context.client.configs.create(ConfigSpec(annotations=Annotations(name="own-text"), data=b"x"))
            with pytest.raises(FailedPrecondition, match=r"new cluster.*mine, own-key, own-text"):
                await SUBCOMMANDS["restore"](context, flags(file))
            assert swarm.store.state.find_service_by_name("web") is None

    asyncio.run(scenario())


def test_backup_needs_long_passphrase_and_force_to_overwrite_file(tmp_path: Path) -> None:
    async def scenario() -> None:
        file, _, _ = await write_backup(tmp_path)
        before = file.read_bytes()
        async with cli_context(tmp_path / "second") as (_swarm, context, _out):
            with pytest.raises(FailedPrecondition, match="already exists"):
                await SUBCOMMANDS["create"](context, flags(file))
            (tmp_path / "short").write_text("1234567")
            with pytest.raises(UsageError, match="too short"):
                await SUBCOMMANDS["create"](context, flags(file, force=True, passphrase_file=tmp_path / "short"))
            assert file.read_bytes() == before
            await SUBCOMMANDS["create"](context, flags(file, force=True))
            assert file.read_bytes().splitlines()[0] != before.splitlines()[0], "each backup needs its own salt"

    asyncio.run(scenario())


def test_restore_skips_predefined_ingress_network(tmp_path: Path) -> None:
    spec = NetworkSpec(annotations=Annotations(name="ingress"), ingress=True)
    network = Network(id=NetworkId("of-the-old-swarm"), spec=spec)

    async def scenario() -> None:
        async with cli_context(tmp_path / "first") as (swarm, context, _):
            if not swarm.store.state.networks:
                swarm.write(create(replace(network, id=NetworkId("its-own"))))
            parts = await context.client.backups.read()
            assert not [each for part in parts for each in part.objects if each.table == "network"]
            stored = StoredObject(table="network", object=encode_object(network))
            part = BackupItem(version=1, cluster_id=ClusterId("c"), at=0.0, total=1, objects=(stored,))
            assert await context.client.backups.restore([part]) == 0

    asyncio.run(scenario())


def test_large_cluster_is_backed_up_and_restored_in_parts(tmp_path: Path) -> None:
    async def scenario() -> None:
        file = tmp_path / "swarm.backup"
        async with cli_context(tmp_path / "first") as (swarm, context, _):
            for number in range(12):
                data = bytes([number]) * 400_000
                await context.client.configs.create(ConfigSpec(annotations=Annotations(name=f"c{number}"), data=data))
            await SUBCOMMANDS["create"](context, flags(file))
            before = comparable_objects(swarm.store.state)
        async with cli_context(tmp_path / "second") as (swarm, context, _):
            await SUBCOMMANDS["restore"](context, flags(file))
            assert comparable_objects(swarm.store.state) == before

    asyncio.run(scenario())


def test_restore_recreates_spec_version_of_every_service(tmp_path: Path) -> None:
    async def scenario() -> None:
        file, _, _ = await write_backup(tmp_path)
        async with cli_context(tmp_path / "second") as (swarm, context, _):
            await SUBCOMMANDS["restore"](context, flags(file))
            for service in swarm.store.state.services.values():
                template = swarm.store.state.spec(service.id, service.spec_version)
                assert isinstance(template, SpecVersion)
                assert template.id == build_spec_version_id(service.id, service.spec_version)
                assert template.task == service.spec.task

    asyncio.run(scenario())
