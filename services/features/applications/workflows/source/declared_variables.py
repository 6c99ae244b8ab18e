"""Gives an application's processes the variables that its platform manifest declares.

Invariants:

- The stack file and ``swarmctl env set`` take precedence.
- Only the first deployment generates secrets or, as on Heroku, adds the variables of ``app.json``. A deployed application
  may already depend on a variable being unset, for example because it encrypted data with a fallback key.
- A generated secret is stored in the service specs, and later deployments retain it, even without the manifest.
"""

from __future__ import annotations

import shlex
from collections.abc import Container, Iterable
from secrets import token_bytes

from msgspec.structs import replace

from swarmbus.features.applications.detection.manifests.app_json import APP_JSON
from swarmbus.features.applications.detection.manifests.model import SECRET_BYTES, AppManifest
from swarmbus.kit.model.attachments import without_attachments
from swarmbus.kit.model.security.generated_secrets import collect_variables, find_generated_secret, with_values
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.workloads.app_variables import (
    escape_template,
    is_app_process,
    without_app_variables,
)
from swarmbus.spec.stack.file import StackFile


def add_declared_variables(
    file: StackFile,
    manifest: AppManifest,
    existing: Iterable[ServiceSpec],
    already_set: Container[str],
    *,
    is_first: bool = False,
) -> tuple[StackFile, list[str]]:
    """Return the stack with the declared variables, and the lines to print.

    ``already_set`` has the names of the variables that ``swarmctl env set`` stored. ``is_first`` is set if the
    existing processes are left from failed deployments.
    """
    deployed = [without_attachments(without_app_variables(each)) for each in existing if is_app_process(each)]
    current, own = collect_variables(deployed), collect_variables(list(filter(is_app_process, file.services)))
    values: dict[str, str] = {}
    missing: dict[str, str] = {}
    is_first = is_first or not deployed
    # These appear in the list of what the application needs.
    listed = {*(each.name for each in manifest.needs), *(*x.variables for x in manifest.databases)}
    for name, default, is_generated, is_required in manifest.variables:
        is_new = is_first and name not in already_set
        if is_generated and (secret := find_generated_secret(deployed, name)):
            values[name] = secret
        elif is_generated and is_new and name not in own and name not in current:
            values[name] = manifest.secret_format.format_key(token_bytes(SECRET_BYTES))
        elif default and not is_generated and (is_new or name in current or manifest.file != APP_JSON):
            values[name] = escape_template(default)
        elif is_required and name not in already_set and name not in own and name not in listed:
            missing[name] = f'"$(openssl rand -{manifest.secret_format} 32)"' if is_generated else "VALUE"
    lines = [f"warning: {each}" for each in manifest.warnings]
    if added := [name for name in values if name not in own and name not in current]:
        lines.append(f"setting variables from {manifest.file}: {', '.join(added)}")
    if missing:
        lines.append(f"warning: {manifest.file} requires variables that are not set: {', '.join(missing)}")
        assignments = " ".join(f"{shlex.quote(name)}={value}" for name, value in missing.items())
        lines.append(f"  hint: swarmctl env set {file.name} {assignments}")
    generated = [each.name for each in manifest.variables if each.is_generated and each.name in values]
    services = (with_values(each, values, generated) if is_app_process(each) else each for each in file.services)
    return replace(file, services=tuple(services)), lines
