"""Prepares a plan for its release: creates the objects that no service uses yet, and inserts the IDs of new versions."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from contextlib import aclosing
from functools import partial

from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.kit.errors import Conflict
from swarmbus.kit.model.attachments import list_attachments, with_attached_network_ids
from swarmbus.kit.model.objects import Config, Network, Secret
from swarmbus.kit.model.releases.records import PlanAction, PlannedRotation
from swarmbus.kit.model.releases.steps import PROGRESS_VERBS, resolve_secret_and_config_ids
from swarmbus.kit.model.retained_objects import is_retained
from swarmbus.kit.model.security.secret_fingerprints import SALT_BYTES
from swarmbus.kit.model.specs import ConfigSpec, SecretSpec, ServiceSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.progress import Stage
from swarmbus.kit.model.workloads.completion import Completion, get_permitted_completion
from swarmbus.kit.model.workloads.spec_equivalence import is_same_work, with_secret_versions_of
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.migrations.app_records import get_config_revision
from swarmbus.operations.context import Context
from swarmbus.operations.scaling import with_forced_update
from swarmbus.operations.stacks import list_secrets_and_configs, select_current_versions
from swarmbus.releases.workflows.planning.plan import DeploymentPlan, ServiceStep
from swarmbus.releases.workflows.rollout.rotations import with_new_labels
from swarmbus.spec.stack.file import StackFile
from swarmbus.spec.stack.network_changes import with_network_ids
from swarmbus.spec.stack.networks import NOUN as NETWORK
from swarmbus.spec.stack.secret_changes import ObjectDeployStep
from swarmbus.spec.stack.secrets_configs import StackSecretOrConfig, build_config_spec, build_secret_spec

PayloadsByName = Mapping[tuple[str, str], Secret | Config]
"""Current secrets and configs by object type and name."""


def filter_keys_by_stack(existing: PayloadsByName, label: str, stack: str) -> set[tuple[str, str]]:
    """Return the keys of a stack's secrets and configs, except the retained ones."""
    # The leader removes the configs in which 0.5.0 kept an application.
    own = ((key, each.spec.annotations) for key, each in existing.items() if not get_config_revision(each))
    return {key for key, each in own if each.labels.get(label) == stack and not is_retained(each)}


async def _write_secret_or_config(client: Client, spec: SecretSpec | ConfigSpec, *, is_new: bool) -> Secret | Config:
    name = spec.annotations.name
    if isinstance(spec, SecretSpec):
        secrets = client.secrets
        return await (secrets.create(spec) if is_new else secrets.update(name, partial(with_new_labels, new=spec)))
    configs = client.configs
    return await (configs.create(spec) if is_new else configs.update(name, partial(with_new_labels, new=spec)))


async def _build_spec(step: ObjectDeployStep, payloads: Iterable[StackSecretOrConfig]) -> SecretSpec | ConfigSpec:
    payload = next(each for each in payloads if (each.noun, each.name) == (step.noun, step.name))
    assert payload.data is not None, "external secrets and configs have no step"
    if step.noun == "config":
        return build_config_spec(payload)
    return await asyncio.to_thread(build_secret_spec, payload, SystemIds().generate_secret("salt", SALT_BYTES))


def _plan_rotation(plan: DeploymentPlan, spec: SecretSpec | ConfigSpec) -> PlannedRotation:
    request_id = SystemIds().new("request")
    if isinstance(spec, SecretSpec):
        return PlannedRotation(request_id=request_id, secret=spec)
    return PlannedRotation(request_id=request_id, config=spec, skipped=list_deferring_services(plan))


def _with_version(
    plan: DeploymentPlan, step: ObjectDeployStep, version_id: str, number: int, rotated: Container[str] = ()
) -> DeploymentPlan:
    resolve = partial(resolve_secret_and_config_ids, ids={(step.noun, step.name): version_id})
    return _with_resolved_references(replace(plan, versions={**plan.versions, version_id: number}), resolve, rotated)


def list_deferring_services(plan: DeploymentPlan) -> tuple[str, ...]:
    """Return the services that the plan's rotations of configs skip."""
    return tuple(each.name for each in plan.steps if _defers_configs(each))


def _defers_configs(step: ServiceStep) -> bool:
    """Return whether a service keeps its configs until its step, so that its old version never gets the new ones."""
    old, new = step.old, step.spec
    return old is not None and (new is None or not is_same_work(old, new) or old.update.canary != new.update.canary)


def _with_resolved_references(
    plan: DeploymentPlan, resolve: Callable[[ServiceSpec], ServiceSpec], rotated: Container[str] = ()
) -> DeploymentPlan:
    """Return the plan with ``resolve`` applied to each service spec, which inserts a new secret, config, or network ID.

    Rotating a secret or config puts the new ID into the services named in ``rotated``. Their old specs in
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


async def apply_stack_resources(
    context: Context, file: StackFile, plan: DeploymentPlan
) -> tuple[DeploymentPlan, tuple[PlannedRotation, ...]]:
    """Create or relabel the plan's networks, secrets, and configs, which changes no service.

    Return the plan with their IDs, and the rotations, which its release applies.
    """
    client, rotations = context.client, []
    for step in plan.payloads:
        if step.verb in {"leave", "remove"}:
            continue
        if step.verb == "rotate":
            rotations.append(rotation := _plan_rotation(plan, await _build_spec(step, file.payloads)))
            current = await (client.configs if rotation.config else client.secrets).get(step.name)
            rotated = {each.name for each in plan.steps}.difference(rotation.skipped)
            plan = _with_version(plan, step, rotation.version_id, current.number + 1, rotated)
            continue
        context.output.print_to_stderr(f"{PROGRESS_VERBS[step.verb]} {step.noun} {step.name}")
        if step.noun == NETWORK:
            spec = next(each.spec for each in file.networks if each.name == step.name)
            assert spec is not None, "external networks have no step"
            network = await client.networks.create(spec)
            plan = _with_resolved_references(plan, partial(with_network_ids, existing={step.name: network}))
        else:
            payload = await _build_spec(step, file.payloads)
            written = await _write_secret_or_config(client, payload, is_new=step.verb == "create")
            plan = _with_version(plan, step, written.id, written.number)
    return plan, tuple(rotations)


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


async def check_not_rotated(client: Client, keys: Collection[tuple[str, str]], version_ids: Container[str]) -> None:
    """Raise Conflict if another client rotated one of these secrets or configs."""
    current = select_current_versions(await list_secrets_and_configs(client) if keys else ())
    for noun, name in keys:
        found = current.get((noun, name))
        if found is not None and found.id not in version_ids:
            raise Conflict(
                f"{noun} {name} was rotated by another client before it became admin-only",
                hint=f"restore its data with `swarmctl {noun} rotate {name} FILE`",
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
