"""Applies a deployment plan through the client: the stack's networks, secrets, configs, and services."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from contextlib import aclosing
from functools import partial

from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.features.releases.core.steps import PROGRESS_VERBS, resolve_secret_and_config_ids
from swarmbus.features.releases.records import PlanAction
from swarmbus.features.releases.workflows.planning.plan import DeploymentPlan, ServiceStep
from swarmbus.features.releases.workflows.rollout.steps import skip_canary
from swarmbus.kit.errors import Conflict
from swarmbus.kit.messages.secrets_configs import Rotation
from swarmbus.kit.model.attachments import list_attachments, with_attached_network_ids
from swarmbus.kit.model.objects import Config, Network, Secret
from swarmbus.kit.model.retained_objects import is_retained
from swarmbus.kit.model.security.secret_fingerprints import SALT_BYTES, select_fingerprint_labels
from swarmbus.kit.model.specs import ConfigSpec, SecretSpec, ServiceSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.progress import Stage
from swarmbus.kit.model.workloads.completion import Completion, get_permitted_completion
from swarmbus.kit.model.workloads.spec_equivalence import is_same_work, with_secret_versions_of
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.operations.context import Context
from swarmbus.operations.scaling import describe_held_rotations, with_forced_update
from swarmbus.operations.stacks import list_secrets_and_configs, select_current_versions
from swarmbus.spec.stack.file import StackFile
from swarmbus.spec.stack.network_changes import with_network_ids
from swarmbus.spec.stack.networks import NOUN as NETWORK
from swarmbus.spec.stack.secret_changes import ObjectDeployStep
from swarmbus.spec.stack.secrets_configs import StackSecretOrConfig, build_config_spec, build_secret_spec

PayloadsByName = Mapping[tuple[str, str], Secret | Config]
"""Current secrets and configs by object type and name."""


def filter_keys_by_stack(existing: PayloadsByName, label: str, stack: str) -> set[tuple[str, str]]:
    """Return the keys of a stack's secrets and configs, except the retained ones."""
    own = ((key, each.spec.annotations) for key, each in existing.items())
    return {key for key, each in own if each.labels.get(label) == stack and not is_retained(each)}


async def _apply_secret_or_config(
    context: Context, plan: DeploymentPlan, step: ObjectDeployStep, payloads: Iterable[StackSecretOrConfig]
) -> DeploymentPlan:
    """Create, rotate, or relabel a secret or config, and return the plan with that object's ID in its service specs."""
    payload = next(each for each in payloads if (each.noun, each.name) == (step.noun, step.name))
    assert payload.data is not None, "external secrets and configs have no step"
    written: Secret | Config
    client, rotation = context.client, Rotation()
    if step.noun == "secret":
        secret = await asyncio.to_thread(build_secret_spec, payload, SystemIds().generate_secret("salt", SALT_BYTES))
        if step.verb == "rotate":
            rotation = await client.secrets.rotate(step.name, secret.data)
            unchanged = {*rotation.services} - {each.name for each in plan.steps if each.verb is not PlanAction.LEAVE}
            for warning in (await describe_held_rotations(client, unchanged)).values():
                context.output.print_to_stderr(f"warning: {warning}")
        written = await (
            client.secrets.create(secret)
            if step.verb == "create"
            else client.secrets.update(step.name, lambda old: _with_new_labels(old, secret))
        )
    else:
        config = build_config_spec(payload)
        if step.verb == "rotate":
            rotation = await client.configs.rotate(step.name, config.data, skipped=list_deferring_services(plan))
        written = await (
            client.configs.create(config)
            if step.verb == "create"
            else client.configs.update(step.name, lambda old: _with_new_labels(old, config))
        )
    written = rotation.secret or rotation.config or written
    plan = replace(plan, versions={**plan.versions, written.id: written.number})
    resolve = partial(resolve_secret_and_config_ids, ids={(step.noun, step.name): written.id})
    for each in plan.steps:
        if each.name in rotation.services and each.spec and each.old and each.old.update.canary:
            await _skip_unwanted_canary(client, each.spec, resolve)
    return _with_resolved_references(plan, resolve, rotation.services)


def list_deferring_services(plan: DeploymentPlan) -> tuple[str, ...]:
    """Return the services that the plan's rotations of configs skip."""
    return tuple(each.name for each in plan.steps if _defers_configs(each))


def _defers_configs(step: ServiceStep) -> bool:
    """Return whether a service keeps its configs until its step, so that its old version never gets the new ones."""
    old, new = step.old, step.spec
    return old is not None and (new is None or not is_same_work(old, new) or old.update.canary != new.update.canary)


async def _skip_unwanted_canary(
    client: Client, wanted: ServiceSpec, resolve: Callable[[ServiceSpec], ServiceSpec]
) -> None:
    """Promote the canary of a rotation if the deployment removes the steps, which a release in progress prevents.

    A canary that has other changes isn't promoted.
    """
    if not wanted.update.canary:
        service = await client.services.get(wanted.annotations.name)
        if service.previous_spec is not None and is_same_work(resolve(service.previous_spec), service.spec):
            await skip_canary(client, service)


def _with_new_labels[SpecT: (SecretSpec, ConfigSpec)](old: SpecT, new: SpecT) -> SpecT:
    labels = {**select_fingerprint_labels(old.annotations.labels), **new.annotations.labels}
    return replace(old, annotations=replace(new.annotations, labels=labels))


def _with_resolved_references(
    plan: DeploymentPlan, resolve: Callable[[ServiceSpec], ServiceSpec], rotated: Container[str] = ()
) -> DeploymentPlan:
    """Return the plan with ``resolve`` applied to each service spec, which inserts a new secret, config, or network ID.

    Rotating a secret or config has already put the new ID into the services named in ``rotated``. Their old specs in
    the plan get the ID too, so that the rotation isn't mistaken for a concurrent change. A service that the plan removes
    keeps its configs, because a rollback creates it again from its old spec.
    """

    def resolve_step(step: ServiceStep) -> ServiceStep:
        if step.spec is None:
            return replace(step, old=step.old and with_secret_versions_of(step.old, resolve(step.old)))
        spec = resolve(step.spec)
        old = resolve(step.old) if step.old is not None and step.name in rotated else step.old
        return replace(step, spec=spec, old=old, verb=PlanAction.UPDATE if old not in (None, spec) else step.verb)

    return replace(plan, steps=tuple(map(resolve_step, plan.steps)))


async def apply_stack_resources(context: Context, file: StackFile, plan: DeploymentPlan) -> DeploymentPlan:
    """Create or update the plan's networks, secrets, and configs, and return the plan with their IDs."""
    for step in plan.payloads:
        if step.verb in {"leave", "remove"}:
            continue
        context.output.print_to_stderr(f"{PROGRESS_VERBS[step.verb]} {step.noun} {step.name}")
        if step.noun == NETWORK:
            spec = next(each.spec for each in file.networks if each.name == step.name)
            assert spec is not None, "external networks have no step"
            network = await context.client.networks.create(spec)
            plan = _with_resolved_references(plan, partial(with_network_ids, existing={step.name: network}))
        else:
            plan = await _apply_secret_or_config(context, plan, step, file.payloads)
    return plan


async def with_provided_ids(context: Context, plan: DeploymentPlan) -> DeploymentPlan:
    """Return the plan with the IDs of the secrets and networks that other features have created for it."""
    secrets = select_current_versions(await context.client.secrets.list())
    networks = await fetch_networks_by_name(context)
    network_ids = {name: each.id for name, each in networks.items()}

    def resolve(spec: ServiceSpec) -> ServiceSpec:
        files = {each.secret for each in list_attachments(spec)}
        keys = {("secret", each.secret_name) for each in spec.task.container.secrets if each.target.name in files}
        spec = resolve_secret_and_config_ids(spec, {key: secrets[key].id for key in keys & secrets.keys()})
        return with_attached_network_ids(with_network_ids(spec, networks), network_ids)

    return _with_resolved_references(plan, resolve)


async def check_not_rotated(client: Client, plan: DeploymentPlan, keys: Collection[tuple[str, str]]) -> None:
    """Raise Conflict if another client rotated one of these secrets or configs, which are keyed by lowercase name."""
    current = select_current_versions(await list_secrets_and_configs(client) if keys else ())
    for step in plan.payloads:
        found = current.get((step.noun, step.name))
        if found is not None and (step.noun, step.name.lower()) in keys and found.id not in plan.versions:
            raise Conflict(
                f"{step.noun} {step.name} was rotated by another client before it became admin-only",
                hint=f"restore its data with `swarmctl {step.noun} rotate {step.name} FILE`",
            )


async def with_failed_jobs(context: Context, plan: DeploymentPlan) -> DeploymentPlan:
    """Return the plan with steps that rerun the failed services that the cluster doesn't restart, such as jobs.

    Such a service may succeed now, because a dependency that was missing, such as a database, may have become available.
    """
    return replace(plan, steps=tuple([await _rerun_if_failed(context, step) for step in plan.steps]))


async def _rerun_if_failed(context: Context, step: ServiceStep) -> ServiceStep:
    spec = step.spec
    if step.verb is not PlanAction.LEAVE or spec is None or step.service_id is None:
        return step
    if get_permitted_completion(spec) is not Completion.ONCE:
        return step
    async with aclosing(context.client.services.progress(step.service_id, rollback=True)) as found:
        progress = await anext(found)
    has_failed_task = any(each.current and each.state is not TaskState.COMPLETE for each in progress.slots)
    is_idle = progress.job or (has_failed_task and all(each.state is not TaskState.RUNNING for each in progress.slots))
    if progress.stage is not Stage.FAILED or not is_idle:
        return step
    return replace(step, verb=PlanAction.UPDATE, spec=with_forced_update(spec))


async def fetch_networks_by_name(context: Context) -> dict[str, Network]:
    return {each.name: each for each in await context.client.networks.list()}
