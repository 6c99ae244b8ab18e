"""Tests that ``why`` reports a firewall that keeps a node's tasks from reaching external networks."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.kit.model.firewall.forwarding import build_forwarding_report
from swarmbus.kit.model.ids import NetworkId
from swarmbus.kit.model.objects import EngineDescription
from swarmbus.kit.model.specs import DriverConfig, NetworkAttachmentConfig
from swarmbus.kit.model.typed_data.node_reports import HOST_FIREWALL
from swarmbus.kit.model.typed_data.report_types import FirewallReport, NodeCapability
from tests.support.simulated.convergence import MemorySwarm, a_node, a_service_spec
from tests.support.simulated.diagnosis import why

RULESET = [
    {"chain": {"family": family, "table": table, "name": name, "hook": "forward", "policy": "drop"}}
    for family, table, name in (("inet", "firewalld", "filter_FORWARD"), ("ip", "filter", "FORWARD"))
]
REMEDY = "as root on n1, run: firewall-cmd --permanent --zone=trusted --add-interface=sb+ && firewall-cmd --reload"


@pytest.mark.parametrize(("internal", "expected"), [(False, [REMEDY]), (True, [])])
def test_blocked_forwarding_is_issue_when_task_needs_it(internal: bool, expected: list[str]) -> None:
    report = FirewallReport(blocking_chains=build_forwarding_report(RULESET))
    swarm, engine = MemorySwarm(0), EngineDescription(plugins=(NodeCapability.OVERLAY, *HOST_FIREWALL.encode(report)))
    swarm.add_node("n1", description=replace(a_node("n1").description, engine=engine))
    swarm.create_network("shop", internal=internal, driver=DriverConfig(name="overlay"))
    assert not why(swarm.planning.pending, "n1", swarm.now).issues
    spec, attachment = a_service_spec("web"), NetworkAttachmentConfig(target=NetworkId("shop"))
    swarm.create_service(replace(spec, task=replace(spec.task, networks=(attachment,))))
    swarm.settle()
    assert [each.remedy for each in why(swarm.planning.pending, "n1", swarm.now).issues] == expected


def test_node_cannot_put_other_commands_into_forwarding_remedy() -> None:
    entries = ["HostFirewall/egress/inet $(id) forward", "HostFirewall/egress/inet a b; reboot"]
    assert not HOST_FIREWALL.decode(entries).blocking_chains
