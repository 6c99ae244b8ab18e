"""Tests for the redaction of support bundles."""

from __future__ import annotations

import json

import pytest

from swarmbus.cli.formatting.json_view import to_json_value
from swarmbus.cli.formatting.redaction import redact_secrets
from swarmbus.kit.model.cluster_specs import ExternalCa
from swarmbus.kit.model.ids import NetworkId, VolumeId
from swarmbus.kit.model.objects import Network, Volume
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    DriverConfig,
    HealthCheck,
    Mount,
    NetworkSpec,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.storage.volumes import VolumeInfo, VolumeSpec

HUSH = {"o": "username=me,password=hush"}
DRIVER = DriverConfig(name="nas", options=HUSH)
NAMED = Annotations(name="web")


@pytest.mark.parametrize(
    "value",
    [
        ServiceSpec(annotations=NAMED, task=TaskSpec(log_driver=DRIVER)),
        ServiceSpec(annotations=NAMED, task=TaskSpec(driver_options=HUSH)),
        ServiceSpec(
            annotations=NAMED,
            task=TaskSpec(container=ContainerSpec(mounts=(Mount(target="/x", volume_driver_options=HUSH),))),
        ),
        ServiceSpec(
            annotations=NAMED,
            task=TaskSpec(container=ContainerSpec(health_check=HealthCheck(test=("CMD", "curl", "me:hush@here")))),
        ),
        ServiceSpec(
            annotations=NAMED,
            task=TaskSpec(container=ContainerSpec(command=("run", "hush"), args=("hush",), env=("A=hush",))),
        ),
        ServiceSpec(annotations=Annotations(name="web", labels={"traefik.basicauth.users": "me:hush"})),
        ServiceSpec(annotations=NAMED, task=TaskSpec(container=ContainerSpec(registry_auth="hush"))),
        (ExternalCa(url="https://me:hush@ca.example/sign"), NAMED),
        Network(id=NetworkId("n"), spec=NetworkSpec(annotations=NAMED, driver=DRIVER)),
        Volume(
            id=VolumeId("v"),
            spec=VolumeSpec(annotations=NAMED, driver=DRIVER),
            info=VolumeInfo(volume_id="v", context=HUSH),
        ),
    ],
    ids=lambda value: type(value).__name__,
)
def test_support_bundle_redacts_possible_passwords_and_keeps_names(value: object) -> None:
    output = json.dumps(redact_secrets(to_json_value(value)))
    assert "hush" not in output
    assert '"web"' in output
