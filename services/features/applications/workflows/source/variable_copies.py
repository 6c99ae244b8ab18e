"""Gives an application, such as a staging site, the variables of another. Used by ``swarmctl deploy --copy-env``.

Invariant: the copy gets no database address, site address, or key of the original, so it can't pass for the original.
"""

from __future__ import annotations

import re
from typing import Final

from msgspec.structs import replace

from swarmbus.features.applications.detection.needs.model import VariableRole
from swarmbus.features.applications.detection.needs.variable_names import classify_variable, find_database_field
from swarmbus.features.applications.workflows.source.app_setup import generate_secret
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.apps.app import AppChange, Variable
from swarmbus.kit.model.workloads.chosen_port import PUBLISHED_PORT
from swarmbus.operations.apps import fetch_app, update_app
from swarmbus.operations.context import Context

_DATABASE_URL: Final = re.compile(
    r"\b(postgres|postgis|mysql|mariadb|mssql|mongodb|redis|valkey|amqp)[\w+]*://", re.IGNORECASE
)


async def copy_variables(context: Context, source: str, target: str) -> None:
    """Store the variables that ``target`` lacks, with the trust that they have. Its next deployment releases them."""
    original = await fetch_app(context.client, source)
    if not original.variables:
        raise InvalidArgument.at("--copy-env", "must name an application with variables", source)
    copies = {variable.name: copy for variable in original.variables if (copy := _copy(variable))}
    await update_app(
        context.client,
        target,
        lambda old: AppChange(put=tuple(copy for name, copy in copies.items() if name not in old.environment)),
    )
    note = context.output.print_to_stderr
    note(f"{target} has the variables of {source}, with its own keys, so it uses the same accounts at other services")
    if omitted := original.environment.keys() - copies.keys():
        note(f"not copied, because they refer to the site or the data of {source}: {', '.join(sorted(omitted))}")


def _copy(variable: Variable) -> Variable | None:
    need = classify_variable(variable.name, "")
    is_address = need.role is VariableRole.HOST or variable.derivation or variable.name == PUBLISHED_PORT
    if is_address or find_database_field(variable.name) or _DATABASE_URL.search(variable.value):
        return None
    return replace(variable, value=generate_secret(need.value)) if need.role is VariableRole.SECRET else variable
