"""Determines which images a service's tasks run, so that users can be warned if they differ. Does no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from swarmbus.kit.model.ids import build_spec_version_id
from swarmbus.kit.model.objects import SpecVersion, Task
from swarmbus.kit.model.specs import TaskSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.status_reasons import get_status_reason
from swarmbus.kit.model.syntax.image_names import short_digest, split_image, without_digest


def describe_running_images(tasks: Iterable[Task], specs: Iterable[SpecVersion]) -> str:
    """Return the images of a service's running tasks with their counts, most common first.

    The result is empty if all tasks run the same image. Tasks whose image is unknown are omitted.
    """
    templates = {spec.id: spec.task for spec in specs}
    running = (task for task in tasks if task.status.state == task.desired_state == TaskState.RUNNING)
    found = Counter(
        _describe_task_image(task, templates.get(build_spec_version_id(task.service_id, task.spec_version)))
        for task in running
    )
    del found[""]
    return ", ".join(f"{image} × {number}" for image, number in found.most_common()) if len(found) > 1 else ""


def may_run_several_images(templates: Iterable[Task], specs: Iterable[SpecVersion]) -> bool:
    """Check quickly, from only the shared fields of a service's tasks, whether their images can differ."""
    running = (each.status for each in templates if each.status.state is TaskState.RUNNING)
    reported = {"" if status.error else get_status_reason(status).subject for status in running}
    return len(reported) > 1 or len({spec.task.container.image for spec in specs}) > 1


def _describe_task_image(task: Task, template: TaskSpec | None) -> str:
    if template is None:
        return ""
    image = template.container.image
    reported = "" if task.status.error else get_status_reason(task.status).subject
    digest = reported or short_digest(split_image(image)[2])
    return f"{without_digest(image).partition('@')[0]} ({digest})" if digest else ""
