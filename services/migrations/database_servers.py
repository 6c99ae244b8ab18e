"""Converts the servers of the databases that version 0.4.0 defined. No task restarts."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.kit.model.objects import Object, Service, SpecVersion
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.migrations.specs import upgrade_specs

_LABEL: Final = "swarmbus.database"
_CONFIGURATION: Final = 'SWARMBUS_DATABASE_CONFIGURATION={{index .Service.Labels "swarmbus.database.configuration"}}'
_ORIGIN: Final = 'SWARMBUS_DATABASE_ORIGIN={{index .Service.Labels "swarmbus.database.origin"}}'


class _Instance(msgspec.Struct):
    major_version: int
    data_volume: str
    archive_volume: str = ""


class _Definition(msgspec.Struct):
    instance: _Instance
    former_name: str = ""
    terms: tuple[msgspec.Raw, ...] = ()


def add_configuration(stored: Object) -> Object:
    """Give a server the variable with its roles and settings. It has none yet, so its running tasks stay up to date."""
    return upgrade_specs(stored, _with_configuration)


def _with_configuration[SpecT: (ServiceSpec, SpecVersion)](spec: SpecT) -> SpecT:
    env: tuple[str, ...] = spec.task.container.env
    if _CONFIGURATION in env or _ORIGIN not in env or _read(spec) is None:
        return spec
    # With the variable in another position, the next `db update` would restart the server.
    position: int = env.index(_ORIGIN)
    container = replace(spec.task.container, env=(*env[:position], _CONFIGURATION, *env[position:]))
    return _write(replace(spec, task=replace(spec.task, container=container)), is_reloadable=True)


def add_terms[ObjectT: Object](server: ObjectT, services: Iterable[Service]) -> ObjectT | Service:
    """Record that the history of a name whose instance was replaced is known only since the server's last update."""
    if not isinstance(server, Service) or (database := _read(server.spec)) is None or database.terms:
        return server
    instance, name = database.instance, server.name
    volume = instance.archive_volume or instance.data_volume
    later = (_read(each.spec) for each in services if each.meta.created_at >= server.meta.created_at)
    # A promotion stores the retired database first, which then still has this instance.
    others = (each for each in later if each and each.instance.data_volume != instance.data_volume)
    has_rival = any(x.former_name == name and x.instance.major_version >= instance.major_version for x in others)
    # An upgraded copy has no data of its own before it gets the name.
    first_name = volume.rpartition("_")[0].rpartition("-")[0]
    if (database.former_name or first_name in {name, f"{name}-v{instance.major_version}"}) and not has_rival:
        return server
    since = (server.update_status and server.update_status.started_at) or server.meta.updated_at
    return replace(server, spec=_write(server.spec, terms=[{"volume": volume, "since": since}]))


def _read(spec: ServiceSpec | SpecVersion) -> _Definition | None:
    if _LABEL in spec.annotations.labels:
        with suppress(msgspec.DecodeError, RecursionError):
            return msgspec.json.decode(spec.annotations.labels[_LABEL], type=_Definition)
    return None


def _write[SpecT: (ServiceSpec, SpecVersion)](spec: SpecT, **fields: object) -> SpecT:
    labels = spec.annotations.labels
    text = msgspec.json.encode({**msgspec.json.decode(labels[_LABEL], type=dict[str, msgspec.Raw]), **fields}).decode()
    return replace(spec, annotations=replace(spec.annotations, labels={**labels, _LABEL: text}))
