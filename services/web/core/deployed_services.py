"""Warns that a deployment replaces a change that is made to one of its services."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.stacks import DEPLOYED_LABEL, STACK_LABEL
from swarmbus.kit.model.workloads.app_variables import is_app_process

_DOCKER_STACK_LABEL = "com.docker.stack.image"
"""The label that ``docker stack deploy`` sets. A service that was only added to a stack has neither label."""


def list_revert_warnings(old: ServiceSpec | None, new: ServiceSpec) -> tuple[str, ...]:
    if old is None or replace(new, spelled_out=old.spelled_out) == old:
        return ()
    labels = old.annotations.labels
    stack = labels.get(STACK_LABEL)
    if not stack or labels.keys().isdisjoint({DEPLOYED_LABEL, _DOCKER_STACK_LABEL}):
        return ()
    if is_app_process(old):
        remedy = "To keep it, make it in the application's stack file, which `swarmctl deploy --print` can generate."
        return (f"The next deployment of application {stack} reverts this change. {remedy}",)
    return (f"The next deployment of stack {stack} reverts this change. To keep it, make it in the stack file.",)
