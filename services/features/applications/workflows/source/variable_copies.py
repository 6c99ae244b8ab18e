"""Gives an application, such as a staging site, the variables of another. Used by ``swarmctl deploy --copy-env``.

A variable is omitted if its name or its value shows that it leads to the original's data or site, or is its own key.
"""

from __future__ import annotations

import re
from typing import Final

from msgspec.structs import replace

from swarmbus.features.applications.detection.needs.model import VariableRole
from swarmbus.features.applications.detection.needs.variable_names import classify_variable, find_database_field
from swarmbus.features.applications.workflows.source.app_setup import generate_secret
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.apps.app import App, AppChange, Variable
from swarmbus.kit.model.workloads.chosen_port import PUBLISHED_PORT
from swarmbus.operations.apps import fetch_app, store_app_change
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_stack_services

_DATA_URL: Final = re.compile(r"\b(?!https?:|smtps?:)[a-z][\w+]{0,40}://|https?://[^/\s:@]{0,200}:[^/\s@]{1,500}@")
_OWN_NAME: Final = re.compile(r"(?:^|_)(?:DB|DATABASE|BUCKET|(?:ENCRYPTION|SIGNING|PRIVATE)_KEY)(?:_|$)|^APP_KEY$")


async def copy_variables(context: Context, source: str, target: str) -> None:
    """Store the variables that ``target`` lacks, with the trust that they have. Its first deployment releases them."""
    original, own = await fetch_app(context.client, source), await fetch_app(context.client, target)
    if not original.variables:
        raise InvalidArgument.at("--copy-env", "must name an application with variables", source)
    missing = [variable for variable in original.variables if variable.name not in own.environment]
    copies = {variable.name: copy for variable in missing if (copy := _copy(variable, original, source))}
    if copies and await list_stack_services(context, target):
        reason = f"applies only to a new application, and {target} is deployed"
        raise InvalidArgument.at("--copy-env", reason, hint="remove it, and use `swarmctl env set`")
    if copies:
        await store_app_change(context.client, target, AppChange(put=tuple(copies.values())), own.revision)
    groups = {
        f"copied from {source}": [old.name for old in missing if copies.get(old.name) == old],
        "given a new value": [old.name for old in missing if copies.get(old.name, old) != old],
        f"not copied, because they belong to {source} alone": [old.name for old in missing if old.name not in copies],
    }
    for title, names in groups.items():
        if names:
            context.output.print_to_stderr(f"{title}: {', '.join(names)}")


def _copy(variable: Variable, original: App, source: str) -> Variable | None:
    name, value = variable.name.upper(), variable.value
    need = classify_variable(name.removeprefix(f"{source.upper()}_"), "")
    if need.role is VariableRole.SECRET:
        return replace(variable, value=generate_secret(need.value))
    is_site = need.role is VariableRole.HOST or variable.derivation or name == PUBLISHED_PORT
    has_site = any(f"//{domain.host}" in value for domain in original.domains)
    is_data = find_database_field(name) or _OWN_NAME.search(name) or _DATA_URL.search(value)
    return None if is_site or has_site or is_data else variable
