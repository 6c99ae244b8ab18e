"""Tests how the variables in app.json are added to an application's processes."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from swarmbus.features.applications.detection.manifests.reader import read_app_manifest
from swarmbus.features.applications.workflows.source.declared_variables import add_declared_variables
from swarmbus.kit.model.security.generated_secrets import retain_generated_secrets
from swarmbus.kit.model.workloads.app_variables import with_app_variables
from swarmbus.spec.stack.file import StackFile, parse_stack_files

STACK = """
services:
  web: &process {x-driver: process, command: a, deploy: {labels: {swarmbus.program: here}}, environment: {LEVEL: own}}
  worker: {<<: *process, environment: {}}
  db: {image: postgres}
"""
ENV = {
    "KEY": {"generator": "secret", "value": "change-me"},
    "LEVEL": "{{info}}",
    "WORKERS": {"value": 2},
    "TOKEN": {"description": "an API token"},
    "OPTIONAL": {"required": False},
    "PORT": "80",
}


@pytest.fixture
def stack(tmp_path: Path) -> StackFile:
    (tmp_path / "app.json").write_text(json.dumps({"env": ENV, "addons": ["heroku-postgresql"], "scripts": {}}))
    return parse_stack_files([("stack.yaml", STACK)], "shop", {})


def list_variables(file: StackFile) -> dict[str, tuple[str, ...]]:
    return {each.annotations.name: each.task.container.env for each in file.services}


def test_first_deployment_sets_defaults_and_generates_secrets(tmp_path: Path, stack: StackFile) -> None:
    file, lines = add_declared_variables(stack, read_app_manifest(tmp_path), (), ())
    key = list_variables(file)["shop_worker"][0]
    assert re.fullmatch("KEY=[0-9a-f]{64}", key)
    assert list_variables(file) == {
        "shop_web": ("LEVEL=own", key, "WORKERS=2"),
        "shop_worker": (key, 'LEVEL={{"{{"}}info}}', "WORKERS=2"),
        "shop_db": (),
    }
    assert [each.partition(" is ignored")[0] for each in lines] == [
        "warning: app.json: env.PORT",
        "setting variables from app.json: KEY, WORKERS",
    ]


def test_later_deployment_reuses_generated_secret(tmp_path: Path, stack: StackFile) -> None:
    manifest = read_app_manifest(tmp_path)
    first, _ = add_declared_variables(stack, manifest, (), ())
    deployed = [with_app_variables(each, {"KEY": "override", "TOKEN": "a"}) for each in first.services]
    assert add_declared_variables(stack, manifest._replace(warnings=()), deployed, {"KEY", "TOKEN"}) == (first, [])


def test_generated_secret_is_retained_with_warning_when_app_json_becomes_invalid(
    tmp_path: Path, stack: StackFile
) -> None:
    first, _ = add_declared_variables(stack, read_app_manifest(tmp_path), (), ())
    (tmp_path / "app.json").write_text("{")
    second, (warning,) = add_declared_variables(stack, read_app_manifest(tmp_path), first.services, ())
    assert warning.startswith("warning: app.json is ignored")
    (worker,) = (each for each in second.services if each.annotations.name == "shop_worker")
    assert (
        retain_generated_secrets(worker, first.services).task.container.env == list_variables(first)["shop_worker"][:1]
    )


def test_new_variables_in_app_json_cause_warning_instead_of_being_set_on_redeploy(
    tmp_path: Path, stack: StackFile
) -> None:
    file, lines = add_declared_variables(stack, read_app_manifest(tmp_path), stack.services, {"TOKEN"})
    assert list_variables(file)["shop_web"] == ("LEVEL=own",)
    assert lines[1].endswith("not set: KEY, WORKERS")


@pytest.mark.parametrize(
    "text", ["{", "[]", '{"env": [1]}', '{"env": {"A=B": "c"}}', '{"env": {"A": {"generator": 1}}}']
)
def test_invalid_app_json_causes_warning(tmp_path: Path, text: str) -> None:
    (tmp_path / "app.json").write_text(text)
    variables, (warning,), *_ = read_app_manifest(tmp_path)
    assert (variables, "is ignored" in warning) == ((), True)
