"""Converts the applications of 0.5.0 to ``App`` records, in the store and in the plans of releases.

That version keeps an application in the config ``APP_swarmbus.env.REVISION``, as text under keys of these forms:

    NAME                                     a variable
    @app:derived:NAME                        its derivation, as JSON
    @app:domain:POSITION:HOST                a domain
    @app:maintenance                         maintenance mode
    @NOUN/NAME/PREFIX/SERVICE[/VARIABLE]     an attachment, or one of its templates

No service changes. The configs remain for as long as a manager can return to 0.5.0.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.kit.model.apps.app import (
    App,
    AppChange,
    AppEntry,
    AttachmentRequest,
    Domain,
    Maintenance,
    Trust,
    Variable,
)
from swarmbus.kit.model.apps.derivations import Derivation
from swarmbus.kit.model.apps.stored import decode_app, encode_app, get_app_name
from swarmbus.kit.model.ids import ResourceId
from swarmbus.kit.model.objects import Config, Object, Resource, get_stack_name
from swarmbus.kit.model.security.secret_fingerprints import REDACTED_VALUE

_CONFIG_NAME: Final = re.compile(r"(?P<app>.+)_swarmbus\.env\.(?P<revision>[1-9][0-9]{0,8})")
_DOMAIN: Final = re.compile(r"@app:domain:(?P<position>[0-9]{1,18}):(?P<host>[a-z0-9*.-]+)")
_UNREADABLE: Final = (msgspec.DecodeError, UnicodeError, RecursionError, zlib.error)


class _Entries(msgspec.Struct):
    values: dict[str, str | None] = {}
    """In a plan, None removes an entry."""
    unapproved: frozenset[str] = frozenset()
    unchanged: frozenset[str] = frozenset()


class _Plan(msgspec.Struct):
    previous_variables: _Entries | None = None
    variables: _Entries | None = None
    is_partial: bool = False


class _Release(msgspec.Struct):
    packed_plan: bytes
    author: dict[str, msgspec.Raw] | None = None


def get_config_revision(stored: Object) -> int:
    """Return the revision of an application's config, or 0 for any other object."""
    if not isinstance(stored, Config) or not (found := _CONFIG_NAME.fullmatch(stored.name)):
        return 0
    return int(found["revision"]) if found["app"] == get_stack_name(stored) else 0


def list_configs(objects: Iterable[Object], app: str) -> list[Config]:
    configs = (stored for stored in objects if isinstance(stored, Config) and get_stack_name(stored) == app)
    return sorted(filter(get_config_revision, configs), key=get_config_revision)


def import_app(app: str, configs: Iterable[Object], record: Resource | None) -> Resource | None:
    """Return an application's record, with the entries of a config that is newer."""
    current = [config for config in list_configs(configs, app) if config.superseded_by is None]
    if not current or (record is not None and record.meta.version >= current[-1].meta.version):
        return record
    if (entries := _read_config(current[-1])) is None:
        return record
    old = decode_app(record)
    # If a manager returned to 0.5.0 after a change, it had no config, and its new one lacks the other entries.
    data = tuple(current[-1].spec.annotations.labels.get("swarmctl.data", "").split())
    spec = encode_app(app, (old if old.revision else App()).apply(replace(_convert(entries), retained_data=data)))
    return Resource(id=ResourceId(f"app-{current[-1].id}"), spec=spec) if record is None else replace(record, spec=spec)


def detach(record: Resource) -> Resource:
    """Return a record that outlasts its config."""
    app = decode_app(record)
    return record if app.revision else replace(record, spec=encode_app(get_app_name(record), replace(app, revision=1)))


def replace_config(stored: Object, backup: Collection[Object]) -> Object:
    """Return the application's record instead of each of its configs in a backup."""
    if not (isinstance(stored, Config | Resource) and (get_config_revision(stored) or get_app_name(stored))):
        return stored
    app = get_stack_name(stored)
    record = next((other for other in backup if isinstance(other, Resource) and get_app_name(other) == app), None)
    return detach(imported) if (imported := import_app(app, backup, record)) else stored


def _read_config(config: Config) -> _Entries | None:
    labels = config.spec.annotations.labels
    if not config.spec.data:  # A viewer can read only the keys.
        return _Entries(dict.fromkeys(labels.get("swarmbus.env", "").split(), REDACTED_VALUE))
    with suppress(*_UNREADABLE):
        entries = msgspec.json.decode(config.spec.data, type=_Entries)
        claims = labels if config.number == 1 else {}  # A rotation replaces the data, but keeps the labels.
        if "swarmbus.env.admin" in claims:
            return entries
        unchanged = entries.unchanged if "swarmbus.env.unchanged" in claims else frozenset()
        return _Entries(entries.values, frozenset(entries.values), unchanged)
    return None


def upgrade_release(stored: Object) -> Object:
    """Add the typed form of its change to a partial release."""
    if not (isinstance(stored, Resource) and stored.spec.kind == "swarmbus-release"):
        return stored
    with suppress(*_UNREADABLE):
        release = msgspec.msgpack.decode(stored.spec.payload, type=_Release)
        unpacked = zlib.decompress(release.packed_plan)
        plan = msgspec.msgpack.decode(unpacked, type=_Plan)
        if (previous := plan.previous_variables) is None or plan.is_partial:
            return stored
        added: dict[str, object] = {"is_partial": True}
        if release.author is not None:  # An operator's client could claim anything.
            previous = _Entries(previous.values, frozenset(previous.values))
        if previous.values:
            added["previous_app"] = App().apply(_convert(previous))
            added["change"] = _convert(plan.variables or _Entries(dict.fromkeys(previous.values)))
        payload = _add_fields(stored.spec.payload, {"packed_plan": zlib.compress(_add_fields(unpacked, added))})
        return replace(stored, spec=replace(stored.spec, payload=payload))
    return stored


def _add_fields(encoded: bytes, added: Mapping[str, object]) -> bytes:
    return msgspec.msgpack.encode({**msgspec.msgpack.decode(encoded, type=dict[str, msgspec.Raw]), **added})


def _convert(entries: _Entries) -> AppChange:
    present = {key: value for key, value in entries.values.items() if value is not None}
    absent = dict.fromkeys(entries.values.keys() - present.keys(), "")
    return AppChange(put=tuple(_parse(present, entries)), remove=tuple(_parse(absent, entries)))


def _parse(values: Mapping[str, str], entries: _Entries) -> Iterator[AppEntry]:
    for key, value in sorted(values.items()):
        trust = Trust.APPROVED
        if key in entries.unapproved:
            trust = Trust.UNCHANGED if key in entries.unchanged else Trust.OPERATOR
        if not key.startswith("@"):
            derived_key, derivation = f"@app:derived:{key}", None
            # An operator's derivation must not decide the value of a variable that an admin set.
            if derived_key in values and (key in entries.unapproved or derived_key not in entries.unapproved):
                with suppress(*_UNREADABLE):
                    derivation = msgspec.json.decode(values[derived_key], type=Derivation)
            yield Variable(name=key, value=value, derivation=derivation, trust=trust)
        elif domain := _DOMAIN.fullmatch(key):
            yield Domain(host=domain["host"], position=int(domain["position"]), trust=trust)
        elif key == "@app:maintenance":
            yield Maintenance(trust=trust)
        elif key.count("/") == 3:
            noun, name, prefix, service = key[1:].split("/")
            own = {other.rpartition("/")[2]: other for other in sorted(values) if other.rpartition("/")[0] == key}
            yield AttachmentRequest(
                noun=noun,
                name=name,
                prefix=prefix,
                service=service,
                templates={variable: values[other] for variable, other in own.items()},
                unapproved_templates=tuple(variable for variable, other in own.items() if other in entries.unapproved),
                trust=trust,
            )
