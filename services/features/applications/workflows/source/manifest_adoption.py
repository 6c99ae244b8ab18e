"""Decides which parts of its platform manifest apply to an application.

An application *adopts* the manifest that it has at its first deployment, and then follows the changes to that file. A
label on its processes records this. Any other application keeps running as it does, because a new command, variable,
or volume could break it. Only the variables of ``app.json`` need no adoption.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from hashlib import sha256
from pathlib import Path
from typing import Final, NamedTuple

from swarmbus.features.applications.detection.manifests.app_json import APP_JSON
from swarmbus.features.applications.detection.manifests.model import APP_NAME, AppManifest
from swarmbus.features.applications.detection.manifests.reader import MANIFEST_FILES, read_app_manifest
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.spec_edits import add_labels
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.operations.admin_only import select_most_trusted
from swarmbus.operations.context import Context
from swarmbus.releases.workflows.rollback.rollback_target import has_only_failed

MANIFEST_LABEL: Final = "swarmctl.manifest"
"""The label with the name of the adopted manifest, and a digest of the warnings that were shown for it.

It isn't a reserved label, because an operator's deployment must be able to set it. An adopted manifest supplies
commands, so if an application has admin-only processes, only their labels count.
"""


class Adoption(NamedTuple):
    manifest: AppManifest
    """The parts of the manifest that apply, with the warnings that are due."""
    is_first: bool
    """Whether no deployment of the application has worked yet."""
    label: str = ""
    """The value of ``MANIFEST_LABEL``, or an empty string if the application has adopted no manifest."""


async def fetch_adoption(context: Context, directory: Path, app: str, existing: Sequence[Service]) -> Adoption:
    """Return what applies to an application with these services. Raises InvalidArgument."""
    processes = await select_most_trusted(context, [each for each in existing if is_app_process(each.spec)])
    is_first = not processes or await has_only_failed(context, app)
    # A rollback leaves one-time jobs at the newer version.
    lasting = [each for each in processes if not is_unscheduled_job(each.spec)] or processes
    labels = (each.spec.annotations.labels.get(MANIFEST_LABEL, "") for each in lasting)
    label = next((each for each in labels if each.partition(":")[0] in MANIFEST_FILES), "")
    manifest = await asyncio.to_thread(read_app_manifest, directory, label.partition(":")[0])
    adoption = decide_adoption(manifest, label, lasting[0].name if lasting else "", is_first=is_first)
    warnings = tuple(each.replace(APP_NAME, app) for each in adoption.manifest.warnings)
    return adoption._replace(manifest=adoption.manifest._replace(warnings=warnings))


def decide_adoption(manifest: AppManifest, label: str, service: str, *, is_first: bool) -> Adoption:
    """Return what applies, given the current label and the name of a process. Raises InvalidArgument."""
    is_adopted = bool(label) and label.partition(":")[0] == manifest.file
    if is_adopted and manifest.read_error and manifest.file != APP_JSON:
        reason = f"cannot be read, and the application depends on it: {manifest.read_error}"
        raise InvalidArgument.at(manifest.file, reason)
    if is_adopted or (is_first and manifest.file and not manifest.read_error):
        digest = sha256(repr(manifest.warnings).encode()).hexdigest()[:8]
        current = f"{manifest.file}:{digest}"
        is_reported = label == current and not is_first and not manifest.read_error
        return Adoption(manifest._replace(warnings=()) if is_reported else manifest, is_first, current)
    warnings = [*manifest.warnings] if manifest.read_error else []
    if label and not is_first:
        warnings.append(f"{label.partition(':')[0]} is missing, so its commands, values, and volumes no longer apply")
    if manifest.file == APP_JSON:
        kept = AppManifest(manifest.variables, tuple(warnings), manifest.read_error, needs=manifest.needs)
        return Adoption(kept._replace(file=APP_JSON), is_first)
    if manifest.has_settings:
        warnings.append(
            f"{manifest.file} is ignored, because {APP_NAME} was deployed without it\n  hint: to use it, run "
            f"`swarmctl service update --label-add {MANIFEST_LABEL}={manifest.file} {service} && swarmctl deploy`"
        )
    return Adoption(AppManifest(warnings=tuple(warnings)), is_first)


def with_manifest_label(spec: ServiceSpec, label: str) -> ServiceSpec:
    if not label or not is_app_process(spec):
        return spec
    return add_labels(spec, {MANIFEST_LABEL: label})
