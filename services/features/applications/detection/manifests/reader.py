"""Chooses and reads the platform manifest of a directory."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from swarmbus.features.applications.detection.manifests.app_json import APP_JSON, read_app_json
from swarmbus.features.applications.detection.manifests.fly_toml import FLY_TOML, read_fly_toml
from swarmbus.features.applications.detection.manifests.model import AppManifest
from swarmbus.features.applications.detection.manifests.render_variables import RENDER_YAML
from swarmbus.features.applications.detection.manifests.render_yaml import read_render_yaml
from swarmbus.features.applications.detection.needs.variable_names import classify_variable, is_variable_name
from swarmbus.features.applications.detection.source_tree import is_inside
from swarmbus.kit.errors import InvalidArgument

_READERS: Final = {APP_JSON: read_app_json, RENDER_YAML: read_render_yaml, FLY_TOML: read_fly_toml}
"""The manifests, in order of precedence."""
MANIFEST_FILES: Final = frozenset(_READERS)
DATABASES_MAX: Final = 10
"""The limit on the databases of a manifest, which a first deployment creates without a confirmation."""


def read_app_manifest(directory: Path, preferred: str = "") -> AppManifest:
    """Return a directory's manifest, which is empty if it has none. Errors are only warnings.

    Of several manifests, the result is the one named ``preferred``, or else the first that has an effect.
    """
    found = [_read_file(directory, name) for name in _READERS if os.path.isfile(directory / name)]
    found.sort(key=lambda each: (not each.file, each.file != preferred, not each.has_settings))
    if not found:
        return AppManifest()
    chosen, *others = found
    unused = (f"{each.file} is ignored, because {chosen.file} is used" for each in others if each.has_settings)
    errors = (*each.warnings for each in others if each.read_error)
    return chosen._replace(warnings=(*chosen.warnings, *unused, *errors))


def _read_file(directory: Path, name: str) -> AppManifest:
    try:
        if not is_inside(directory, directory / name):
            raise InvalidArgument("it is a link to a file outside the application's directory")
        manifest = _READERS[name](directory)
    except InvalidArgument as error:
        return AppManifest(warnings=(f"{name} is ignored: {error}",), read_error=str(error), file=name)
    if (count := len(manifest.databases)) > DATABASES_MAX:
        warning = (
            f"{name}: only the first {DATABASES_MAX} of its {count} databases are created; for the others, use "
            "`swarmctl db create` and `swarmctl db attach`"
        )
        manifest = manifest._replace(
            databases=manifest.databases[:DATABASES_MAX], warnings=(*manifest.warnings, warning)
        )
    attached = {*each.variables for each in manifest.databases}
    unset = (each.name for each in manifest.variables if each.is_required and not (each.value or each.is_generated))
    needs = (classify_variable(each, name) for each in unset if each not in attached and is_variable_name(each))
    return manifest._replace(needs=(*manifest.needs, *needs))
