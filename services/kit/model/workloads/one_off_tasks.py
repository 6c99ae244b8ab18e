"""Identifies the temporary services of ``swarmctl run``.

Such a service is a job with one idle task. The user's command runs in that task through an exec session, and the leader
removes the service when the session closes (``dispatcher/core/orchestrator/one_off_tasks.py``).
"""

from __future__ import annotations

from typing import Final

from swarmbus.kit.model.specs import ReplicatedJob, ServiceSpec

ONE_OFF_LABEL: Final = "swarmbus.run"
"""The label of a one-off service. Its value is the name of the service that it was copied from."""
IDLE_COMMAND: Final = ("sleep", str(2**31 - 1))
START_TIMEOUT_S: Final = 900.0
"""How long a node can take to start a one-off task, which includes downloading its image."""


def is_one_off(spec: ServiceSpec) -> bool:
    return ONE_OFF_LABEL in spec.annotations.labels and isinstance(spec.mode, ReplicatedJob)
