"""Handles the ``build`` key of stack files."""

from __future__ import annotations

from swarmbus.spec.stack.stack_part import StackPart

PART = StackPart(builder=f"{__package__}.stack_builds")
