"""Defines the system tasks of a volume move, their commands, and the secret that they share.

The command that starts the move creates the secret, the gateway protects it from operators, and it is removed together
with the move.
"""

from __future__ import annotations

import re
from typing import ClassVar, Final

from swarmbus.kit.model.ids import NodeId, SecretId
from swarmbus.kit.model.specs import TaskSpec
from swarmbus.kit.model.task_declarations import VolumeTask

SEND: Final = ("swarmctl", "volume", "send")
RECEIVE: Final = ("swarmctl", "volume", "receive")
MOVE_SECRET: Final = "move-door"
"""The secret that authenticates a volume transfer between nodes."""
MOVE_ID_BYTES: Final = 6
_SECRET_NAME: Final = re.compile(rf"{MOVE_SECRET}-[0-9a-f]{{{2 * MOVE_ID_BYTES}}}")


class _MoveTask(VolumeTask):
    IS_TEMPORARY: ClassVar[bool] = True
    IS_CANCELED_BY_PIN: ClassVar[bool] = True

    def list_own_secret_ids(self, task: TaskSpec) -> list[SecretId]:
        """Return the secret that was created for this move."""
        return [each.secret_id for each in task.container.secrets if each.target.name == MOVE_SECRET]


class MoveSend(_MoveTask):
    """A job that sends a volume to another node."""

    KIND: ClassVar[str] = "move-send"

    target: NodeId
    is_final: bool = False
    """Whether this is the last pass, for which the volume's tasks are stopped."""


class MoveReceive(_MoveTask):
    """A service that receives a volume from another node."""

    KIND: ClassVar[str] = "move-receive"


def build_move_secret_name(move_id: str) -> str:
    return f"{MOVE_SECRET}-{move_id}"


def is_move_secret_name(name: str) -> bool:
    """Return whether a name has the form of a volume move's secret, which must be protected from operators.

    Don't use or remove a secret based only on this result.
    """
    return _SECRET_NAME.fullmatch(name) is not None
