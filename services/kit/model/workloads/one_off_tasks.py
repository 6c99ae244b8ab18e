"""Identifies the temporary services of ``swarmctl run``, and those that read backups.

The former is a job with one idle task. The user's command runs in that task through an exec session, and the leader
removes the service when the session closes (``dispatcher/core/orchestrator/one_off_tasks.py``).
"""

from __future__ import annotations

from typing import Final

from swarmbus.kit.model.objects import SpecVersion
from swarmbus.kit.model.specs import ReplicatedJob, ServiceSpec
from swarmbus.kit.model.states import RestartCondition
from swarmbus.kit.model.syntax.lazy_pattern import compile_lazily

ONE_OFF_LABEL: Final = "swarmbus.run"
"""The label of a one-off service. Its value is the name of the service that it was copied from."""
DETACHED_LABEL: Final = "swarmctl.detached"
"""Marks a one-off service whose task runs the command itself, so that it needs no client."""
IDLE_COMMAND: Final = ("sleep", str(2**31 - 1))
START_TIMEOUT_S: Final = 900.0
"""How long a node can take to start a one-off task, which includes downloading its image."""
READER_LIFETIME_S: Final = 900
"""A reader exits after this time if the client can't remove it."""
READER_COMMAND: Final = ("sleep", str(READER_LIFETIME_S))
_READER_NAME: Final = compile_lazily(r"^list-backups-|-inspection(-\d+)?$")


def is_reader(spec: ServiceSpec | SpecVersion) -> bool:
    """Return whether a service is one in which swarmbus reads backups (``operations/temporary_tasks.py``)."""
    is_idle = spec.task.container.command == READER_COMMAND and spec.task.restart.condition is RestartCondition.NONE
    return is_idle and _READER_NAME.search(spec.annotations.name) is not None


def is_one_off(spec: ServiceSpec) -> bool:
    return ONE_OFF_LABEL in spec.annotations.labels and isinstance(spec.mode, ReplicatedJob)


def is_detached(spec: ServiceSpec) -> bool:
    return is_one_off(spec) and DETACHED_LABEL in spec.annotations.labels
