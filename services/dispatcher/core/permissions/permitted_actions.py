"""Lists a user's permitted actions, by submitting the simplest write of each action to the check of all writes.

Invariant: the list names only objects that the user may change, so it reveals nothing about other stacks.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from swarmbus.dispatcher.core.permissions.check import PermissionCheck
from swarmbus.dispatcher.core.planning.time_slicing import Slices
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.exec import OpenExec, RunCommand
from swarmbus.kit.messages.permitted_actions import EDIT, RESTART, SHELL, PermittedActions
from swarmbus.kit.model.objects import Config, Secret
from swarmbus.kit.model.security.users import User
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.tables import TABLE_OF


def list_permitted_actions(state: StoreState, user: User | None) -> Slices[PermittedActions]:
    if user is None:
        return PermittedActions(is_unrestricted=True)
    check = PermissionCheck(user, state)
    found: dict[str, tuple[str, ...]] = {}
    for service in tuple(state.services.values()):
        if _is_allowed(check.check_change, service, service):
            # The settings that prevent a removal also prevent every edit.
            is_editable = _is_allowed(check.check_change, service, None)
            found[f"service:{service.name}"] = (RESTART, EDIT) if is_editable else (RESTART,)
            tasks = state.tasks_of_service(service.id).values()
            running = {task.spec_version: task.id for task in tasks if task.status.state is TaskState.RUNNING}
            for version, task_id in running.items():
                if _is_allowed(check.authorize_exec, OpenExec(task_id=task_id, act=RunCommand(argv=("sh",)))):
                    found[f"task:{service.name}:{version}"] = (SHELL,)
        yield
    payloads: tuple[Secret | Config, ...] = (*state.secrets.values(), *state.configs.values())
    for payload in payloads:
        if not payload.superseded_by and _is_allowed(check.check_change, payload, replace(payload, id="next")):
            found[f"{TABLE_OF[type(payload)]}:{payload.name}"] = (EDIT,)
        yield
    return PermittedActions(actions=found)


def _is_allowed[*Arguments](check: Callable[[*Arguments], object], *arguments: *Arguments) -> bool:
    try:
        check(*arguments)
    except SwarmError:
        return False
    return True
