"""``swarmctl dashboard``: serves the dashboard on this computer, and opens it in a browser."""

from __future__ import annotations

from swarmbus.features.dashboard_access.cli import publish, sessions

COMMANDS = (*publish.COMMANDS, *sessions.COMMANDS)
