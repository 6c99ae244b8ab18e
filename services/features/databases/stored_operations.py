"""Declares the operations of databases that the leader runs."""

from __future__ import annotations

from typing import Final

from swarmbus.features.databases.workflows.archiver_moves import EXPIRE_ARCHIVE, MOVE_ARCHIVER
from swarmbus.operations.stored.kinds import OperationsPart

PART: Final = OperationsPart(kinds=(MOVE_ARCHIVER, EXPIRE_ARCHIVE))
