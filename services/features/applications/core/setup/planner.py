"""Compares an application's needs with its state, and returns the missing items with their commands.

Invariant: an item never replaces the value of a variable that is set, even to an empty string.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Sequence
from typing import Final

from swarmbus.features.applications.core.fixable import Fixable
from swarmbus.features.applications.core.setup.databases import names_sqlite_file, plan_databases
from swarmbus.features.applications.core.setup.model import (
    FIXABLE_DATABASES,
    AppState,
    SetupItem,
    SetupPlan,
    format_env_command,
)
from swarmbus.features.applications.detection.manifests.model import AppManifest
from swarmbus.features.applications.detection.needs.model import AppNeeds, Migration, VariableNeed, VariableRole
from swarmbus.features.applications.detection.needs.variable_names import is_printable_name
from swarmbus.features.applications.detection.python import OVERRIDE_VARIABLE, WHITENOISE_VARIABLE
from swarmbus.features.applications.special_variables import RELEASE_COMMAND
from swarmbus.kit.model.apps.derivations import HOSTS_WITH_PORT, Derivation
from swarmbus.kit.model.text import format_names
from swarmbus.kit.model.workloads.chosen_port import PUBLISHED_PORT

FERNET: Final = "fernet"
VARIABLES_MAX: Final = 100
"""The number of needed variables that are considered."""
_NAMES_MAX: Final = 8
_ASSIGNED_BY_CLUSTER: Final = frozenset({"PORT"})
_OVERRIDDEN: Final = {"DEBUG": Fixable.DEBUG, "SECRET_KEY": Fixable.KEY, "ALLOWED_HOSTS": Fixable.HOST}
_GENERATORS: Final = {"": "openssl rand -hex 32", FERNET: "openssl rand -base64 32 | tr +/ -_"}


def plan_setup(needs: AppNeeds, manifest: AppManifest, state: AppState) -> SetupPlan:
    """Return an application's missing items. The plan of a complete application is empty."""
    variables = _select_unset(needs.variables, manifest.needs, state)
    required = {each.name for each in variables if each.is_required}
    databases = plan_databases(needs, manifest.databases, required, state)
    variables = [each for each in variables if each.name not in databases.variables]
    declared = set() if state.has_worked else {each.name for each in manifest.needs}
    wanted = [x for x in variables if x.is_required or (x.name in declared and x.role is not VariableRole.OTHER)]
    has_old_data = not state.has_worked and (state.has_volumes or any(each.is_own for each in state.databases))
    planned = [(x, _plan_variable(x, state, is_declared=x.name in declared, has_old_data=has_old_data)) for x in wanted]
    has_chosen_file = names_sqlite_file(state.environment.values()) and not state.has_unused_volume
    uses_default_files = not databases.uses_server and not has_chosen_file
    files = needs.sqlite_files if uses_default_files else ()
    items = (
        *databases.items,
        *(
            item._replace(fixes=_list_fixes(need)) if need.is_automatic else item._replace(values={}, secrets={})
            for need, item in planned
            if item is not None
        ),
        *_plan_migration(
            needs.migration if databases.uses_server or files else None, state, has_own_data=databases.is_own
        ),
        *_plan_unknown([need for need, item in planned if item is None and need.is_required], state),
    )
    notes = databases.notes if items or not state.has_worked else []
    if items and (optional := [each.name for each in variables if each not in wanted]):
        notes.append(f"optional variables: {format_names(optional, _NAMES_MAX)}")
    generated = [each.name for each in manifest.variables if each.is_generated and each.name in state.defaults]
    if generated and has_old_data and not state.has_processes:
        notes.append(f"warning: {_describe_lost_key(', '.join(generated))}")
    return SetupPlan(items, tuple(notes))


def limit_to_offered(needs: AppNeeds, offered: Collection[str]) -> AppNeeds:
    """Return a working application's needs. A setup provides only those that its last deployment offered."""
    kinds = {kind for kind, problem in FIXABLE_DATABASES.items() if problem in offered}
    return needs._replace(
        variables=tuple(
            x._replace(is_automatic=bool(offered) and {*_list_fixes(x)} <= {*offered}) for x in needs.variables
        ),
        migration=needs.migration and needs.migration._replace(is_automatic=bool(offered)),
        remote_kinds=tuple(each for each in needs.remote_kinds if each not in kinds),
    )


def list_offered(items: Sequence[SetupItem]) -> tuple[str, ...]:
    """Return the problems that a setup of these items fixes."""
    offered = [*each.fixes for each in items]
    kinds = {each.database.need.kind for each in items if each.database}
    offered += (problem for kind, problem in FIXABLE_DATABASES.items() if kind in kinds)
    return tuple(dict.fromkeys(each.value for each in offered))


def _list_fixes(need: VariableNeed) -> tuple[Fixable, ...]:
    if need.name == OVERRIDE_VARIABLE:
        return tuple(problem for name, problem in _OVERRIDDEN.items() if name in need.value.split(","))
    if need.role is VariableRole.PRODUCTION:
        return () if need.name == WHITENOISE_VARIABLE else (Fixable.DEBUG,)
    if need.role is VariableRole.SECRET:
        return (Fixable.KEY,) if "SECRET" in need.name else ()
    return (Fixable.HOST,)


def _select_unset(
    detected: Sequence[VariableNeed], declared: Sequence[VariableNeed], state: AppState
) -> list[VariableNeed]:
    """Return one need for each variable that isn't set. The code may show a value for one that a manifest only lists."""
    mounted = {re.sub(r"\W", "_", each.upper()) for each in state.secrets}
    by_name: dict[str, list[VariableNeed]] = {}
    for need in (*declared, *detected):
        is_set = any(each in state.environment for each in (need.name, f"{need.name}_FILE"))
        if is_printable_name(need.name) and not is_set and need.name not in {*mounted, *_ASSIGNED_BY_CLUSTER}:
            by_name.setdefault(need.name, []).append(need)
    chosen = (
        min(same, key=lambda each: (each.role is VariableRole.OTHER, not each.is_required))._replace(
            is_required=any(each.is_required for each in same)
        )
        for same in by_name.values()
    )
    return sorted(chosen, key=lambda each: not each.is_required)[:VARIABLES_MAX]


def _plan_variable(need: VariableNeed, state: AppState, *, is_declared: bool, has_old_data: bool) -> SetupItem | None:
    """Return the item that sets a variable, or None if only the user knows the value."""
    name = need.name
    if need.role is VariableRole.SECRET and need.value in _GENERATORS:
        warning = _describe_lost_key(name) if has_old_data else ""
        if state.has_worked:
            warning = (
                f"a new {name} replaces the key that {state.name} uses now, which ends its sessions, and makes "
                "everything that it signed or encrypted invalid"
            )
        return SetupItem(
            name,
            f"a secret key in {need.source}",
            f'swarmctl env set {state.name} {name}="$({_GENERATORS[need.value]})"',
            secrets={name: need.value},
            is_declared=is_declared and not warning,
            warning=warning,
        )
    if need.role is VariableRole.PRODUCTION:
        values = {name: need.value}
        reason = f"{need.source} needs it in production"
        return SetupItem(name, reason, format_env_command(state.name, values), values, is_declared=is_declared)
    if need.role is not VariableRole.HOST or not state.host:
        return None
    template = need.value or "{host}"
    has_port = "{url}" in template or name in HOSTS_WITH_PORT
    derivation = Derivation(template=template, url=state.url, is_named=state.has_named_host)
    values = {name: derivation.render(name, state.domains)}
    command = format_env_command(state.name, values)
    if has_port and state.chosen_port:
        # The command would be outdated as soon as a deployment without that port gets another one.
        values[PUBLISHED_PORT], command = str(state.chosen_port), ""
    return SetupItem(
        name,
        f"the site's address in {need.source}",
        command,
        values,
        is_declared=is_declared,
        derivation=derivation,
    )


def _describe_lost_key(names: str) -> str:
    return (
        f"the cluster has data from an earlier deployment, and anything in it that was encrypted with an earlier "
        f"{names} is unreadable with a new one; if you have the earlier value, set it with `swarmctl env set`"
    )


def _plan_unknown(needs: Sequence[VariableNeed], state: AppState) -> Iterator[SetupItem]:
    """Yield one item for the variables that only the user knows."""
    if values := {each.name: "VALUE" for each in needs}:
        reason = f"required by {', '.join(dict.fromkeys(each.source for each in needs))}"
        yield SetupItem(", ".join(values), reason, format_env_command(state.name, values), has_placeholder=True)


def _plan_migration(migration: Migration | None, state: AppState, *, has_own_data: bool) -> Iterator[SetupItem]:
    if migration is None or state.has_release_job or RELEASE_COMMAND in state.environment:
        return
    if state.has_stack_file:
        command = json.dumps(["sh", "-c", migration.command]).replace("$", "$$")
        lines = (
            "add a service named release to the stack file, like the others but without ports, and with:",
            f"  command: {command}",
            "  deploy: {mode: replicated-job, restart_policy: {condition: none}}",
        )
        yield SetupItem("a migration", migration.source, "\n".join(lines), needs_deployment=True)
    else:
        values = {RELEASE_COMMAND: migration.command}
        item = SetupItem(
            "a migration", migration.source, format_env_command(state.name, values), values, needs_deployment=True
        )
        if not migration.is_automatic:
            item = item._replace(values={})
        if state.is_preview and not has_own_data:
            warning = "this preview may use another deployment's database, which the migration would change"
            item = item._replace(values={}, warning=warning)
        yield item
