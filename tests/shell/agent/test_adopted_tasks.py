"""A restarted agent has no reply from the overlay process in a task's bundle, and only the driver's records."""

from __future__ import annotations

import asyncio
from pathlib import Path

import msgspec
import pytest

from swarmbus.agent.core.task_bundle import TaskBundle
from swarmbus.agent.drivers.process.prepared_record import PreparedTaskRecord
from swarmbus.agent.drivers.process.task import APP_ROOT
from swarmbus.agent.drivers.task_network import TaskNetworkNamespace
from swarmbus.kit.model.networking.ip_addresses import derive_uplink_addresses
from swarmbus.kit.model.specs import ContainerSpec, NetworkAttachmentConfig, TaskSpec
from tests.support.components.process_tasks import ProcessDriverHarness, bundle_of, driver_harness, shell


async def adopt(harness: ProcessDriverHarness, bundle: TaskBundle):
    record = PreparedTaskRecord(network=TaskNetworkNamespace(namespace="task", address="10.0.0.2"))
    (directory := harness.state_dir / "worker/process" / bundle.id).mkdir(parents=True)
    (directory / "prepared.json").write_bytes(msgspec.json.encode(record))
    return await harness.controller(bundle)


def test_rehearsal_blocks_task_with_network_namespace_by_its_addresses() -> None:
    async def test() -> None:
        async with driver_harness() as harness:
            bundle = bundle_of("t1", shell("true"))
            source = await (await adopt(harness, bundle)).describe_source()
            assert source.addresses == derive_uplink_addresses(bundle.node.id)[1:]

    asyncio.run(test())


@pytest.mark.system
def test_confined_task_provides_files_of_next_release(tmp_path: Path) -> None:
    async def test() -> None:
        async with driver_harness() as harness:
            spec = TaskSpec(networks=(NetworkAttachmentConfig(target="n"),))
            bundle = bundle_of("t1", ContainerSpec(command=("true",), isolation="confined"), spec=spec)
            await (await adopt(harness, bundle)).export_app("", tmp_path, {})
            assert (tmp_path / APP_ROOT).is_dir()

    asyncio.run(test())
