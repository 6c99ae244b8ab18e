"""Tests for determining an image's registry and its credentials."""

from __future__ import annotations

import pytest

from swarmbus.agent.core.credentials import Credentials, parse_image_registry
from swarmbus.kit.messages.session import RegistryAuth


@pytest.mark.parametrize(
    ("image", "registry"),
    [
        ("nginx", "docker.io"),
        ("team/app:1", "docker.io"),
        ("docker.io/library/nginx", "docker.io"),
        ("registry.example.com/team/app@sha256:0", "registry.example.com"),
        ("localhost/app", "localhost"),
        ("localhost:5000/app:2", "localhost:5000"),
        ("node1:5000/app", "node1:5000"),
    ],
)
def test_registry_is_parsed_from_image_name_when_first_component_is_hostname(image: str, registry: str) -> None:
    assert parse_image_registry(image) == registry


def test_registry_credentials_are_found_by_image_name_and_replaced_all_together() -> None:
    credentials = Credentials()
    credentials.replace((RegistryAuth(registry="a.b", auth="1"), RegistryAuth(registry="docker.io", auth="2")))
    assert [credentials.find(image) for image in ("a.b/app", "nginx", "c.d/app")] == ["1", "2", ""]
    credentials.replace(())
    assert credentials.find("nginx") == ""
