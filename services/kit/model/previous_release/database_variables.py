"""Converts between the input of a database's task and the variables that 0.5.0 has instead.

A server's configuration and origin are then service labels, to which two variables refer. Tasks of both forms are
equivalent, so a conversion replaces none.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from swarmbus.kit.model.spec_edits import without_keys
from swarmbus.kit.model.specs import TaskSpec
from swarmbus.kit.model.text import parse_assignments
from swarmbus.kit.model.workloads.task_input import CONFIGURATION, ORIGIN, SETTINGS

VARIABLES: Final = {
    SETTINGS: "SWARMBUS_DATABASE",
    CONFIGURATION: "SWARMBUS_DATABASE_CONFIGURATION",
    ORIGIN: "SWARMBUS_DATABASE_ORIGIN",
}
LABELS: Final = {CONFIGURATION: "swarmbus.database.configuration", ORIGIN: "swarmbus.database.origin"}
_REFERENCES: Final = tuple(f'{VARIABLES[name]}={{{{index .Service.Labels "{x}"}}}}' for name, x in LABELS.items())


def with_variables(task: TaskSpec) -> TaskSpec:
    """Return a template as 0.5.0 builds it. With the variables in another order, that leader would restart the task."""
    if SETTINGS not in task.driver_options:
        return task
    env, paths = task.container.env, len(task.container.mounts)
    references = _REFERENCES if "serve" in task.container.command else ()
    env = (f"{VARIABLES[SETTINGS]}={task.driver_options[SETTINGS]}", *env[:paths], *references, *env[paths:])
    options = without_keys(task.driver_options, *VARIABLES)
    return replace(task, driver_options=options, container=replace(task.container, env=env))


def without_variables(task: TaskSpec) -> TaskSpec:
    """Return a template that has its settings as input. Any other service's is unchanged."""
    if not (settings := parse_assignments(task.container.env).get(VARIABLES[SETTINGS])):
        return task
    env = tuple(each for each in task.container.env if each.partition("=")[0] not in VARIABLES.values())
    options = task.driver_options | {SETTINGS: settings}
    return replace(task, driver_options=options, container=replace(task.container, env=env))
