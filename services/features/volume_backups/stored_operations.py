"""Declares the stored operations of volume backups."""

from __future__ import annotations

from swarmbus.features.volume_backups.workflows.restore_tests import RESTORE_TEST
from swarmbus.operations.stored.kinds import OperationsPart

PART = OperationsPart(kinds=(RESTORE_TEST,))
