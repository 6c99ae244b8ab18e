"""Adds to each row of the dashboard state the actions that the page offers to its user."""

from __future__ import annotations

from collections.abc import Iterable

from swarmbus.kit.messages.permitted_actions import EDIT, RESTART, SHELL, PermittedActions
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.ownership import get_owner_id
from swarmbus.spec.json import Json


def add_row_actions(state: Json, services: Iterable[Service], permitted: PermittedActions) -> None:
    def select(action: str, kind: str, name: str) -> list[str]:
        return [action] if permitted.allows(action, kind, name) else []

    owned = {service.id for service in services if get_owner_id(service.spec)}
    names = {row["id"]: row["name"] for row in state["services"]}
    editable_stacks = {row["stack"] for row in state["services"] if permitted.allows(EDIT, "service", row["name"])}
    for row in state["services"]:
        actions = row["actions"] = select(RESTART, "service", row["name"])
        if actions and row["id"] not in owned:  # A request can only restart an owned service.
            actions += ("scale", *select(EDIT, "service", row["name"]))
        # A user can deploy or remove a stack if all of its services allow that. Neither edits an owned service.
        if EDIT in actions or ((row["id"] in owned or row["system"]) and row["stack"] in editable_stacks):
            actions.append("deploy")
    for row in state["tasks"]:
        row["actions"] = select(SHELL, "task", f"{row['service']}:{row['version']}")
    for kind in ("secret", "config"):
        for row in state[f"{kind}s"]:
            row["actions"] = select(EDIT, kind, row["name"])
    for row in state["volumes"]:
        # Scheduling a backup and restoring one both create a system service, which only admins can.
        row["actions"] = [EDIT] if permitted.is_unrestricted else []
        if row["backup"] and permitted.allows(RESTART, "service", names[row["backup"]["job"]]):
            row["actions"].append("back up")
