"""The strings that 0.5.0 expects from its peers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

VERSION_CAPABILITIES: Final = (
    "RestoreTest/original",
    "Dispatcher/operations",
    "Gateway/task-options",
    "Isolation/privileged",
    "Isolation/secret-variables",
    "Task/leases",
    "Gateway/task-socket",
    "Gateway/request-log",
    "Gateway/sites",
)
"""Every node reports these with its capabilities. A 0.5.0 leader or client avoids a node that lacks one.

The last one is new in 0.5.0.
"""

SCHEMA_NAMES: Final[Mapping[str, str]] = {"CreatedTasks": "Births", "UpdatedTasks": "Turns", "StatusColumns": "Seen"}
"""The names under which Raft members know renamed classes. A member takes a different name for a missing type."""
