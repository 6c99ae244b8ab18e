"""Formats the commands that several remedies suggest.

Invariant: a suggested command is complete, and the cluster accepts it in its current state. Only values that the user
must choose are placeholders, such as FILE. ``tests/shell/test_why_remedies.py`` runs the commands.
"""

from __future__ import annotations

from swarmbus.kit.model.objects import Service


def format_logs_command(service: Service) -> str:
    """Name the service instead of a task, which a crash loop removes from the history within seconds."""
    return f"`swarmctl logs --tail 50 {service.name}`"


def format_restart_command(service: Service) -> str:
    return f"`swarmctl service update --force {service.name}`"
