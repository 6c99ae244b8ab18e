"""Declares the system tasks that only their commands identified.

Only a template that already counts as a system task gets a declaration, so no operator's template gains a privilege.
The commands are in ``kit/model/previous_release/undeclared_tasks.py``, because nodes under a 0.5.0 leader need them too.
"""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.kit.model.objects import Object, SpecVersion
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.task_declarations import declare_system_task, read_declaration
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.migrations.specs import upgrade_specs


def declare_tasks(stored: Object) -> Object:
    return upgrade_specs(stored, _declare)


def _declare[SpecT: (ServiceSpec, SpecVersion)](spec: SpecT) -> SpecT:
    kind = classify_system_task(spec.task)
    if kind is None or read_declaration(spec.task, {kind.KIND: type(kind)}):
        return spec
    return replace(spec, task=declare_system_task(ServiceSpec(annotations=spec.annotations, task=spec.task), kind).task)
