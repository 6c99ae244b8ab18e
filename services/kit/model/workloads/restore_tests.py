"""The label that lets a restore test's copy of a service find its data as the original service does.

The copy has its own name and volumes, but templates and variables derive paths from the original's name, labels, slot,
and volume names. The client stores these values in a label of the copy, and the agent reads them.
"""

from __future__ import annotations

from typing import Final

import msgspec

from swarmbus.kit.model.typed_data.keys import ServiceKey
from swarmbus.kit.model.value import Value

ORIGINAL_LABEL: Final = "swarmbus.restore-test.original"
"""The service label that holds an ``OriginalTask`` as JSON. Only admins can set it."""


class OriginalTask(Value):
    """The task that uses a tested volume."""

    service_id: str
    service_name: str
    service_labels: dict[str, str] = {}
    slot: str
    """The slot number, or the node ID for a global service."""
    sources: dict[str, str] = {}
    """The sources of the task's volumes by mount target, both before template expansion."""


ORIGINAL_TASK: Final = ServiceKey(ORIGINAL_LABEL, msgspec.json.Decoder(OriginalTask))
