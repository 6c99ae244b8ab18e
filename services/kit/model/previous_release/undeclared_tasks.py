"""Recognizes a system task by its command, because a 0.5.0 leader leaves templates without a valid declaration.

They come from 0.4.0 and earlier, or from an update that outdated the declaration. A new leader declares them
(``migrations/declared_tasks.py``), but nodes and clients are upgraded first.
"""

from __future__ import annotations

from typing import Any, Final

from swarmbus.kit.model.specs import TaskSpec, get_argv
from swarmbus.kit.model.storage.local_volumes import get_volume_key
from swarmbus.kit.model.task_declarations import find_required_node
from swarmbus.kit.model.text import parse_assignments

_KINDS_WITHOUT_PARAMETERS: Final = {
    ("swarmctl", "image", "serve"): "image-store",
    ("swarmctl", "image", "serve-stacks"): "stack-image-store",
    ("swarmctl", "dashboard", "serve"): "dashboard",
}


def recognize_command(task: TaskSpec) -> tuple[str, dict[str, Any]]:
    """Return the kind that a template should declare, or an empty string, and its parameters."""
    copy, command = task.copies, get_argv(task.container)
    program, arguments = command[:3], command[3:]
    if copy is None:
        if program == ("swarmctl", "volume", "store"):
            path = "@volume" if command[-1] == "{{.Task.Volume}}/repositories" else command[-1]
            return "backup-store", {"node_id": find_required_node(task), "path": path}
        return next((kind for known, kind in _KINDS_WITHOUT_PARAMETERS.items() if known == program), ""), {}
    volume = get_volume_key(copy)
    if copy.moves_to:
        return "move-send", {"volume": volume, "target": copy.moves_to, "is_final": copy.stop}
    if copy.is_new and program == ("swarmctl", "volume", "receive"):
        return "move-receive", {"volume": volume}
    if copy.is_new:
        variables = parse_assignments(task.container.env)
        tested, replaces = variables.get("SWARMBUS_RESTORE_TEST", ""), variables.get("SWARMBUS_RESTORE_REPLACES")
        return "restore", {"volume": volume, "tested": tested, "replaces": replaces}
    repository, *destination = [each for each in arguments if not each.startswith("-")] or [""]
    keep = tuple(each for each in arguments if each.startswith("--keep-"))
    return "backup", {"volume": volume, "repository": repository, "destination": tuple(destination), "keep": keep}
