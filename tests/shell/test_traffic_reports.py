"""Tests that a gateway reports its response counts once, and tolerates a leader that doesn't know the method."""

from __future__ import annotations

import asyncio

import pytest

from swarmbus.gateway.core.route_table import RouteTableReplica
from swarmbus.gateway.shell.traffic_reports import TrafficReporter
from swarmbus.kit.bus.api import Context, LocalAddress
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.errors import Unavailable, Unimplemented
from swarmbus.kit.messages.routes import REPORT, Route, RouteTraffic, TrafficReport, TrafficReportReply
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.runtime.tasks import TaskOwner
from tests.support.memory_bus import MemoryBus, MemoryNetwork
from tests.support.running import run_async
from tests.support.waiting import eventually

WEB = Route(service_id=ServiceId("web"), published_port=80)


@pytest.mark.parametrize("error", [None, Unimplemented("unknown method"), Unavailable("no leader")])
def test_gateway_sends_summed_traffic_counts_and_continues_when_leader_rejects_report(error: Exception | None) -> None:
    reports: list[TrafficReport] = []

    async def receive(context: Context, report: TrafficReport) -> TrafficReportReply:
        reports.append(report)
        if error is not None and len(reports) == 1:
            raise error
        return TrafficReportReply()

    async def scenario() -> None:
        bus, methods, table = MemoryBus(MemoryNetwork()), Table(trusted=True), RouteTableReplica()
        methods.on_call(REPORT, receive)
        await bus.listen_local("/leader.sock", methods)
        connection = await bus.dial(LocalAddress(path="/leader.sock"))
        table.routes[WEB.key] = WEB
        reporter = TrafficReporter(table)
        reporter.add_counts({WEB.key: [100, 100]})  # These counts are from a time without a leader.
        async with TaskOwner("test") as tasks:
            running = tasks.spawn("report", reporter.run(connection))
            await asyncio.sleep(0)
            reporter.add_counts({WEB.key: [3, 1], "81/tcp": [1, 1]})
            reporter.add_counts({WEB.key: [4, 2]})
            await eventually(lambda: reports)
            await connection.call(REPORT, TrafficReport())  # Replies arrive in order, so the reporter has its own.
            assert not running.done()
        await bus.close()

    run_async(scenario())
    assert reports[0].rows == (RouteTraffic(service_id=WEB.service_id, port="80/tcp", responses=7, errors=3),)
