"""Rotates the secrets and configs of a release, before its first step. Doing so again changes nothing."""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.kit.model.releases.records import PlanAction, PlannedRotation, ReleasePlan
from swarmbus.kit.model.releases.steps import resolve_secret_and_config_ids
from swarmbus.kit.model.security.secret_fingerprints import select_fingerprint_labels
from swarmbus.kit.model.specs import ConfigSpec, SecretSpec
from swarmbus.kit.model.workloads.spec_equivalence import is_same_work
from swarmbus.operations.context import Context
from swarmbus.operations.scaling import describe_held_rotations
from swarmbus.releases.workflows.rollout.steps import skip_canary


async def apply_rotations(context: Context, plan: ReleasePlan) -> None:
    client, note = context.client, context.output.print_to_stderr
    for rotation in plan.rotations:
        secret, config, name = rotation.secret, rotation.config, rotation.name
        note(f"rotating {rotation.noun} {name}")
        if secret is not None:
            result = await client.secrets.rotate(name, secret.data, request_id=rotation.request_id)
            changed = {step.name for step in plan.all_steps if step.verb is not PlanAction.LEAVE}
            for warning in (await describe_held_rotations(client, {*result.services} - changed)).values():
                note(f"warning: {warning}")
            await client.secrets.update(name, partial(with_new_labels, new=secret))
        else:
            assert config is not None, "a rotation has a secret or a config"
            result = await client.configs.rotate(
                name, config.data, skipped=rotation.skipped, request_id=rotation.request_id
            )
            await client.configs.update(name, partial(with_new_labels, new=config))
        for step in plan.steps:
            had_canary = step.old is not None and step.old.update.canary
            if step.name in result.services and had_canary and step.spec and not step.spec.update.canary:
                await _skip_unwanted_canary(client, step.name, rotation)


async def _skip_unwanted_canary(client: Client, name: str, rotation: PlannedRotation) -> None:
    """Promote the canary of a rotation, because a release can't remove the steps of a running canary.

    A canary that has other changes isn't promoted.
    """
    service = await client.services.get(name)
    ids = {(rotation.noun, rotation.name): rotation.version_id}
    if service.previous_spec and is_same_work(resolve_secret_and_config_ids(service.previous_spec, ids), service.spec):
        await skip_canary(client, service)


def with_new_labels[SpecT: (SecretSpec, ConfigSpec)](old: SpecT, new: SpecT) -> SpecT:
    labels = {**select_fingerprint_labels(old.annotations.labels), **new.annotations.labels}
    return replace(old, annotations=replace(new.annotations, labels=labels))
