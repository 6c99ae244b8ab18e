"""Parses Docker's ``--mount`` syntax, including every field that a driver supports and the ``volume-pin`` extension.

As in CSV, a value that contains a comma must be quoted: ``type=volume,target=/data,"volume-opt=o=addr=10.0.0.1,rw"``.
"""

from __future__ import annotations

import csv

from swarmbus.kit.model.specs import Mount
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.local_volumes import PIN_LABEL
from swarmbus.kit.model.syntax.value_parsing import parse_enum, parse_size_bytes, reject_value

_FIELD_ALIASES = {
    "src": "source",
    "dst": "target",
    "destination": "target",
    "ro": "readonly",
}
_FIELDS_BY_TYPE = {
    MountType.BIND: ("bind-propagation", "bind-nonrecursive", "bind-recursive", "bind-create-src", "volume-pin"),
    MountType.VOLUME: ("volume-pin", "volume-nocopy", "volume-driver", "volume-opt", "volume-label", "volume-subpath"),
    MountType.TMPFS: ("tmpfs-size", "tmpfs-mode", "tmpfs-options"),
}
_COMMON_FIELDS = ("type", "source", "target", "readonly", "consistency")
BIND_RECURSIVE = ("enabled", "disabled", "writable", "readonly")
"""Docker's values for how the submounts of a bind mount are handled."""
_REPEATABLE_FIELDS = frozenset({"volume-opt", "volume-label"})


def mount(text: str, path: str) -> Mount:
    """Parse a mount such as ``type=bind,source=/srv,target=/data,readonly``.

    The type can also be volume, tmpfs, or cluster.
    """
    fields, repeated = _parse_mount_fields(text, path)
    kind = parse_enum(MountType, fields.get("type", "volume"), path)
    known = (*_COMMON_FIELDS, *_FIELDS_BY_TYPE.get(kind, ()))
    for key in (*fields, *repeated):
        if key not in known:
            reject_value(
                path, f"has no field {key!r} for a mount of type {kind.value}", text, "fields are " + ", ".join(known)
            )
    if not fields.get("target"):
        reject_value(path, "has no target", text, "add target=PATH")
    if kind is MountType.BIND and not fields.get("source"):
        reject_value(path, "has no source", text, "add source=PATH")
    recursive = fields.get("bind-recursive", "enabled")
    if recursive not in BIND_RECURSIVE:
        reject_value(
            path, f"has an invalid value: bind-recursive={recursive}", text, f"use one of {', '.join(BIND_RECURSIVE)}"
        )
    return Mount(
        type=kind,
        source=fields.get("source", ""),
        target=fields["target"],
        read_only=_parse_boolean_field(fields, "readonly", path, text),
        consistency=fields.get("consistency", ""),
        propagation=fields.get("bind-propagation", ""),
        non_recursive=_parse_boolean_field(fields, "bind-nonrecursive", path, text) or recursive == "disabled",
        read_only_non_recursive=recursive == "writable",
        read_only_force_recursive=recursive == "readonly",
        create_mountpoint=_parse_boolean_field(fields, "bind-create-src", path, text),
        no_copy=_parse_boolean_field(fields, "volume-nocopy", path, text),
        volume_driver=fields.get("volume-driver", ""),
        volume_driver_options=repeated.get("volume-opt", {}),
        labels={**repeated.get("volume-label", {}), **_build_volume_pin_label(fields, path, text)},
        subpath=fields.get("volume-subpath", ""),
        tmpfs_size_bytes=parse_size_bytes(fields["tmpfs-size"], path) if "tmpfs-size" in fields else 0,
        tmpfs_mode=_parse_octal_mode(fields.get("tmpfs-mode", "0"), path, text),
        tmpfs_options=fields.get("tmpfs-options", ""),
    )


def _parse_mount_fields(text: str, path: str) -> tuple[dict[str, str], dict[str, dict[str, str]]]:
    """Return the single-valued fields and the repeatable fields."""
    fields: dict[str, str] = {}
    repeated: dict[str, dict[str, str]] = {}
    for part in next(csv.reader([text]), []):
        name, _, value = part.strip().partition("=")
        key = _FIELD_ALIASES.get(name.lower(), name.lower())
        if not key:
            reject_value(path, "has a field without a name", text, "for example, type=bind,source=/srv,target=/data")
        if key in _REPEATABLE_FIELDS:
            option, _, setting = value.partition("=")
            repeated.setdefault(key, {})[option] = setting
        else:
            fields[key] = value
    return fields, repeated


def _parse_boolean_field(fields: dict[str, str], key: str, path: str, text: str) -> bool:
    value = fields.get(key, "false").lower()
    if value not in {"", "true", "1", "false", "0"}:
        reject_value(path, f"{key} must be true or false", text)
    return value in {"", "true", "1"}


def _build_volume_pin_label(fields: dict[str, str], path: str, text: str) -> dict[str, str]:
    """Return the label that enables or disables volume pinning, or no label if ``volume-pin`` isn't set."""
    setting = fields.get("volume-pin")
    if setting not in {None, "yes", "no"}:
        reject_value(path, f"has an invalid value: volume-pin={setting}", text, "use volume-pin=yes or volume-pin=no")
    return {} if setting is None else {PIN_LABEL: setting}


def _parse_octal_mode(value: str, path: str, text: str) -> int:
    if not value or set(value) - set("01234567"):
        reject_value(path, "tmpfs-mode is not an octal number", text, "for example, 1777")
    return int(value, 8)
