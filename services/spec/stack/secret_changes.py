"""Plans the changes to a stack's secrets and configs in a deployment.

Invariant: secret data is never returned by the cluster, so changes are detected with a salted fingerprint in a label.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.objects import Config, Secret
from swarmbus.kit.model.security.secret_fingerprints import (
    FINGERPRINT,
    REDACTED_FINGERPRINT,
    matches_fingerprint,
    without_fingerprints,
)
from swarmbus.kit.model.specs import (
    DriverConfig,
)
from swarmbus.kit.model.value import Value
from swarmbus.spec.stack.secrets_configs import StackSecretOrConfig


class ObjectDeployStep(Value):
    verb: str
    """One of create, rotate, update (labels only), leave, or remove."""
    noun: str
    name: str
    why: str = ""
    """The reason for a step that the file alone doesn't explain."""


def plan_secret_or_config_changes(
    wanted: Iterable[StackSecretOrConfig],
    existing: Mapping[tuple[str, str], Secret | Config],
    gone: Iterable[tuple[str, str]],
    untrusted: Container[tuple[str, str]],
) -> tuple[ObjectDeployStep, ...]:
    """Return a deployment step for each secret and config.

    ``existing`` has the current objects by object type and name, and ``gone`` lists those that were removed from the
    stack. The fingerprints of ``untrusted`` objects, whose names are in lowercase, are ignored.
    Raises FailedPrecondition if the file changes an immutable field.
    """
    steps = []
    for payload in wanted:
        if payload.data is None:
            continue
        known = existing.get((payload.noun, payload.name))
        verb, why = _choose_deploy_action(payload, known), ""
        labels = {} if known is None else known.spec.annotations.labels
        may_differ = verb == "rotate" or (isinstance(known, Secret) and not payload.driver.name)
        if may_differ and (payload.noun, payload.name.lower()) in untrusted:
            verb, why = "rotate", "it becomes admin-only, and an operator could have chosen its current data"
        elif verb == "rotate" and labels.get(FINGERPRINT) == REDACTED_FINGERPRINT:
            verb, why = "leave", "it is a system secret, and only an admin can compare it with the file or rotate it"
        steps.append(ObjectDeployStep(verb=verb, noun=payload.noun, name=payload.name, why=why))
    return (*steps, *(ObjectDeployStep(verb="remove", noun=noun, name=name) for noun, name in sorted(gone)))


def _choose_deploy_action(payload: StackSecretOrConfig, known: Secret | Config | None) -> str:
    if known is None:
        return "create"
    driver = known.spec.driver if isinstance(known, Secret) else DriverConfig()
    for key, same in (
        ("template_driver", known.spec.templating == payload.templating),
        ("driver", driver == payload.driver),
    ):
        if not same:
            hint = "this can't be changed: use a different name"
            raise FailedPrecondition(f"{payload.noun} {payload.name!r} already exists with a different {key}; {hint}")
    assert payload.data is not None, "external objects have no step"
    if not has_same_data(known, payload.data):
        return "rotate"
    return "leave" if without_fingerprints(known.spec.annotations.labels) == payload.labels else "update"


def has_same_data(known: Secret | Config, data: bytes) -> bool:
    """Return whether the object has this data.

    A secret without a fingerprint counts as changed, unless it uses a driver.
    """
    if isinstance(known, Config):
        return known.spec.data == data
    if known.spec.driver.name:
        return True
    return matches_fingerprint(known.spec.annotations.labels.get(FINGERPRINT, ""), data)
