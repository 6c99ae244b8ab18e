"""A restarted agent has no reply from the overlay process in a task's bundle, and only the driver's records."""

from __future__ import annotations

import asyncio

import msgspec

from swarmbus.agent.drivers.process.prepared_record import PreparedTaskRecord
from swarmbus.agent.drivers.task_network import TaskNetworkNamespace
from swarmbus.kit.model.networking.ip_addresses import derive_uplink_addresses
from tests.support.components.process_tasks import bundle_of, driver_harness, shell


def test_rehearsal_blocks_task_with_network_namespace_by_its_addresses() -> None:
    async def test() -> None:
        async with driver_harness() as harness:
            bundle = bundle_of("t1", shell("true"))
            record = PreparedTaskRecord(network=TaskNetworkNamespace(namespace="task", address="10.0.0.2"))
            (directory := harness.state_dir / "worker/process/t1").mkdir(parents=True)
            (directory / "prepared.json").write_bytes(msgspec.json.encode(record))
            source = await (await harness.controller(bundle)).describe_source()
            assert source.addresses == derive_uplink_addresses(bundle.node.id)[1:]

    asyncio.run(test())
