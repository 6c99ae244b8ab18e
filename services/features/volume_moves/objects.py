"""Identifies the stored objects of volume moves."""

from __future__ import annotations

from typing import Final

from swarmbus.features.volume_moves.system_tasks import RECEIVE, SEND, MoveReceive, MoveSend, is_move_secret_name
from swarmbus.kit.model.objects_part import ObjectsPart, SystemSecretType

PART: Final = ObjectsPart(
    system_tasks=(MoveSend, MoveReceive),
    task_commands=(SEND, RECEIVE),
    system_secrets=(
        # Match by name, because a move's secret is created before its services.
        SystemSecretType(purpose="authenticates volume moves", matches_name=is_move_secret_name),
    ),
)
