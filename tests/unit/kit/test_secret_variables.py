"""Tests environment variables that reference secrets and configs, and when they are rejected."""

from __future__ import annotations

import pytest

from swarmbus.kit.model.ids import ConfigId, SecretId
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigReference,
    ContainerSpec,
    FileTarget,
    SecretReference,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.validation.secret_variables import find_referenced_secrets, find_secret_env_templates
from swarmbus.kit.model.validation.validate import validate_service_spec

OPT_IN = (
    "or, if `docker inspect` on the node may show the value, set x-secret-variables: true in a stack file, "
    "or the container label swarmbus.secret-variables=true"
)


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("secret", []),
        ('{{"secret"}} {{.Service.Labels.secret}}', []),
        ('{{secret "a"}}:{{ config `b` }}', [("secret", "a"), ("config", "b")]),
        ('{{if eq .Task.Slot "1"}}x{{else}}{{"a" | secret}}{{end}}', [("secret", "a")]),
        ("{{secret .Service.Name}}", [("secret", "")]),
        ('{{(secret "a").b}}', [("secret", "a")]),
        ('{{secret "a"', []),
    ],
)
def test_template_references_are_found_without_rendering(text: str, found: list[tuple[str, str]]) -> None:
    assert list(find_referenced_secrets(text, budget=None)) == found


def test_only_process_tasks_have_secret_variables() -> None:
    container = ContainerSpec(env=('A={{secret "a"}}', "B=b", 'C={{config "c"}}', "C=c"))
    assert find_secret_env_templates(TaskSpec(driver="process", container=container)) == {
        "A": '{{secret "a"}}',
        "C": "c",
    }
    assert find_secret_env_templates(TaskSpec(driver="docker", container=container)) == {}


def validation_errors(driver: str, *env: str) -> list[tuple[str, str, str]]:
    container = ContainerSpec(
        image={"process": "", "oci": "/srv/root"}.get(driver, "shop"),
        command=("true",),
        env=env,
        secrets=(SecretReference(secret_id=SecretId("s1"), secret_name="pw-2", target=FileTarget(name="pw")),),
        configs=(ConfigReference(config_id=ConfigId("c1"), config_name="app", target=FileTarget(name="app")),),
    )
    spec = ServiceSpec(annotations=Annotations(name="web"), task=TaskSpec(driver=driver, container=container))
    assert not any("hunter2" in str(problem) for problem in validate_service_spec(spec))
    return [(problem.path, problem.reason, problem.hint) for problem in validate_service_spec(spec)]


def test_unknown_secret_reference_is_rejected_with_available_names() -> None:
    assert validation_errors("process", 'A={{secret "pw"}}{{config "app"}}{{secret .Service.Name}}') == []
    assert validation_errors("process", "A=b", 'B=hunter2{{secret "pw-2"}}') == [
        (
            "task.container.env[1]",
            "uses the secret 'pw-2', which the service does not have",
            "it has pw; add it with --secret pw-2, or to secrets: in a stack file",
        )
    ]
    assert validation_errors("process", '{{secret "pw"}}=a') != []


@pytest.mark.parametrize("driver", ["docker", "oci", "fake"])
def test_secret_variables_are_rejected_for_drivers_that_expose_them(driver: str) -> None:
    assert validation_errors(driver, 'DB=hunter2{{secret "pw"}}', 'C={{config "app"}}') == [
        (
            "task.container.env[0]",
            f"uses the secret 'pw', but the {driver} driver cannot keep a variable private to the task",
            f"read /run/secrets/pw in the application instead (many images accept the path in DB_FILE); {OPT_IN}",
        ),
        (
            "task.container.env[1]",
            f"uses the config 'app', but the {driver} driver cannot keep a variable private to the task",
            f"read /app in the application instead (many images accept the path in C_FILE); {OPT_IN}",
        ),
    ]
