"""Declares the stored operations of volume backups."""

from __future__ import annotations

from swarmbus.operations.stored.kinds import OperationsPart

PART = OperationsPart(kinds={"volume.test-restore": f"{__package__}.workflows.restore_tests:RESTORE_TEST"})
