"""Tests for generated service names."""

from __future__ import annotations

from swarmbus.client.random_name import ADJECTIVES, ANIMALS, random_name
from swarmbus.kit.model.specs import Annotations, ContainerSpec, ServiceSpec, TaskSpec
from swarmbus.kit.model.validation.validate import validate_service_spec


def test_random_names_are_numerous_and_valid() -> None:
    count = len(ADJECTIVES.split()) * len(ANIMALS.split())
    names = {random_name(number.to_bytes(4)) for number in range(count)}
    assert len(names) == count > 2500
    task = TaskSpec(container=ContainerSpec(image="nginx"))
    assert not any(validate_service_spec(ServiceSpec(annotations=Annotations(name=name), task=task)) for name in names)
