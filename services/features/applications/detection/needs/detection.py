"""Combines the needs that each language's source files show."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from swarmbus.features.applications.detection.needs.data_paths import list_image_volumes
from swarmbus.features.applications.detection.needs.example_variables import list_example_variables
from swarmbus.features.applications.detection.needs.fixed_addresses import (
    warn_about_fixed_addresses,
    warn_about_fixed_port,
)
from swarmbus.features.applications.detection.needs.go import detect_go_needs
from swarmbus.features.applications.detection.needs.model import UNKNOWN_SITE, AppNeeds, Site, VariableNeed
from swarmbus.features.applications.detection.needs.node import detect_node_needs
from swarmbus.features.applications.detection.needs.python import detect_python_needs
from swarmbus.features.applications.detection.needs.variable_names import map_database_variables
from swarmbus.features.applications.detection.needs.variable_reads import has_address
from swarmbus.features.releases.interface.attachments import DatabaseNeed


def detect_needs(
    directory: Path, processes: Mapping[str, str], env: Mapping[str, str], site: Site = UNKNOWN_SITE
) -> AppNeeds:
    """Return an application's needs, whether or not ``env`` already meets them. Its code is parsed, never run.

    ``processes`` has the command of each process. ``env`` selects among alternatives, such as settings modules, so a
    ``PRODUCTION`` variable is omitted if ``env`` has already made that choice.
    """
    # Alongside a server in another language, package.json usually only builds the assets.
    found = detect_python_needs(directory, processes, env, site)
    if found is None:
        found = detect_go_needs(directory, processes, env)
        if found == AppNeeds():
            found = detect_node_needs(directory, processes, env)
    examples = list_example_variables(directory)
    databases = tuple(_complete_variables(each, examples) for each in found.databases)
    known = {each.name for each in found.variables}.union(*(each.variables for each in databases))
    variables = (*found.variables, *(each for each in examples if each.name not in known))
    volumes, warnings = list_image_volumes(directory, is_image=site.is_image)
    fixed = list(warn_about_fixed_addresses(directory, found.databases))
    fixed += () if site.is_image else warn_about_fixed_port(directory, databases)
    return found._replace(
        databases=databases,
        variables=variables,
        data_paths=(*(() if site.is_image else found.data_paths), *volumes),
        warnings=(*found.warnings, *fixed, *(() if "PERSISTENT_PATHS" in env else warnings)),
    )


def _complete_variables(database: DatabaseNeed, examples: Sequence[VariableNeed]) -> DatabaseNeed:
    listed = map_database_variables(database.kind, (each.name for each in examples))
    mapped = "".join(database.variables.values())
    if has_address(database):
        parts = () if "{url}" in mapped else ("{user}", "{password}", "{name}", "{port}")
        listed = {name: each for name, each in listed.items() if each in parts and each not in mapped}
    database = database._replace(variables={**listed, **database.variables})
    if has_address(database) or database.is_optional:
        return database
    return database._replace(source=f"{database.source}; no variable for its address was found in the code")
