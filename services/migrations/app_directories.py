"""Gives the services of applications their directory. No task restarts here: a node reports those with data."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from msgspec.structs import replace

from swarmbus.kit.model.objects import Object, Service, SpecVersion, get_spec_stack
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.storage.app_directories import DIRECTORY_LABEL, get_app_directory
from swarmbus.kit.model.workloads.persistent_paths import infer_directories, needs_directory
from swarmbus.migrations.specs import upgrade_specs


def add_directory(stored: Object, services: Iterable[Service]) -> Object:
    return upgrade_specs(stored, partial(_add, services=services))


def _add[SpecT: (ServiceSpec, SpecVersion)](spec: SpecT, services: Iterable[Service]) -> SpecT:
    if not needs_directory(spec) or get_app_directory(spec.task):
        return spec
    stack, container = get_spec_stack(spec), spec.task.container
    siblings = [each.spec for each in services if get_spec_stack(each.spec) == stack]
    name = infer_directories(stack, siblings, siblings).get(spec.annotations.name, f"{stack}_persistent-files")
    container = replace(container, labels={**container.labels, DIRECTORY_LABEL: name})
    return replace(spec, task=replace(spec.task, container=container))
