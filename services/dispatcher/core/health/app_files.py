"""Turns the nodes' reports of files that an application wrote, but can't use or could lose, into issues."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from swarmbus.dispatcher.core.health.context import IssueContext, build_service_issue
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.kit.model.status.health_summary import WARN
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.status.remedy import suggest
from swarmbus.kit.model.storage import app_directories as model
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.task_reports import sanitize_status_text
from swarmbus.kit.state.view import get_node_name


def find_app_file_issues(context: IssueContext, service: Service) -> Iterator[Issue]:
    if not (name := model.get_app_directory(service.spec.task)):
        return
    issue, stack = partial(build_service_issue, "service", service, WARN), get_stack_name(service)
    siblings = (x for x in context.stack_services.get(stack, ()) if model.get_app_directory(x.spec.task) == name)
    is_first = service.id == max(siblings, key=lambda x: (bool(x.spec.endpoint.ports), x.name), default=service).id
    for node_id, report in sorted(context.volume_reports.items()):
        node = get_node_name(context.view, node_id)
        if paths := [sanitize_status_text(x.path) for x in report.retained_files if x.service_name == service.name]:
            text = f"node {node} has files that an earlier task of {service.name} wrote, and that its tasks lack"
            remedy = suggest(f"copy what you need from {model.format_paths(paths)} on {node}, and then delete it")
            yield issue(text, f"retained-files:{node_id}", remedy=remedy)
        for own in (each for each in report.app_directories if each.name == name and is_first):
            if paths := list(map(sanitize_status_text, own.unsaved_paths[: model.PATHS_MAX])):
                app = stack if is_app_process(service.spec) else ""
                text, *hints = model.describe_unsaved(app, service.spec.task.container.env, paths)
                yield issue(f"{stack}: {text}", f"unsaved-files:{node_id}", remedy=suggest("; ".join(hints)))
            if own.kept_path:
                text = f"{stack} has two versions of a file, and {service.name} uses only one"
                remedy = suggest(
                    f"the other is in the application's directory {model.KEPT_DIRECTORY} "
                    f"({sanitize_status_text(own.kept_path)} on {node}): move what you need, and then delete it"
                )
                yield issue(text, f"kept-files:{node_id}", remedy=remedy)
