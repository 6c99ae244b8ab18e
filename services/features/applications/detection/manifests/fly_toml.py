"""Reads Fly.io's ``fly.toml``."""

from __future__ import annotations

import shlex
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from swarmbus.features.applications.detection.manifests.commands import convert_command
from swarmbus.features.applications.detection.manifests.fields import (
    IN_STACK_FILE,
    IgnoredSettings,
    check_size,
    get_table,
    get_text,
    list_tables,
)
from swarmbus.features.applications.detection.manifests.model import AppManifest, DeclaredVariable
from swarmbus.features.applications.detection.manifests.site_address import find_address_need
from swarmbus.kit.errors import InvalidArgument
from swarmbus.spec.text_files import read_user_file

FLY_TOML: Final = "fly.toml"
_KNOWN_KEYS: Final = frozenset({
    "env", "deploy", "mounts", "processes", "build", "services", "http_service",
    "app", "primary_region", "console_command", "experimental", "swap_size_mb",
})  # fmt: skip  # several items per line
_REMEDIES: Final = {
    "kill_signal": f"use stop_signal {IN_STACK_FILE}",
    "kill_timeout": f"use stop_grace_period {IN_STACK_FILE}",
    "checks": f"use healthcheck {IN_STACK_FILE}",
    "vm": f"use deploy.resources {IN_STACK_FILE}",
    "restart": f"use deploy.restart_policy {IN_STACK_FILE}",
    "files": f"use configs or secrets {IN_STACK_FILE}",
    "metrics": f"use deploy.x-metrics {IN_STACK_FILE}",
    "statics": "serve these files from the application, for example with WhiteNoise or express.static",
}


def read_fly_toml(directory: Path) -> AppManifest:
    """Return a directory's ``fly.toml``. Raises InvalidArgument."""
    text = read_user_file(directory / FLY_TOML, FLY_TOML)
    check_size(FLY_TOML, len(text))
    try:
        data = get_table(tomllib.loads(text))
    except (ValueError, RecursionError) as error:
        raise InvalidArgument.at(FLY_TOML, f"is not valid TOML: {error}") from None
    ignored, variables, needs = IgnoredSettings(FLY_TOML), [], []
    for name, entry in get_table(data.get("env")).items():
        # Fly.io's own tools add PORT to most files, and the cluster sets it too.
        if name == "PORT" or not ignored.accept_variable(name, value := get_text(entry)):
            continue
        if need := find_address_need(name, value, get_text(data.get("app")), "fly.dev", FLY_TOML):
            needs.append(need)
        else:
            variables.append(DeclaredVariable(name, value, is_required=False))
    for key, remedy in _list_ignored_settings(data):
        ignored.add(key, remedy)
    ignored.add_others(data, _KNOWN_KEYS, _REMEDIES)
    mounts = (get_text(each.get("destination")) for each in list_tables(data.get("mounts")))
    return AppManifest(
        variables=tuple(variables),
        warnings=ignored.warnings,
        needs=tuple(needs),
        persistent_paths=tuple(filter(None, mounts)),
        file=FLY_TOML,
        release=convert_command(get_text(get_table(data.get("deploy")).get("release_command"))),
        is_for_image=True,
    )


def _list_ignored_settings(data: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    for name, line in get_table(data.get("processes")).items():
        yield f"processes.{name}", f"add the line `{'web' if name == 'app' else name}: {get_text(line)}` to a Procfile"
    for key in ("cmd", "entrypoint", "exec"):
        if key in get_table(data.get("experimental")):
            yield f"experimental.{key}", f"use command {IN_STACK_FILE}"
    if get_table(data.get("deploy")).get("strategy", "rolling") != "rolling":
        yield "deploy.strategy", f"use deploy.update_config {IN_STACK_FILE}"
    replacements = {"image": "image", "dockerfile": "build.dockerfile", "build-target": "build.target"}
    for key, value in get_table(data.get("build")).items():
        if value and value != "Dockerfile" and key in {*replacements, "args"}:
            yield f"build.{key}", f"use {replacements.get(key, 'build.args')} {IN_STACK_FILE}"
    for key in ("http_service", "services"):
        for service in list_tables(data.get(key)):
            yield key, f"web gets a port; for HTTPS or other ports, use ports {IN_STACK_FILE}"
            for check in (*list_tables(service.get("checks")), *list_tables(service.get("http_checks"))):
                if (path := get_text(check.get("path"))).startswith("/") and path != "/":
                    yield f"the check of {path}", f"use `swarmctl deploy --check-path {shlex.quote(path)}`"
