"""Tests that a deployment rejects nodes whose release can't run the application."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.agent.core.node_description import BUILTIN_ENGINE, DriverFacts, HostFacts, describe_node
from swarmbus.features.applications.builders.architectures import check_node_releases, lacks_python
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import Availability, NodeState
from swarmbus.spec.stack.file import parse_stack_files
from tests.support.inputs.source_apps import write_files

HOST = HostFacts(hostname="new", architecture="x86_64", os="linux", nano_cpus=1, memory_bytes=1)
NEW = Node(id="new", description=describe_node(HOST, (), {"process": DriverFacts()}))
OLD = Node(id="old", description=replace(NEW.description, hostname="old", engine=BUILTIN_ENGINE))


def parse_services(command: str, more: str = "") -> tuple[ServiceSpec, ...]:
    text = f"services: {{web: {{x-driver: process, command: {command}, {more}}}}}"
    return parse_stack_files([("stack.yaml", text)], "site", {}).services


@pytest.mark.parametrize(("command", "files"), [("swarmctl static .", {}), ("npm start", {"bin/node": ""})])
def test_deploy_fails_when_task_could_be_scheduled_on_node_with_unsupported_older_release(
    tmp_path: Path, command: str, files: dict[str, str]
) -> None:
    runtimes = [write_files(tmp_path, files)] if files else []
    with pytest.raises(FailedPrecondition, match=r"site_web: these nodes have an earlier version.*: old\b"):
        check_node_releases((NEW, OLD), parse_services(command), has_new_runtime=lacks_python(runtimes))
    constrained = parse_services(command, "deploy: {placement: {constraints: [node.hostname==new]}}")
    check_node_releases((NEW, OLD), constrained, has_new_runtime=lacks_python(runtimes))
    drained = replace(OLD, spec=replace(OLD.spec, availability=Availability.DRAIN))
    down = replace(OLD, status=replace(OLD.status, state=NodeState.DOWN))
    check_node_releases((NEW, drained, down), parse_services(command), has_new_runtime=lacks_python(runtimes))


def test_python_application_can_be_deployed_to_node_with_older_release(tmp_path: Path) -> None:
    check_node_releases(
        (OLD,),
        parse_services("python app.py"),
        has_new_runtime=lacks_python([write_files(tmp_path, {"bin/python": ""})]),
    )
    check_node_releases((OLD,), parse_services("./run"), has_new_runtime=lacks_python([]))
