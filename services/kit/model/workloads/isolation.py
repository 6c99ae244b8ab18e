"""Sets the default isolation mode in the specs of new native process services.

A service that is stored without an isolation mode might predate this default. Such a service runs as the node's user,
and must keep doing so. New services therefore store the default as an explicit value.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from swarmbus.kit.model.spec_edits import replace_task
from swarmbus.kit.model.specs import ServiceSpec

PROCESS_ISOLATION: Final = "process"
"""The default isolation mode.

It isolates a task as much as the node supports, but the task can still read the node's ordinary files.
"""
ADVISORY_READ_ONLY_LABEL: Final = "swarmbus.advisory-read-only"
"""The container label that lets a native process have read-only volumes on a node without a sandbox, if it is ``true``.

Only a sandbox can enforce read-only access, so the label is for programs that are known not to write to those volumes.
"""
_UNSET_VALUES: Final = frozenset({"", "default"})


def with_default_isolation(spec: ServiceSpec, before: ServiceSpec | None) -> ServiceSpec:
    """Return a service's spec as it should be stored. ``before`` is the previous spec, or None for a new service."""
    if not has_unset_isolation(spec) or (before is not None and has_unset_isolation(before)):
        return spec
    container = replace(spec.task.container, isolation=PROCESS_ISOLATION)
    return replace_task(spec, container=container)


def has_unset_isolation(spec: ServiceSpec) -> bool:
    return spec.task.driver == "process" and spec.task.container.isolation in _UNSET_VALUES
