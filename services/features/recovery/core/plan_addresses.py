"""Gives the variables that setup derived from a lost node's address the address of the new cluster. Does no I/O."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from swarmbus.kit.model.apps.app import AppChange
from swarmbus.kit.model.apps.stored import decode_app, encode_app, get_app_name
from swarmbus.kit.model.objects import Object, Resource, get_spec_stack
from swarmbus.kit.model.spec_edits import replace_container
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.text import bracket_host
from swarmbus.releases.core.adapted_services import Note

_LOCAL_HOSTS = frozenset({"localhost", "127.0.0.1", "[::1]"})


class AddressMoves:
    """``objects`` has the applications' changed records. Services get the same changes from ``apply``."""

    def __init__(self, saved: Sequence[Object], host: str) -> None:
        self.notes: list[Note] = []
        self._host = bracket_host(host)
        self._assignments: dict[tuple[str, str], str] = {}
        """The new ``NAME=VALUE`` by application and old one."""
        self.objects = [self._move_record(each) if host and isinstance(each, Resource) else each for each in saved]

    def apply(self, spec: ServiceSpec) -> ServiceSpec:
        app = get_spec_stack(spec)
        return replace_container(spec, env=tuple(self._assignments.get((app, x), x) for x in spec.task.container.env))

    def _move_record(self, record: Resource) -> Resource:
        if not (app := get_app_name(record)):
            return record
        stored, moved = decode_app(record), []
        derived = stored.list_derived()
        for variable in stored.variables:
            name, old = variable.name, derived.get(variable.name)
            if old is None or old.is_named or not old.host or old.host in {self._host, *_LOCAL_HOSTS}:
                continue
            new = replace(old, url=old.url.replace(f"//{old.host}", f"//{self._host}", 1))
            value = new.render(name, stored.hosts if variable.value == old.render(name, stored.hosts) else ())
            if value != variable.value:
                self._assignments[app, f"{name}={variable.value}"] = f"{name}={value}"
                self.notes.append(Note(text=f"{name} of {app} has the address {self._host} instead of {old.host}"))
            moved.append(replace(variable, value=value, derivation=new))
        return replace(record, spec=encode_app(app, stored.apply(AppChange(put=tuple(moved))))) if moved else record
