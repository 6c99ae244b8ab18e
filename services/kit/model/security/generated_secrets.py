"""Retains the secrets that a deployment generated, whose only copy is in the service specs.

Invariant: an admin-only service receives generated secrets only from specs that are already admin-only.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from typing import Final

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.security.admin_only import AdminOnly
from swarmbus.kit.model.spec_edits import replace_container, replace_labels
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.text import parse_assignments
from swarmbus.kit.model.workloads.app_variables import GENERATED_LABEL, without_app_variables

_SECRET: Final = re.compile(r"[0-9a-f]{64}|[A-Za-z0-9+/]{43}=")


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
    names = {*declared, *(*_list_generated_names(each) for each in existing)}
    missing = sorted(names - collect_variables([spec, *trusted]).keys())
    lost = [name for name in missing if name not in already_set and find_generated_secret(list(existing), name)]
    if lost and all(each.annotations.name != spec.annotations.name for each in trusted):
        raise FailedPrecondition(
            f"service {spec.annotations.name} {privilege}, so it cannot keep generated secrets that an operator "
            f"could have chosen: {', '.join(map(repr, lost))}",
            hint=f"as an admin, set each one with `swarmctl env set {shlex.quote(spec.annotations.labels[STACK_LABEL])} NAME=VALUE`; "
            "`swarmctl service inspect` shows the current values",
        )
    return trusted


def retain_generated_secrets(spec: ServiceSpec, existing: Iterable[ServiceSpec]) -> ServiceSpec:
    """Return a process's spec with the secrets that earlier deployments generated, of which there is no other copy."""
    values = collect_generated_secrets(existing)
    return with_values(spec, values, values)


def collect_generated_secrets(existing: Iterable[ServiceSpec]) -> dict[str, str]:
    deployed = [without_app_variables(each) for each in existing if GENERATED_LABEL in each.annotations.labels]
    names = sorted({*_list_generated_names(each) for each in deployed})
    return {name: secret for name in names if (secret := find_generated_secret(deployed, name))}


def with_values(spec: ServiceSpec, values: Mapping[str, str], generated: Collection[str]) -> ServiceSpec:
    """Return the spec with the variables that it doesn't define, and with a label that lists the generated ones."""
    container, defined, labels = spec.task.container, collect_variables([spec]), spec.annotations.labels
    env = (*container.env, *(f"{name}={value}" for name, value in values.items() if name not in defined))
    if generated:
        labels = {**labels, GENERATED_LABEL: " ".join(sorted({*generated, *_list_generated_names(spec)}))}
    return replace_labels(replace_container(spec, env=env), labels)


def _list_generated_names(spec: ServiceSpec) -> list[str]:
    return spec.annotations.labels.get(GENERATED_LABEL, "").split()


def find_generated_secret(specs: Sequence[ServiceSpec], name: str) -> str:
    """Return a variable's value if it has the form of a generated secret, which excludes templates."""
    values = (collect_variables([spec]).get(name, "") for spec in specs)
    return next(filter(_SECRET.fullmatch, values), "")


def collect_variables(specs: Sequence[ServiceSpec]) -> dict[str, str]:
    return parse_assignments(*spec.task.container.env for spec in specs)
