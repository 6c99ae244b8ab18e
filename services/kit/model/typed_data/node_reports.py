"""The keys of the core's node reports. Create a new one with ``declare_report``, and add its value in the agent."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from swarmbus.kit.model.objects import EngineDescription, Node
from swarmbus.kit.model.previous_release import report_strings
from swarmbus.kit.model.typed_data.keys import REPORT_PREFIX, ReportKey, declare_report
from swarmbus.kit.model.typed_data.report_types import Downtime, NodeCapability, TunnelReport

CAPABILITIES: Final = ReportKey(report_strings.CAPABILITIES)
FAILED_PROCESSES: Final[ReportKey[tuple[str, ...]]] = declare_report("failed-processes", tuple[str, ...], ())
"""The node's own processes that have failed permanently or keep crashing."""
HAS_FULL_DISK: Final = ReportKey(report_strings.HAS_FULL_DISK)
HOST_FIREWALL: Final = ReportKey(report_strings.HOST_FIREWALL)
HOST_SUBNETS: Final = ReportKey(report_strings.HOST_SUBNETS)
"""The subnets in use on the host. The agent adds those of its routes to those of its engine's networks."""
HOST_VOLUMES: Final = ReportKey(report_strings.HOST_VOLUMES)
LAST_DOWNTIME: Final = declare_report("downtime", Downtime, Downtime())
TUNNEL: Final = declare_report("tunnel", TunnelReport, TunnelReport())

_PREFIXES: Final = (REPORT_PREFIX, *report_strings.REPORT_PREFIXES)


def has_capability(node: Node, capability: NodeCapability) -> bool:
    return capability in CAPABILITIES.read(node)


def iter_engine_plugins(engine: EngineDescription) -> Iterator[str]:
    """Yield the engine's own plugins, without the node's reports."""
    return (each for each in engine.plugins if not each.startswith(_PREFIXES))
