"""Combines the needs that each language's source files show."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from swarmbus.spec.apps.needs.data_paths import list_image_volumes
from swarmbus.spec.apps.needs.example_variables import list_example_variables
from swarmbus.spec.apps.needs.fixed_addresses import warn_about_fixed_addresses
from swarmbus.spec.apps.needs.go import detect_go_needs
from swarmbus.spec.apps.needs.model import UNKNOWN_SITE, AppNeeds, DatabaseNeed, Site, VariableNeed
from swarmbus.spec.apps.needs.node import detect_node_needs
from swarmbus.spec.apps.needs.python import detect_python_needs
from swarmbus.spec.apps.needs.variable_names import map_database_variables


def detect_needs(
    directory: Path, processes: Mapping[str, str], env: Mapping[str, str], site: Site = UNKNOWN_SITE
) -> AppNeeds:
    """Return what an application needs, whether or not ``env`` already provides it. Its code is parsed, never run.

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
    fixed = warn_about_fixed_addresses(directory, found.databases)
    return found._replace(
        databases=databases,
        variables=variables,
        data_paths=(*(() if site.is_image else found.data_paths), *volumes),
        warnings=(*found.warnings, *fixed, *(() if "PERSISTENT_PATHS" in env else warnings)),
    )


def _complete_variables(database: DatabaseNeed, examples: Sequence[VariableNeed]) -> DatabaseNeed:
    if database.variables:
        return database
    return database._replace(variables=map_database_variables(database.kind, (each.name for each in examples)))
