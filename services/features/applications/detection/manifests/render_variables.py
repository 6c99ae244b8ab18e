"""Reads the ``envVars`` of the services in ``render.yaml``, and the databases that they refer to."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from swarmbus.features.applications.detection.manifests.fields import (
    ENTRIES_MAX,
    IgnoredSettings,
    get_table,
    get_text,
    list_tables,
)
from swarmbus.features.applications.detection.manifests.model import APP_NAME, DeclaredVariable
from swarmbus.features.applications.detection.manifests.site_address import find_address_need
from swarmbus.features.applications.detection.needs.model import VariableNeed, VariableRole
from swarmbus.features.applications.detection.needs.variable_names import is_variable_name
from swarmbus.releases.core.database_needs import DatabaseKind

RENDER_YAML: Final = "render.yaml"
CHECKOUT: Final = "/opt/render/project/src"
"""The directory in which Render runs a repository."""
ADDRESS_VARIABLES: Final = {"RENDER_EXTERNAL_HOSTNAME": "{host}", "RENDER_EXTERNAL_URL": "{url}"}
_PROPERTIES: Final = {
    "connectionString": "{url}",
    "connectionPoolString": "{url}",
    "host": "{host}",
    "port": "{port}",
    "hostport": "{host}:{port}",
    "user": "{user}",
    "password": "{password}",
    "database": "{name}",
}

Table = Mapping[str, Any]
DatabaseKey = tuple[DatabaseKind, str]


def make_paths_relative(text: str, root: str) -> str:
    """Replace Render's path of the application's directory, because each version has its own directory here."""
    return re.sub(re.escape(posixpath.normpath(f"{CHECKOUT}/{root}")) + r"(?![\w.-])", ".", text)


class RenderVariables:
    """Collects the variables of an application's services. The first service that is added is the main one."""

    def __init__(
        self,
        groups: Sequence[Table],
        databases: Sequence[DatabaseKey],
        main: Table,
        root: str,
        ignored: IgnoredSettings,
    ) -> None:
        self._groups = {get_text(each.get("name")): list_tables(each.get("envVars")) for each in groups}
        self._main = main
        self._root = root
        self._ignored = ignored
        self.declared: dict[str, DeclaredVariable] = {}
        self.needs: dict[str, VariableNeed] = {}
        self.templates: dict[DatabaseKey, dict[str, str]] = {each: {} for each in databases}
        """The variables that each database sets."""

    def add_service(self, service: Table) -> dict[str, str]:
        """Add a service's variables. Return the values that it doesn't share with the main service."""
        own = {}
        for name, entry in self._list_entries(service).items():
            value = make_paths_relative(get_text(entry.get("value")), self._root)
            if name == "PORT" or not self._ignored.accept_variable(name, value):
                continue
            is_known = name in self.declared or name in self.needs or any(name in x for x in self.templates.values())
            if value and service is not self._main:
                if self.declared.get(name) != DeclaredVariable(name, value) and name not in self.needs:
                    own[name] = value
            elif not is_known:
                self._add_variable(name, value, entry)
        return own

    def _list_entries(self, service: Table) -> dict[str, Table]:
        """Return a service's entries by name. As on Render, its own entries override those of its groups."""
        own = list_tables(service.get("envVars"))
        entries: dict[str, Table] = {}
        for group in dict.fromkeys(get_text(each["fromGroup"]) for each in own if "fromGroup" in each):
            if group not in self._groups:
                remedy = (
                    f"this file doesn't define it, so run `swarmctl env set {APP_NAME} NAME=VALUE` for its variables"
                )
                self._ignored.add(f"the group {group}", remedy)
            if len(entries) < ENTRIES_MAX:
                entries |= {get_text(each.get("key")): each for each in self._groups.get(group, ())}
        return entries | {get_text(each.get("key")): each for each in own if "fromGroup" not in each}

    def _add_variable(self, name: str, value: str, entry: Table) -> None:
        site = get_text(self._main.get("name"))
        source = get_table(entry.get("fromDatabase") or entry.get("fromService"))
        kind = DatabaseKind.POSTGRES if "fromDatabase" in entry else DatabaseKind.REDIS
        key, field = (kind, get_text(source.get("name"))), get_text(source.get("property") or source.get("envVarKey"))
        is_site = "fromService" in entry and key[1] == site and source.get("type") == self._main.get("type")
        address = {**ADDRESS_VARIABLES, "host": "{host}"}.get(field) if is_site else None
        if need := find_address_need(name, value, site, "onrender.com", RENDER_YAML):
            self.needs[name] = need
        elif address and is_variable_name(name):
            self.needs[name] = VariableNeed(name, VariableRole.HOST, RENDER_YAML, address)
        elif key in self.templates and field in _PROPERTIES and not is_site and is_variable_name(name):
            self.templates[key][name] = _PROPERTIES[field]
        elif get_text(entry.get("generateValue")).lower() in {"true", "yes"}:
            self.declared[name] = DeclaredVariable(name, is_generated=True)
        else:
            self.declared[name] = DeclaredVariable(name, value, is_required=bool(value) or "value" not in entry)
