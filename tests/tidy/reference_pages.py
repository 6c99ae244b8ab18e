"""Generates the reference pages for commands, settings, metrics, and roles in docs/reference."""

from __future__ import annotations

import argparse
import textwrap
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from swarmbus.cli import supervisor
from swarmbus.cli.framework.command_registry import CommandGroup, build_command_parser, list_command_groups
from swarmbus.cli.framework.help_pages import EXAMPLES, wrap_example_command
from swarmbus.gateway.core import discovery
from swarmbus.gateway.core.authorization.role_permissions import MINIMUM_ROLE
from swarmbus.gateway.core.authorization.stack_permissions import RULES
from swarmbus.kit.lifecycle.settings import ENVIRONMENT_PREFIX
from swarmbus.kit.messages import redaction
from swarmbus.kit.messages.routes import IngressStatus
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.runtime.telemetry import metrics
from swarmbus.raft import tool
from swarmbus.supervisor.advanced_settings import ADVANCED_OPTIONS, iter_process_settings_classes
from swarmbus.supervisor.config import OPTIONS, SECRETS
from swarmbus.web.core import metrics as web_metrics
from tests.tidy.settings_text import Setting, settings_of

FOLDER = Path(__file__).parents[2] / "docs" / "reference"
WIDTH_MAX = 120
RENDERED = "This page is generated from the code by `make docs`."


def swarmctl_page() -> str:
    """Return the page that lists every swarmctl command with its flags."""
    parts = [
        "# swarmctl CLI",
        f"{RENDERED} See also [CLI conventions](cli-conventions.md) and [exit codes](../troubleshooting/errors.md).",
        "Every command accepts `-s PATH`, `--socket PATH` (the manager's control socket) and `-h`, `--help`.",
    ]
    for group in list_command_groups():
        parts.append(f"## {group.name}")
        parts.append(_sentence(group.summary))
        parts += _commands(group)
    return page(parts)


def _commands(group: CommandGroup) -> Iterator[str]:
    for command in group.list_public_commands():
        parser = build_command_parser(group, command)
        others = [f"`{name}`" for name in command.aliases]
        if command.name != group.name:
            yield f"### {group.name} {command.name}"
            yield _sentence(command.description) + (f" Aliases: {', '.join(others)}." if others else "")
        yield f"    {_usage(parser)}"
        yield from _flags(parser, hidden=("--help", "--socket"))
        yield from _examples(parser.prog)


def supervisor_page() -> str:
    """Return the page that lists every supervisor command with its flags."""
    parts = [
        "# supervisor CLI",
        f"{RENDERED} `up` and `doctor` also accept the flags in [Node configuration](settings.md).",
    ]
    for name, parser in _subcommands(supervisor.build_argument_parser()):
        if name == "raft":
            parts += ["## raft", _sentence(parser.description or "")]
            for command, inner in _subcommands(tool.build_parser()):
                parts += [f"### raft {command}", _sentence(inner.description or ""), *_flags(inner, hidden=("--help",))]
            continue
        settings = tuple(_flag(each) for each in OPTIONS) if name in {"up", "doctor"} else ()
        parts += [f"## {name}", _sentence(parser.description or ""), *_flags(parser, hidden=("--help", *settings))]
        parts += _examples(parser.prog)
    return page(parts)


def _subcommands(parser: argparse.ArgumentParser) -> Iterator[tuple[str, argparse.ArgumentParser]]:
    """Yield each subcommand's name and parser. A missing description defaults to the subcommand's help text."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            summaries = {choice.dest: choice.help for choice in action._choices_actions}
            for name, subparser in action.choices.items():
                subparser.description = subparser.description or summaries.get(name)
                yield name, subparser


def settings_page() -> str:
    """Return the page that lists the settings of the node and its processes."""
    rows = [
        Setting(
            name=name,
            default="" if name in SECRETS or not option.default else str(_value(option.default)),
            text=option.description,
        )
        for name, option in OPTIONS.items()
    ]
    parts = [
        "# Node configuration",
        RENDERED,
        "## Node settings",
        f"You can configure each setting with a `supervisor up` flag (`--state-dir`), an environment variable (`{ENVIRONMENT_PREFIX}STATE_DIR`), or a key (`state_dir`) in the TOML file that"
        " `--settings-file` specifies. Flags override environment variables, which override the file."
        " A node remembers its options, except secrets and one-time actions. To remove one, pass an empty value, or"
        " delete it from its file.",
        table(("Flag", "Default", "Description"), [(f"`{_flag(r.name)}`", _code(r.default), r.text) for r in rows]),
        "## Advanced settings",
        "These settings tune individual node processes. They have environment variables and settings file keys, but no"
        " flags. Durations are in seconds.",
    ]
    for process, settings in iter_process_settings_classes():
        own = [each for each in settings_of(settings) if each.name in ADVANCED_OPTIONS]
        own_rows = [(f"`{ENVIRONMENT_PREFIX}{each.name.upper()}`", _code(each.default), each.text) for each in own]
        parts += [
            f"### {process}",
            table(("Variable", "Default", "Description"), own_rows) if own_rows else "No additional settings.",
        ]
    return page(parts)


def metrics_page() -> str:
    """Return the page that lists every metric with its type and description."""
    header = ("Metric", "Type", "Description")
    empty = web_metrics.ClusterMetricsInput(
        node_id="", cluster_id="", nodes=(), services=(), tasks=(), secrets=0, configs=0
    )
    ingress = discovery.build_metric_families(IngressStatus(epoch=0, workers=0), ())
    return page(
        [
            "# Prometheus metrics",
            f"{RENDERED} To collect the metrics, see [Monitoring](../guides/monitoring.md).",
            "## Node process metrics",
            "Served at `--listen-metrics`. Each metric has the label `process`.",
            table(header, _metrics(metrics.ALL)),
            "## Published port metrics",
            "Served by the node's gateway at `--listen-discovery`.",
            table(header, _metrics(ingress)),
            "## Cluster metrics",
            "Served at `--listen-http`. The values reflect one manager's view of the cluster.",
            table(header, _metrics(web_metrics.build_metric_families(empty))),
        ]
    )


def roles_page() -> str:
    """Return the page that lists the API methods of each role."""
    descriptions = {
        UserRole.VIEWER: "A viewer has read-only access. Responses omit the values of the fields "
        + ", ".join(f"`{name}`" for name in sorted(redaction.SENSITIVE_FIELDS))
        + ", the contents of secrets and configs, and join tokens. A viewer can call these methods:",
        UserRole.OPERATOR: "An operator has a viewer's permissions, sees values, and can also call these methods, within "
        "[limits](permissions.md#operator-permissions):",
        UserRole.ADMIN: "An admin has an operator's permissions, and can also call these methods:",
    }
    parts = [
        "# Protocol methods by role",
        f"{RENDERED} The [protocol reference](../internals/protocol.md) describes each method. For commands, see "
        "[Permissions by role](permissions.md).",
    ]
    for role, text in descriptions.items():
        names = sorted(name for name, least in MINIMUM_ROLE.items() if least is role)
        parts += [f"## {role.value.capitalize()}", text, ", ".join(f"`{name}`" for name in names) + "."]
    stack_methods = [f"`{name}`" for name, rule in RULES.items() if rule is not None]
    parts += [
        "## Stack-scoped users",
        "A [stack-scoped user](permissions.md#stack-scoped-users) can call only the following methods, "
        "only if their role allows them, and only on the objects of their stacks and the database engines' locks:",
        ", ".join(sorted(stack_methods)) + ".",
    ]
    return page(parts)


def _metrics(families: Iterable[Any]) -> list[tuple[str, str, str]]:
    return [
        (f"`{each.name}`", f"{each.kind}{' by ' + ', '.join(each.labels) if each.labels else ''}", _sentence(each.text))
        for each in families
    ]


def _usage(parser: argparse.ArgumentParser) -> str:
    if parser.usage:
        return parser.usage
    arguments = [
        f"{argument}…" if action.nargs in {"+", "*"} else f"[{argument}]" if action.nargs == "?" else str(argument)
        for action in parser._actions
        if not action.option_strings and (argument := action.metavar or action.dest)
    ]
    return " ".join([parser.prog, "[flags]", *arguments])


def _flags(parser: argparse.ArgumentParser, *, hidden: Iterable[str]) -> Iterator[str]:
    """Yield the table of a command's arguments and flags, if it has any."""
    rows = []
    for action in parser._actions:
        if set(action.option_strings) & set(hidden) or action.help is None or action.help == argparse.SUPPRESS:
            continue
        value = str(action.metavar or action.dest.upper()) if action.nargs != 0 else ""
        names = ", ".join(f"`{name}`" for name in action.option_strings) or f"`{value}`"
        text = action.help.replace("%%", "%").replace("%(default)s", str(action.default))
        rows.append((names + (f" {value}" if value and action.option_strings else ""), text))
    if rows:
        yield table(("Argument or flag", "Description"), rows)


def _examples(command: str) -> Iterator[str]:
    """Yield the examples from the command's help."""
    if command in EXAMPLES:
        yield textwrap.indent("\n".join(map(wrap_example_command, EXAMPLES[command])), "    ")


def table(header: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    """Return a Markdown table."""
    lines = [header, ("---",) * len(header), *rows]
    return "\n".join("| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines)


def _flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def _value(default: object) -> object:
    return getattr(default, "value", default)


def _code(text: str) -> str:
    return f"`{text}`" if text else ""


def _sentence(text: str) -> str:
    return text[:1].upper() + text[1:].rstrip(".") + "."


def page(parts: Iterable[str]) -> str:
    """Join paragraphs into a page."""
    return "\n\n".join(map(_paragraph, parts)) + "\n"


def _paragraph(text: str) -> str:
    """Wrap prose at 120 columns. Tables, headings, and code blocks are returned unchanged."""
    return text if text.startswith(("|", "#", "    ")) else textwrap.fill(text, WIDTH_MAX, break_on_hyphens=False)
