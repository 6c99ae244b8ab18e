"""Gives an application's processes the variables that its platform manifest declares.

Invariants:

- The stack file and ``swarmctl env set`` take precedence.
- Only the first deployment generates secrets or, as on Heroku, adds the variables of ``app.json``. A deployed application
  may already depend on a variable being unset, for example because it encrypted data with a fallback key.
- A generated secret is stored in the service specs, and later deployments retain it, even without the manifest.
- An admin-only service receives generated secrets only from specs that are already admin-only.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from secrets import token_hex
from typing import Final

from msgspec.structs import replace

from swarmbus.features.applications.detection.manifests.app_json import APP_JSON
from swarmbus.features.applications.detection.manifests.model import AppManifest
from swarmbus.features.releases.core.attachments import without_attachments
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.workloads.app_variables import (
    GENERATED_LABEL,
    escape_template,
    is_app_process,
    without_app_variables,
)
from swarmbus.operations.admin_only import AdminOnly
from swarmbus.spec.stack.file import StackFile

SECRET_BYTES: Final = 32
_SECRET: Final = re.compile(f"[0-9a-f]{{{2 * SECRET_BYTES}}}")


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
    current, own = _collect_variables(deployed), _collect_variables(list(filter(is_app_process, file.services)))
    values: dict[str, str] = {}
    missing: dict[str, str] = {}
    is_first = is_first or not deployed
    # These appear in the list of what the application needs.
    listed = {*(each.name for each in manifest.needs), *(name for x in manifest.databases for name in x.variables)}
    for name, default, is_generated, is_required in manifest.variables:
        is_new = is_first and name not in already_set
        if is_generated and (secret := _find_generated_secret(deployed, name)):
            values[name] = secret
        elif is_generated and is_new and name not in own and name not in current:
            values[name] = token_hex(SECRET_BYTES)
        elif default and not is_generated and (is_new or name in current or manifest.file != APP_JSON):
            values[name] = escape_template(default)
        elif is_required and name not in already_set and name not in own and name not in listed:
            missing[name] = '"$(openssl rand -hex 32)"' if is_generated else "VALUE"
    lines = [f"warning: {each}" for each in manifest.warnings]
    if added := [name for name in values if name not in own and name not in current]:
        lines.append(f"setting variables from {manifest.file}: {', '.join(added)}")
    if missing:
        lines.append(f"warning: {manifest.file} requires variables that are not set: {', '.join(missing)}")
        assignments = " ".join(f"{shlex.quote(name)}={value}" for name, value in missing.items())
        lines.append(f"  hint: swarmctl env set {file.name} {assignments}")
    generated = [each.name for each in manifest.variables if each.is_generated and each.name in values]
    services = (_with_values(each, values, generated) if is_app_process(each) else each for each in file.services)
    return replace(file, services=tuple(services)), lines


def select_trusted_specs(
    spec: ServiceSpec,
    existing: Collection[ServiceSpec],
    already_set: Container[str],
    admin_only: AdminOnly,
    declared: Iterable[str] = (),
) -> Collection[ServiceSpec]:
    """Return the specs whose generated secrets a process may receive. ``declared`` has their names in the manifest.

    Raises FailedPrecondition if a service becomes admin-only and would lose a secret, which may be an admin's own.
    """
    if not (privilege := admin_only.describe(spec)):
        return existing
    trusted = [each for each in existing if admin_only.describe(each, is_current=True)]
    names = {*declared, *(name for each in existing for name in _list_generated_names(each))}
    missing = sorted(names - _collect_variables([spec, *trusted]).keys())
    lost = [name for name in missing if name not in already_set and _find_generated_secret(list(existing), name)]
    if lost and all(each.annotations.name != spec.annotations.name for each in trusted):
        error = FailedPrecondition(
            f"service {spec.annotations.name} {privilege}, so it cannot keep generated secrets that an operator "
            f"could have chosen: {', '.join(map(repr, lost))}"
        )
        error.add_note(
            f"as an admin, set each one with `swarmctl env set {shlex.quote(spec.annotations.labels[STACK_LABEL])} NAME=VALUE`; "
            "`swarmctl service inspect` shows the current values"
        )
        raise error
    return trusted


def retain_generated_secrets(spec: ServiceSpec, existing: Iterable[ServiceSpec]) -> ServiceSpec:
    """Return a process's spec with the secrets that earlier deployments generated, of which there is no other copy."""
    values = collect_generated_secrets(existing)
    return _with_values(spec, values, values)


def collect_generated_secrets(existing: Iterable[ServiceSpec]) -> dict[str, str]:
    deployed = [without_app_variables(each) for each in existing if GENERATED_LABEL in each.annotations.labels]
    names = sorted({name for each in deployed for name in _list_generated_names(each)})
    return {name: secret for name in names if (secret := _find_generated_secret(deployed, name))}


def _with_values(spec: ServiceSpec, values: Mapping[str, str], generated: Collection[str]) -> ServiceSpec:
    """Return the spec with the variables that it doesn't define, and with a label that lists the generated ones."""
    container, defined, labels = spec.task.container, _collect_variables([spec]), spec.annotations.labels
    env = (*container.env, *(f"{name}={value}" for name, value in values.items() if name not in defined))
    if generated:
        labels = {**labels, GENERATED_LABEL: " ".join(sorted({*generated, *_list_generated_names(spec)}))}
    task = replace(spec.task, container=replace(container, env=env))
    return replace(spec, annotations=replace(spec.annotations, labels=labels), task=task)


def _list_generated_names(spec: ServiceSpec) -> list[str]:
    return spec.annotations.labels.get(GENERATED_LABEL, "").split()


def _find_generated_secret(specs: Sequence[ServiceSpec], name: str) -> str:
    """Return a variable's value if it has the form of a generated secret, which excludes templates."""
    values = (_collect_variables([spec]).get(name, "") for spec in specs)
    return next(filter(_SECRET.fullmatch, values), "")


def _collect_variables(specs: Sequence[ServiceSpec]) -> dict[str, str]:
    return dict(entry.partition("=")[::2] for spec in specs for entry in spec.task.container.env)
