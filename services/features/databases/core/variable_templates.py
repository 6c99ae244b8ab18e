"""Parses and expands the templates of ``db attach --env``, which give a database's address the names that an application reads.

Invariant: a user's text is always literal in the result, so a template can read no secret but its database's password.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final

from swarmbus.kit.errors import InvalidArgument

TEMPLATES_MAX: Final = 32
"""The limit for one attachment."""
TEMPLATE_LENGTH_MAX: Final = 256
PASSWORD_MARK: Final = "\0"
"""Stands for the password in the fields of ``expand_template``. No template can contain it."""
LOGIN_MARK: Final = "\1"

_NAME_ENDINGS: Final = {
    "url": ("URL", "URI", "DSN", "CONNECTIONSTRING", "CONNECTION_STRING"),
    "host": ("HOST", "HOSTNAME", "HOST_NAME", "SERVER"),
    "port": ("PORT",),
    "user": ("USER", "USERNAME", "USER_NAME"),
    "password": ("PASSWORD", "PASSWD", "PASS", "PWD"),
    "name": ("NAME", "_DATABASE", "_DB"),
}
_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_.:-]{0,63}")
_FIELD: Final = re.compile(r"\{(\w+)\}")
_FIELD_LIST: Final = ", ".join(f"{{{each}}}" for each in _NAME_ENDINGS)


def parse_templates(arguments: Iterable[str]) -> dict[str, str]:
    """Parse ``NAME=TEMPLATE`` arguments. A bare name gets the field that it ends with. Raises InvalidArgument."""
    split = (each.partition("=") for each in arguments)
    templates = {name: text if equals else _infer_template(name) for name, equals, text in split}
    check_templates(templates)
    return templates


def _infer_template(name: str) -> str:
    for field, endings in _NAME_ENDINGS.items():
        if name.upper().endswith(endings):
            return f"{{{field}}}"
    hint = f"write NAME=TEMPLATE with fixed text or any of {_FIELD_LIST}"
    raise InvalidArgument.at("--env", "needs a value, because its name matches no field", repr(name[:80]), hint)


def check_templates(templates: Mapping[str, str]) -> None:
    """Raise InvalidArgument if a name or a template is invalid."""
    if len(templates) > TEMPLATES_MAX:
        raise InvalidArgument.at("--env", f"can set at most {TEMPLATES_MAX} variables for a database")
    for name, text in templates.items():
        if not _NAME.fullmatch(name):
            hint = "use at most 64 letters, digits, and _, and start with a letter or _"
            raise InvalidArgument.at("--env", "is not a valid variable name", repr(name[:80]), hint)
        if len(text) > TEMPLATE_LENGTH_MAX or not text.isprintable():
            raise InvalidArgument.at(f"--env {name}", f"must be at most {TEMPLATE_LENGTH_MAX} printable characters")
        if unknown := [each for each in _FIELD.findall(text) if each not in _NAME_ENDINGS]:
            raise InvalidArgument.at(f"--env {name}", "has an unknown field", f"{{{unknown[0]}}}", f"use {_FIELD_LIST}")


def expand_template(text: str, fields: Mapping[str, str], password: str, login: str) -> str:
    """Return a variable's value in a service spec. ``password`` and ``login`` are the spec's templates for the marks."""
    expanded = _FIELD.sub(lambda found: fields[found[1]], text)
    # A single brace is escaped too, because it could join the braces of the password's template.
    return expanded.replace("{", '{{"{"}}').replace(PASSWORD_MARK, password).replace(LOGIN_MARK, login)
