"""Selects the stored registry logins that apply to an image or a task."""

from __future__ import annotations

from collections.abc import Iterator

from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Secret, SpecVersion, Task, get_stack_name
from swarmbus.kit.model.security.stored_logins import (
    build_login_secret_name,
    get_image_registry,
    get_login_scope,
)
from swarmbus.kit.state.view import StoreView


def find_image_logins(view: StoreView, image: str, stack: str) -> tuple[Secret, ...]:
    """Return the logins for a service's image in the order in which they are tried: its stack's, then the cluster's."""
    registry = get_image_registry(image)
    found = (view.find_secret_by_name(build_login_secret_name(registry, each)) for each in dict.fromkeys((stack, "")))
    return tuple(each for each in found if each is not None and get_login_scope(each) is not None)


def find_task_logins(view: StoreView, task: Task, spec: SpecVersion | None) -> tuple[Secret, ...]:
    """Return the logins that a task's node needs. The stack is the service's current one."""
    service, image = view.services.get(task.service_id), _get_pulled_image(task, spec)
    return find_image_logins(view, image, get_stack_name(service)) if service is not None and image else ()


def list_login_tasks(view: StoreView, registry: str, stack: str) -> Iterator[Task]:
    """Yield the tasks to which a login applies."""
    for service in (each for each in view.services.values() if stack in {"", get_stack_name(each)}):
        specs = view.get_spec_versions(service.id)
        for task in view.tasks_of_service(service.id).values():
            if (image := _get_pulled_image(task, specs.get(task.spec_version))) and get_image_registry(
                image
            ) == registry:
                yield task


def _get_pulled_image(task: Task, spec: SpecVersion | None) -> str:
    is_active = not task.status.state.terminal and is_task_active(task)
    return spec.task.container.image if is_active and spec is not None and spec.task.driver == "docker" else ""


def iter_logins(view: StoreView) -> Iterator[tuple[str, str, Secret]]:
    """Yield the registry, stack, and secret of each login."""
    return ((*scope, each) for each in view.secrets.values() if (scope := get_login_scope(each)))
