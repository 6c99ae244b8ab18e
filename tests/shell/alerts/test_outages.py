"""Tests heartbeats, and the notification that a node was off."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.cli.swarmctl import main
from swarmbus.features.alerts.records import AlertFormat, detect_receiver_format, is_monitor_address
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, Unavailable
from swarmbus.kit.model.status.issues import SAFE_MODE_ID
from swarmbus.kit.model.typed_data.node_reports import LAST_DOWNTIME
from swarmbus.kit.model.typed_data.report_types import Downtime
from swarmbus.kit.state.transaction import build_update_op
from tests.shell.alerts.test_alerts import NODE, TOKEN, Swarm, alert_cluster
from tests.support.fakes.alert_receivers import http_receiver
from tests.support.fakes.control_server import ServedSocket
from tests.support.running import run_async

PUSH = f"/api/push/{TOKEN}?status=up&msg=OK&ping="
CHECK = "https://hc-ping.com/00000000-0000-4000-8000-000000000000"


def test_only_success_urls_are_monitors_and_none_implies_heartbeats() -> None:
    assert detect_receiver_format(CHECK) is None
    assert is_monitor_address(CHECK)
    assert not is_monitor_address(f"{CHECK}/fail")
    assert not is_monitor_address("https://example.org/api/push/abc?status=down")


def test_heartbeat_is_sent_every_minute_without_writes_while_leader_works() -> None:
    async def scenario() -> None:
        async with alert_cluster() as swarm, http_receiver() as monitor:
            address = f"http://127.0.0.1:{monitor.port}{PUSH}"
            with pytest.raises(InvalidArgument, match="cannot filter"):
                await swarm.client.alerts.create("alive", address, payload_format=AlertFormat.HEARTBEAT, kinds=["node"])
            await swarm.client.alerts.create("alive", address, payload_format=AlertFormat.HEARTBEAT)
            swarm.server.issues, version = (NODE,), swarm.server.state.version
            await swarm.pass_time(300)
            swarm.server.issues = (replace(NODE, id=SAFE_MODE_ID),)
            await swarm.pass_time(120)
            swarm.server.issues, swarm.leads = (), False
            with pytest.raises(Unavailable):
                await swarm.pass_time(10)
            assert [(each.method, each.path, each.body) for each in monitor.requests] == [("GET", PUSH, b"")] * 6
            assert swarm.server.state.version == version

    run_async(scenario())


@pytest.mark.parametrize(
    ("status", "body"), [("400 Bad", TOKEN), ("200 OK", "OK (not found)"), ("200 OK", '{"ok":false}')]
)
def test_failing_heartbeat_is_stored_once_and_has_no_backoff(status: str, body: str) -> None:
    async def scenario() -> None:
        async with alert_cluster() as swarm, http_receiver() as monitor:
            await swarm.client.alerts.create(
                "alive", f"http://127.0.0.1:{monitor.port}{PUSH}", payload_format=AlertFormat.HEARTBEAT
            )
            version = swarm.server.state.version
            for number in range(5):
                monitor.status, monitor.response_body = status, f"{body} {number}"
                await swarm.pass_time(50)
            assert (len(monitor.requests), swarm.server.state.version) == (5, version + 1)
            assert body.replace(TOKEN, "…") in (await swarm.client.alerts.get("alive")).problem
            with pytest.raises(FailedPrecondition):
                await swarm.sender.send_test_notification("alive")
            monitor.status, monitor.response_body = "200 OK", "OK"
            await swarm.pass_time(50)
            assert not (await swarm.client.alerts.get("alive")).problem

    run_async(scenario())


def test_heartbeat_is_suggested_until_one_exists(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def create_alert(name: str, path: str, *flags: str) -> str:
        flags += ("--to", f"http://127.0.0.1{path}")
        assert main(["-s", str(tmp_path / "c.sock"), "alert", "create", name, *flags]) == 0
        return capsys.readouterr().err

    with closing(ServedSocket(tmp_path / "c.sock")):
        assert "if the only manager fails" in create_alert("ops", "/")
        printed = create_alert("kuma", PUSH)
        assert "in json format" in printed
        assert "again with --format heartbeat" in printed
        assert create_alert("alive", PUSH, "--format", "heartbeat").startswith("warning: "), (
            "this server sends no test requests"
        )
        assert "heartbeat" not in create_alert("chat", "/")


def report_downtime(swarm: Swarm, *, ended_after_s: int) -> None:
    """Report three hours of downtime, whose end is relative to the creation of the alerts."""
    node = next(iter(swarm.server.state.nodes.values()))
    until = int(max(each.meta.created_at for each in swarm.server.state.resources.values())) + ended_after_s
    description = LAST_DOWNTIME.add(node.description, Downtime(since=until - 3 * 3600, until=until))
    swarm.server.commit(build_update_op(replace(node, description=description)))


@pytest.mark.parametrize("kind", [AlertFormat.JSON, AlertFormat.ALERTMANAGER_API])
def test_downtime_is_sent_once_to_matching_alerts_despite_failure_and_new_leader(kind: AlertFormat) -> None:
    async def scenario() -> None:
        async with alert_cluster() as swarm, http_receiver() as receiver:
            address = f"http://127.0.0.1:{receiver.port}/"
            await swarm.client.alerts.create("ops", address, payload_format=kind)
            await swarm.client.alerts.create("shop", address, stacks=["shop"])
            await swarm.client.alerts.create("slow", address, wait_s=86400)
            report_downtime(swarm, ended_after_s=-600)
            await swarm.pass_time(20)
            assert not receiver.requests
            report_downtime(swarm, ended_after_s=1)
            receiver.status = "503 Unavailable"
            await swarm.pass_time(10)
            receiver.status = "200 OK"
            await swarm.pass_time(120)
            swarm.next_leader()
            await swarm.pass_time(180)
            _, delivered = receiver.requests
            assert b"was off for 3 hours" in delivered.body

    run_async(scenario())


@pytest.mark.parametrize("kind", [AlertFormat.JSON, AlertFormat.ALERTMANAGER, AlertFormat.ALERTMANAGER_API])
def test_downtime_is_no_second_alert_for_down_node(kind: AlertFormat) -> None:
    async def scenario() -> None:
        async with alert_cluster() as swarm, http_receiver() as receiver:
            await swarm.client.alerts.create("ops", f"http://127.0.0.1:{receiver.port}/", payload_format=kind)
            swarm.server.issues = (replace(NODE, id=next(iter(swarm.server.state.nodes))),)
            await swarm.pass_time(180)
            swarm.server.issues = ()
            receiver.requests.clear()
            report_downtime(swarm, ended_after_s=1)
            await swarm.pass_time(180)
            (resolution,) = receiver.requests
            if kind is AlertFormat.JSON:
                assert [len(json.loads(resolution.body)[key]) for key in ("begun", "over", "notices")] == [0, 1, 1]
            else:
                assert b"was off" not in resolution.body

    run_async(scenario())


def test_unreported_downtime_fires_and_resolves_for_alertmanager_webhook() -> None:
    async def scenario() -> None:
        async with alert_cluster() as swarm, http_receiver() as receiver:
            address = f"http://127.0.0.1:{receiver.port}/"
            await swarm.client.alerts.create("ops", address, payload_format=AlertFormat.ALERTMANAGER)
            report_downtime(swarm, ended_after_s=1)
            await swarm.pass_time(300)
            assert [json.loads(each.body)["status"] for each in receiver.requests] == ["firing", "resolved"]

    run_async(scenario())
