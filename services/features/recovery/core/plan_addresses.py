"""Gives the variables that setup derived from a lost node's address the address of the new cluster. Does no I/O."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from swarmbus.kit.model.objects import Config, Object, get_spec_stack
from swarmbus.kit.model.spec_edits import replace_container
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.syntax.json_decoding import decode_json_or_none
from swarmbus.kit.model.text import bracket_host
from swarmbus.kit.model.workloads.app_variables import RecordEntries, parse_record_revision
from swarmbus.kit.model.workloads.derivations import read_derivations
from swarmbus.kit.model.workloads.setting_entries import parse_settings
from swarmbus.releases.core.adapted_services import Note

_LOCAL_HOSTS = frozenset({"localhost", "127.0.0.1", "[::1]"})


class AddressMoves:
    """``objects`` has the changed variables records. Services get the same changes from ``apply``."""

    def __init__(self, saved: Sequence[Object], host: str) -> None:
        self.notes: list[Note] = []
        self._host = bracket_host(host)
        self._assignments: dict[tuple[str, str], str] = {}
        """The new ``NAME=VALUE`` by application and old one."""
        self.objects = [self._move_record(each) if host and isinstance(each, Config) else each for each in saved]

    def apply(self, spec: ServiceSpec) -> ServiceSpec:
        app = get_spec_stack(spec)
        return replace_container(spec, env=tuple(self._assignments.get((app, x), x) for x in spec.task.container.env))

    def _move_record(self, config: Config) -> Config:
        annotations = config.spec.annotations
        record = decode_json_or_none(config.spec.data, RecordEntries) if parse_record_revision(annotations) else None
        if record is None:
            return config
        app, values, domains = (
            annotations.labels[STACK_LABEL],
            dict(record.values),
            parse_settings(record.values).domains,
        )
        for name, old in read_derivations(record.values).items():
            if old.is_named or not old.host or old.host in {self._host, *_LOCAL_HOSTS}:
                continue
            new = replace(old, url=old.url.replace(f"//{old.host}", f"//{self._host}", 1))
            value = new.render(name, domains if values[name] == old.render(name, domains) else ())
            if value != values[name]:
                self._assignments[app, f"{name}={values[name]}"] = f"{name}={value}"
                self.notes.append(Note(text=f"{name} of {app} has the address {self._host} instead of {old.host}"))
            values |= {name: value, **new.to_entry(name)}
        if values == record.values:
            return config
        data = msgspec.json.encode(replace(record, values=values), order="sorted")
        return replace(config, spec=replace(config.spec, data=data))
