"""Tests the typed keys of nodes and services, and that their stored forms are those of 0.5.0."""

from __future__ import annotations

from ipaddress import IPv4Network
from pathlib import Path

import msgspec
import pytest

from swarmbus.dispatcher.core.scheduler.node_index.node_attributes import iter_node_attributes
from swarmbus.gateway.core.authorization.stack_scope import _strip_node_details
from swarmbus.kit.model.objects import EngineDescription, Node, NodeDescription
from swarmbus.kit.model.previous_release.wire_names import VERSION_CAPABILITIES
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.typed_data import node_reports
from swarmbus.kit.model.typed_data.keys import MalformedValue, ReportKey, ServiceKey, declare_report
from swarmbus.kit.model.typed_data.report_types import (
    BlockedRanges,
    BlockKind,
    FirewallReport,
    HostVolumeReport,
    NodeCapability,
)
from swarmbus.kit.model.value import Value
from swarmbus.raft.core.schema_compatibility import _iter_value_schema_names
from tests.support.simulated.convergence import a_service_spec


class Usage(Value, frozen=True, kw_only=True):
    percent: dict[str, int] = {}


REPORT = declare_report("usage", Usage, Usage())
KEY = ServiceKey("swarmbus.usage", msgspec.json.Decoder(Usage))
USAGE = Usage(percent={"/var/lib": 7, "/": 50})
PLAIN = Node(id="n1", description=NodeDescription(engine=EngineDescription(name="docker", plugins=("Volume/local",))))
REPORTING = Node(id="n1", description=REPORT.add(PLAIN.description, USAGE))
BLOCK = BlockedRanges(6, Protocol.UDP, BlockKind.LIMITED, ((1, 21), (23, 23)), "ufw allow")
STORED = [
    (node_reports.HAS_FULL_DISK, True, ("Condition/disk-full",)),
    (node_reports.HOST_SUBNETS, (IPv4Network("10.1.0.0/16"),), ("Subnet/10.1.0.0/16",)),
    (
        node_reports.CAPABILITIES,
        frozenset(NodeCapability),
        (
            "Overlay/swarmbus",
            "Isolation/confined",
            "Image/runtimes",
            "Image/packages",
            "Firewall/task-ports",
            "Task/loopback-ports",
            "Task/builds",
            "RestoreTest/original",
            "Dispatcher/operations",
            "Gateway/task-options",
            "Isolation/privileged",
            "Isolation/secret-variables",
            "Task/leases",
            "Gateway/task-socket",
            "Gateway/request-log",
            "Gateway/sites",
        ),
    ),
    (
        node_reports.HOST_VOLUMES,
        HostVolumeReport(volumes=(VolumeKey(engine="docker", name="v"),), is_complete=True),
        ("HostVolume/docker/v", "Isolation/host-volumes"),
    ),
    (
        node_reports.HOST_FIREWALL,
        FirewallReport(blocks=frozenset({BLOCK}), docker_nat=(4,), blocking_chains=("inet f forward",)),
        (
            "HostFirewall/4/docker-nat",
            "HostFirewall/6/udp/limited/1-21,23-23/ufw allow",
            "HostFirewall/egress/inet f forward",
        ),
    ),
    (REPORT, USAGE, ('Report/usage/{"percent":{"/":50,"/var/lib":7}}',)),
]


@pytest.mark.parametrize(("key", "value", "entries"), STORED)
def test_report_has_stable_stored_form(key: ReportKey, value: object, entries: tuple[str, ...]) -> None:
    assert key.encode(value) == entries
    assert key.decode(each for _, _, stored in STORED for each in stored) == value
    assert key.encode(key.read(PLAIN)) == (VERSION_CAPABILITIES if key is node_reports.CAPABILITIES else ())


def test_previous_release_can_store_values_of_new_keys() -> None:
    known = (Path(__file__).parents[2] / "samples/0.4.0/words.txt").read_text().splitlines()
    assert REPORT.read(REPORTING) == USAGE
    assert set(_iter_value_schema_names((REPORTING, KEY.write(a_service_spec("web"), USAGE)))) <= set(known)


def test_new_report_is_hidden_from_scheduler_and_stack_scoped_users() -> None:
    assert set(iter_node_attributes(REPORTING)) == set(iter_node_attributes(PLAIN))
    assert REPORT.read(_strip_node_details(REPORTING)) == Usage()


@pytest.mark.parametrize("text", ["", '{"percent":{"/', '{"percent":1}', '{"x":' + "[" * 100_000], ids=len)
def test_malformed_value_is_read_as_missing(text: str) -> None:
    spec = a_service_spec("web")
    spec.annotations.labels[KEY.label] = text
    assert (REPORT.decode([f"Report/usage/{text}"]), KEY.read(spec), KEY.is_set(spec)) == (Usage(), None, True)
    with pytest.raises(MalformedValue):
        KEY.parse(spec)


def test_service_key_changes_only_its_own_value() -> None:
    spec = ServiceKey("swarmbus.other", msgspec.json.Decoder(int)).write(a_service_spec("web"), 0)
    written = KEY.write(spec, USAGE)
    assert (KEY.read(written), written.task, KEY.write(written, None)) == (USAGE, spec.task, spec)


def test_service_key_requires_reserved_label() -> None:
    with pytest.raises(AssertionError, match="reserved prefix"):
        ServiceKey("usage", msgspec.json.Decoder(Usage))
