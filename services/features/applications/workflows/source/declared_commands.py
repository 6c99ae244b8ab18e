"""Adds the commands of a platform manifest and of ``RELEASE_COMMAND`` to an application's definition.

A Procfile takes precedence over both, and the variable over the manifest.
"""

from __future__ import annotations

import re
from pathlib import Path

from swarmbus.features.applications.detection.manifests.commands import convert_command
from swarmbus.features.applications.detection.manifests.fields import format_release_remedy
from swarmbus.features.applications.detection.manifests.model import APP_NAME, AppManifest, DeclaredProcess
from swarmbus.features.applications.detection.needs.data_risks import has_remote_url, is_remote_address
from swarmbus.features.applications.detection.needs.detection import detect_needs
from swarmbus.features.applications.detection.needs.variable_names import map_database_variables
from swarmbus.features.applications.detection.procfile import (
    BUILD,
    PROCFILE,
    DeclaredCommands,
    read_build_command,
    read_scheduled_processes,
)
from swarmbus.features.applications.special_variables import RELEASE_COMMAND
from swarmbus.features.applications.workflows.source.app_detection import AppDefinition
from swarmbus.kit.model.apps.app import App
from swarmbus.kit.model.security.control_chars import replace_control_chars
from swarmbus.kit.model.workloads.app_variables import RELEASE
from swarmbus.releases.core.database_needs import DatabaseKind


def define_manifest_app(manifest: AppManifest) -> AppDefinition:
    """Return the definition of an application whose processes are those of its manifest."""
    programs = {name: each.line for name, each in manifest.processes.items()}
    return AppDefinition(manifest.file, "", programs)


def without_remote_release(
    directory: Path, app: str, found: AppDefinition, manifest: AppManifest, stored: App
) -> tuple[AppDefinition, AppManifest]:
    """Return a preview's definition and manifest, without a release line that may reach a database elsewhere."""
    if not manifest.release or RELEASE in found.programs:
        return found, manifest
    env = {**{each.name: each.value for each in manifest.variables if each.value}, **stored.environment}
    hosts = [name for name, text in map_database_variables(DatabaseKind.POSTGRES, env).items() if text == "{host}"]
    is_remote = any(map(has_remote_url, (manifest.release, *env.values()))) or any(
        is_remote_address(env[name]) for name in hosts
    )
    if not is_remote and not stored.attachments:  # Without a database of its own, the code may have a default address.
        needs = detect_needs(directory / manifest.root, found.programs)
        replaced = {each.kind for each in needs.databases} & {each.kind for each in manifest.databases}
        is_remote = bool({*needs.remote_kinds} - replaced - {DatabaseKind.REDIS})
    if not is_remote:
        return found, manifest
    remedy = format_release_remedy("COMMAND" if "://" in manifest.release else manifest.release).replace(APP_NAME, app)
    warning = (
        f"warning: {manifest.file}: the release command is ignored, because this preview may use another "
        f"deployment's database; {remedy}"
    )
    return found._replace(notes=(*found.notes, warning)), manifest._replace(release="")


def add_declared_commands(
    directory: Path, app: str, found: AppDefinition, manifest: AppManifest, variable: str | None
) -> tuple[AppDefinition, DeclaredCommands]:
    """Return the definition with its release process, and the commands that its stack file must contain.

    ``variable`` is the value of ``RELEASE_COMMAND``, or None if it isn't set.
    """
    is_own = found.file == manifest.file
    processes, root = (dict(manifest.processes), manifest.root) if is_own else ({}, ".")
    applies = root == manifest.root
    is_built = applies and not found.container_port and not read_build_command(directory / root)
    build, release, warnings = manifest.build if is_built else "", manifest.release if applies else "", []
    if not applies:
        remedy = f"to use them, remove the {PROCFILE}" if found.file == PROCFILE else f"add them to a {PROCFILE}"
        warnings.append(f"{manifest.file}: the commands for the directory {manifest.root!r} are ignored; {remedy}")
    elif manifest.processes and not is_own:
        lines = ", ".join(
            f"`{name}: {f'{each.schedule} {each.line}'.lstrip()}`"
            for name, each in manifest.processes.items()
            if name not in found.programs
        )
        remedy = f"add {lines} to the {PROCFILE}"
        warnings += [f"{manifest.file} has processes that {found.file} lacks; to run them, {remedy}"] if lines else []
    if RELEASE in found.programs:
        release = ""
        if variable:
            warnings.append(f"{RELEASE_COMMAND} is ignored, because the {PROCFILE} has a {RELEASE} line")
    elif variable is not None:
        found = found._replace(used_variables={RELEASE_COMMAND: variable})
        release = convert_command(variable) if "\n" in variable else variable.strip()
    elif (
        manifest.is_for_image and not found.container_port and re.search(r"(?<![^\s'\"])/(?!bin/|usr/|dev/)\w", release)
    ):
        remedy = format_release_remedy("COMMAND").replace(APP_NAME, app)
        warnings.append(f"{manifest.file}: `{release}` is ignored, because it uses a path in the image; {remedy}")
        release = ""
    shown = {BUILD: build} if build else {}
    shown |= {name: each.line for name, each in processes.items()}
    processes |= read_scheduled_processes(directory)
    if release:
        processes[RELEASE] = DeclaredProcess(release)
        found = found._replace(programs={**found.programs, RELEASE: release})
        if variable is None:
            shown[RELEASE] = release
    notes = [f"using these commands from {manifest.file}:"] if shown else []
    notes += [f"  {name}: {line}" if line.isprintable() else f"  {name}: {line!r}" for name, line in shown.items()]
    notes += [f"warning: {each}" for each in warnings]
    found = found._replace(notes=(*found.notes, *map(replace_control_chars, notes)))
    return found, DeclaredCommands(directory, root, build, processes)
