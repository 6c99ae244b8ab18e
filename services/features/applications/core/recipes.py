"""Points to the recipes for the database servers that swarmbus doesn't manage."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from typing import Final

from swarmbus.releases.core.database_needs import DatabaseKind

_PORTS: Final = {DatabaseKind.MYSQL: "3306", DatabaseKind.MONGODB: "27017"}


def format_recipe_command(kind: DatabaseKind, app: str) -> str:
    """Return the command that prints a stack file for a server, and the commands that connect an application to it."""
    return f"swarmctl db recipe {kind} {app}"


def format_recipe_steps(kind: DatabaseKind, app: str, templates: Mapping[str, str]) -> str:
    """Return the command that starts a recipe's server, and sets these variables.

    The variables are set only if the secret is new, because an existing one has another password. They are set even if
    the server fails to start, because nothing else has the password.
    """
    fields = {"host": "127.0.0.1", "port": _PORTS[kind], "name": "app", "user": "app"}

    def format_value(template: str) -> str:
        text = template.replace("{url}", f"{kind}://{{user}}:{{password}}@{{host}}:{{port}}/{{name}}")
        text = re.sub(r"\{(host|port|name|user)\}", lambda found: fields[found[1]], text)
        return '"$password"'.join(each and shlex.quote(each) for each in text.split("{password}"))

    values = " ".join(f"{name}={format_value(each)}" for name, each in templates.items())
    return (
        f'password=$(openssl rand -hex 16) && printf %s "$password" | swarmctl secret create {app}-{kind}-password - && '
        f"{{ {format_recipe_command(kind, app)} | swarmctl stack deploy -c - {app}-{kind}; "
        f"swarmctl env set {app} {values}; }}"
    )
