"""Parses Docker's container security options, for service flags and stack files.

The forms are ``no-new-privileges``, ``seccomp=unconfined``, ``seccomp=PROFILE.json``, ``apparmor=PROFILE``,
``label=disable``, and ``label=type:TYPE``.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable

from msgspec.structs import replace

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model import parsing
from swarmbus.kit.model.specs import Privileges

KNOWN = "valid options are no-new-privileges, seccomp, apparmor, and label"
LABELS = ("user", "role", "type", "level")
ReadFile = Callable[[str], str]
"""Reads a file that an option refers to. Raises OSError or UnicodeDecodeError."""


def apply_security_option(old: Privileges, option: str, path: str, *, read: ReadFile) -> Privileges:
    """Return the privileges with one option applied. Raises InvalidArgument."""
    name, _, value = re.sub(r"^([a-z-]+):", r"\1=", option.strip()).partition("=")
    match name:
        case "no-new-privileges":
            return replace(old, no_new_privileges=parsing.parse_bool(value or "true", path))
        case "seccomp" if value == "unconfined":
            return replace(old, seccomp_mode="unconfined", seccomp_profile="")
        case "seccomp" if value:
            return replace(old, seccomp_mode="custom", seccomp_profile=_load_seccomp_profile(value, path, read))
        case "apparmor" if value:
            return replace(old, apparmor_mode=value)
        case "label" if value == "disable":
            return replace(old, selinux_disable=True)
        case "label" if value.partition(":")[0] in LABELS and value.partition(":")[2]:
            kind, _, label = value.partition(":")
            return replace(old, **{f"selinux_{kind}": label})
        case _:
            raise InvalidArgument.at(path, "is not a security option", value=option[:80], hint=KNOWN)


def _load_seccomp_profile(name: str, path: str, read: ReadFile) -> str:
    try:
        profile = read(name)
        json.loads(profile)
    except OSError as error:
        parsing.reject_value(
            path, f"cannot be read: {error.strerror}", name, "specify a seccomp profile, or unconfined"
        )
    except ValueError:
        parsing.reject_value(path, "is not a valid seccomp profile: invalid JSON", name)
    return profile
