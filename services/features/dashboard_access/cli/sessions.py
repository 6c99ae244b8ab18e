"""``swarmctl dashboard link``, ``sessions``, and ``revoke``: manage the browsers that users sign in with."""

from __future__ import annotations

from swarmbus.cli.framework.command_registry import Command

COMMANDS: tuple[Command, ...] = ()
