"""Adds the checks of languages and web frameworks to deployments."""

from __future__ import annotations

from swarmbus.operations.stored.kinds import OperationsPart

PART = OperationsPart(server_checks=f"{__package__}.release_checks:CHECKS")
