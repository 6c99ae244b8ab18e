"""Tests for the output of ``swarmctl deploy`` about the directory, the changes, and the upload."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.client.images import with_image
from swarmbus.features.applications.stack_builds import describe_upload
from swarmbus.features.applications.workflows.source.app_detection import read_app_definition
from swarmbus.features.applications.workflows.source.stack_files import default_stack_name
from swarmbus.features.applications.workflows.source.summary import format_app_summary, unexpanded_port_warnings
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import PlanAction
from swarmbus.kit.model.specs import Annotations, Replicated, ServiceSpec, TaskSpec
from swarmbus.releases.workflows.deploying.deploy_output import format_plan_changes
from swarmbus.releases.workflows.planning.plan import DeploymentPlan, ServiceStep, plan_services
from swarmbus.spec.stack.file import parse_stack_files
from swarmbus.spec.stack.secret_changes import ObjectDeployStep


def write(folder: Path, files: dict[str, str]) -> Path:
    for name, content in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(content)
    return folder


@pytest.mark.parametrize(
    ("held", "expected"),
    [
        ((), "uploading 31 MB: 3 new layers"),
        (("b", "c"), "uploading 4 kB: 1 of 3 layers is new"),
        (("a",), "uploading 31 MB: 2 of 3 layers are new"),
        (("a", "b", "c", "d"), "nothing to upload"),
        (None, "nothing to upload"),
    ],
)
def test_upload_size_is_reported(held: tuple[str, ...] | None, expected: str) -> None:
    assert describe_upload({"a": 4_000, "b": 15_000_000, "c": 16_000_000}, held) == expected
    assert describe_upload({"a": 12}, ()) == "uploading 1 kB: 1 new layer"


def service(name: str, version: int, replicas: int = 1) -> ServiceSpec:
    spec = ServiceSpec(
        annotations=Annotations(name=name), task=TaskSpec(driver="process"), mode=Replicated(replicas=replicas)
    )
    return with_image(spec, f"127.0.0.1:4250/shop:v{version}.{version}@sha256:{version:064}", ())


def plan(old: list[ServiceSpec], new: list[ServiceSpec], *payloads: ObjectDeployStep) -> DeploymentPlan:
    existing = [Service(id=ServiceId(each.annotations.name), spec=each) for each in old]
    return DeploymentPlan(stack="shop", steps=plan_services(new, existing, prune=True), payloads=payloads)


def test_same_change_to_several_services_is_printed_as_one_line() -> None:
    old = [service("shop_web", 1), service("shop_worker", 1), service("shop_old", 1)]
    secret = ObjectDeployStep(verb="create", noun="secret", name="key")
    assert format_plan_changes(
        plan(old, [service("shop_web", 2), service("shop_worker", 2), service("shop_new", 2)], secret)
    ) == [
        "  + create secret key",
        "  + create service shop_new",
        "  - remove service shop_old",
        "  ~ update service shop_web, shop_worker: shop:v1 → shop:v2",
    ]
    assert format_plan_changes(plan(old[:1], [service("shop_web", 1, 3)])) == [
        "  ~ update service shop_web: replicas 1 → 3"
    ]
    assert format_plan_changes(plan(old, old)) == ["nothing has changed"]
    annotations = Annotations(name="shop_web", labels={"swarmbus.program": "here"})
    assert format_plan_changes(plan(old[:1], [replace(old[0], annotations=annotations)])) == ["nothing has changed"]
    again = ServiceStep(verb=PlanAction.UPDATE, name="shop_release", spec=old[0])
    assert format_plan_changes(DeploymentPlan(stack="shop", steps=(again,))) == [
        "  ~ update service shop_release: runs again"
    ]


def test_deploy_heading_summarizes_detected_services_and_packages() -> None:
    assert (
        format_app_summary("shop", "Procfile", 1, 0, ["3 packages"])
        == "shop: 1 native service from Procfile, 3 packages"
    )
    assert (
        format_app_summary("shop", "stack.yaml", 2, 1, [])
        == "shop: 2 native services and 1 other service from stack.yaml"
    )
    assert format_app_summary("shop", "stack.yaml", 0, 2, []) == "shop: 2 services from stack.yaml"


def test_stack_file_takes_precedence_over_procfile_unless_it_defines_containers(tmp_path: Path) -> None:
    write(tmp_path, {"Procfile": "web: a", "stack.yaml": "\n", "compose.yaml": "services:\n  web:\n    build: .\n"})
    assert read_app_definition(tmp_path).file == "Procfile"
    write(tmp_path, {"compose.yaml": "services:\n  web:\n    x-driver: process\n    build: .\n"})
    assert read_app_definition(tmp_path).file == "compose.yaml"
    write(tmp_path, {"stack.yaml": "services:"})
    assert read_app_definition(tmp_path).file == "stack.yaml"


def test_application_name_is_derived_from_directory(tmp_path: Path) -> None:
    assert default_stack_name(tmp_path / "My Shop_2") == "my-shop-2"
    assert default_stack_name(tmp_path / "文档") == ""


@pytest.mark.parametrize(
    ("command", "warns"),
    [
        ("gunicorn app:app --bind 0.0.0.0:$$PORT", True),
        ("./serve '$${PORT}'", True),
        ("/bin/sh -c 'exec serve $$PORT'", False),
        ("serve {{.Task.Port}} $$PORTAL", False),
    ],
)
def test_port_variable_in_command_without_shell_causes_warning(command: str, warns: bool) -> None:
    text = f'services: {{web: {{x-driver: process, command: "{command}"}}}}'
    warnings = list(unexpanded_port_warnings(parse_stack_files([("stack.yaml", text)], "shop", {}).services))
    assert warnings == (
        ["shop_web: $PORT is not expanded because the command has no shell; use {{.Task.Port}}"] if warns else []
    )
