"""Reads the environment variables that Heroku's ``app.json`` declares, and reports the settings that aren't supported."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Final

from swarmbus.kit.errors import InvalidArgument
from swarmbus.spec.apps.manifests.model import AppManifest, DeclaredVariable
from swarmbus.spec.apps.source_tree import read_json_object

APP_JSON: Final = "app.json"
_UNSUPPORTED: Final = {
    "addons": "add each add-on as a service to a stack file, and set its URL with `swarmctl env set`",
    "formation": "use `swarmctl service scale`",
    "scripts": "use a release line in the Procfile, or `swarmctl run`",
    "cron": "add a service with x-schedule to a stack file",
    "healthchecks": "use healthcheck in a stack file",
}
"""The settings that would affect a deployment, each with its replacement."""


def read_app_json(directory: Path) -> AppManifest:
    """Return a directory's ``app.json``. Errors are only warnings, because other tools also use that file name."""
    try:
        data = read_json_object(directory / APP_JSON) if (directory / APP_JSON).is_file() else {}
    except InvalidArgument as error:
        return AppManifest(warnings=(f"{APP_JSON} is ignored: {error}",), is_unreadable=True)
    warnings = [f"{APP_JSON}: {key} is ignored; {remedy}" for key, remedy in _UNSUPPORTED.items() if data.get(key)]
    if not isinstance(declared := data.get("env") or {}, dict):
        return AppManifest(
            warnings=(*warnings, f"{APP_JSON}: env is ignored, because it is not an object"), is_unreadable=True
        )
    variables = []
    for name, entry in declared.items():
        fields = entry if isinstance(entry, dict) else {"value": entry}
        value, generator = fields.get("value"), fields.get("generator")
        if isinstance(value, str):
            text = value
        elif value is None:
            text = ""
        else:
            text = json.dumps(value)
        if name == "PORT":
            warnings.append(f"{APP_JSON}: env.PORT is ignored, because the cluster assigns the port")
        elif not name or "=" in name or "\0" in name + text:
            warnings.append(f"{APP_JSON}: the variable {name!r} is ignored, because its name or value is invalid")
        elif generator and generator != "secret":
            warnings.append(f"{APP_JSON}: env.{name} is ignored, because the only supported generator is secret")
        else:
            variables.append(DeclaredVariable(name, text, bool(generator), fields.get("required") is not False))
    return AppManifest(tuple(variables), tuple(warnings))
