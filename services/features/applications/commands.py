"""The commands that deploy and manage applications."""

from __future__ import annotations

from swarmbus.cli.framework.command_registry import CommandGroup, CommandsPart, HelpSection


def _define_group(name: str, summary: str, *, after: str, module: str = "") -> CommandGroup:
    module = f"{__package__}.cli.{module or name}"
    return CommandGroup(name=name, summary=summary, section=HelpSection.APPLICATION, after=after, module=module)


PART = CommandsPart(
    groups=(
        _define_group("deploy", "deploy the application in this directory, or roll it back", after="init"),
        _define_group(
            "app", "show, restart, or scale an application, or add a domain", after="deploy", module="app.group"
        ),
        _define_group("env", "manage an application's environment variables", after="app"),
        _define_group("run", "run a one-off command for an application", after="env"),
        _define_group("git", "deploy each new commit of a Git branch", after="logs"),
    ),
    extensions={name: f"{__package__}.cli.{name}" for name in ("logs", "stats", "history")},
)
