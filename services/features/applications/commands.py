"""The commands that deploy and manage applications."""

from __future__ import annotations

from swarmbus.cli.framework.command_registry import CommandGroup, CommandsPart


def _define_group(name: str, summary: str, *, section: str, after: str) -> CommandGroup:
    return CommandGroup(name=name, summary=summary, section=section, after=after, module=f"{__package__}.cli.{name}")


PART = CommandsPart(
    groups=(
        _define_group("deploy", "deploy the application in this directory", section="get started", after="init"),
        CommandGroup(
            name="app",
            summary="manage deployed applications",
            section="applications",
            after="service",
            module=f"{__package__}.cli.app.group",
        ),
        _define_group("env", "manage an application's environment variables", section="applications", after="app"),
        _define_group("run", "run a one-off command for an application", section="applications", after="env"),
        _define_group("git", "deploy each new commit of a Git branch", section="applications", after="run"),
    ),
    extensions={name: f"{__package__}.cli.{name}" for name in ("logs", "stats", "history")}
    | dict.fromkeys(("node drain", "node update"), f"{__package__}.cli.drain"),
)
