"""Builds the plan of a deployment from one snapshot of the cluster.

A dry run, the check before an upload, and the runner all use this planner. The IDs of new objects aren't known at
planning time, so ``apply.apply_stack_resources`` inserts them later.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple, Protocol, TextIO

from msgspec.structs import replace

from swarmbus.client.services import fetch_listed_statuses
from swarmbus.kit import errors
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.deployments import (
    PlannedConfig,
)
from swarmbus.kit.model.apps.app import App
from swarmbus.kit.model.apps.rendering import render_routes, render_variables
from swarmbus.kit.model.networking import port_policies
from swarmbus.kit.model.objects import Config, Network, Node, Secret, Service
from swarmbus.kit.model.releases.records import HintScope, PlanAction, concurrent_change_error
from swarmbus.kit.model.releases.verify_settings import find_unverifiable_paths
from swarmbus.kit.model.retained_objects import describe_retained_objects
from swarmbus.kit.model.security.admin_only import AdminOnly
from swarmbus.kit.model.security.generated_secrets import retain_generated_secrets, select_trusted_specs
from swarmbus.kit.model.spec_edits import replace_labels
from swarmbus.kit.model.specs import Annotations, ConfigSpec, ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL, check_stack_access
from swarmbus.kit.model.storage.local_volumes import NODE_ENGINE_NAME
from swarmbus.kit.model.syntax.image_names import is_in_builtin_registry
from swarmbus.kit.model.workloads.app_variables import PROGRAM, is_app_process
from swarmbus.kit.model.workloads.chosen_port import PUBLISHED_PORT, with_chosen_port
from swarmbus.kit.model.workloads.persistent_paths import get_sharing_key, name_directories, with_directory
from swarmbus.kit.model.workloads.service_size import is_same_size
from swarmbus.kit.model.workloads.stack_expiry import StackEnd, expiry_record_name
from swarmbus.operations.admin_only import check_login_services, fetch_admin_only
from swarmbus.operations.apps import fetch_app
from swarmbus.operations.confinement import check_nodes_can_confine, confine_native_processes
from swarmbus.operations.context import Context
from swarmbus.operations.images.resolution import resolve_image_digests
from swarmbus.operations.scaling import list_scaling_warnings
from swarmbus.operations.stacks import list_secrets_and_configs, list_stack_services, select_current_versions
from swarmbus.releases.core.unresolvable_names import find_unresolvable_names
from swarmbus.releases.workflows.planning.admission import admit_plan
from swarmbus.releases.workflows.planning.apply import fetch_networks_by_name, filter_keys_by_stack
from swarmbus.releases.workflows.planning.build import BuiltImages, Programs
from swarmbus.releases.workflows.planning.drift import find_manual_changes
from swarmbus.releases.workflows.planning.dropped_settings import check_dropped_settings
from swarmbus.releases.workflows.planning.handovers import check_unlisted_writers, fetch_volume_notices
from swarmbus.releases.workflows.planning.order import (
    create_login_services_late,
    find_release_job,
    order_steps,
)
from swarmbus.releases.workflows.planning.plan import (
    DeploymentPlan,
    ServiceStep,
    plan_services,
    resolve_service_references,
    select_networks_to_create,
)
from swarmbus.releases.workflows.planning.providers import ProviderPlan, StackState, plan_provided_services
from swarmbus.releases.workflows.planning.retained import (
    check_no_retained_objects,
    list_retained_objects,
    select_unused_objects,
)
from swarmbus.releases.workflows.previews.ttl import with_expiry
from swarmbus.releases.workflows.rollout.backup_steps import plan_backups
from swarmbus.releases.workflows.stack.last_applied import get_stored_fingerprint, keep_chosen_size
from swarmbus.releases.workflows.stack.options import DeployOptions
from swarmbus.spec.differences import find_differences, find_file_differences
from swarmbus.spec.registry import add_registry_auth
from swarmbus.spec.stack.build import identify_builds
from swarmbus.spec.stack.file import StackFile, with_used_variables
from swarmbus.spec.stack.local_files import load_builder
from swarmbus.spec.stack.network_changes import plan_network_changes
from swarmbus.spec.stack.network_drivers import describe_driver_choices, select_network_drivers
from swarmbus.spec.stack.secret_changes import plan_secret_or_config_changes


class ClusterSnapshot(NamedTuple):
    """The services, secrets, configs, and networks that a plan is based on."""

    services: tuple[Service, ...]
    payloads: tuple[Secret | Config, ...]
    """All versions of the secrets and configs."""
    networks: Mapping[str, Network]
    variables: App
    admin_only: AdminOnly

    @property
    def service_specs(self) -> dict[str, ServiceSpec]:
        return {each.name: each.spec for each in self.services}


async def read_snapshot(context: Context, file: StackFile) -> ClusterSnapshot:
    compared = (each.name for each in file.payloads if each.noun == "config" and each.data is not None)
    services = await list_stack_services(context, file.name)
    payloads, networks = await list_secrets_and_configs(context.client, compared), await fetch_networks_by_name(context)
    variables = await fetch_app(context.client, file.name)
    return ClusterSnapshot(services, payloads, networks, variables, await fetch_admin_only(context, file.services))


class Builder(Protocol):
    """The module that ``StackPart.builder`` names."""

    async def build_images(
        self,
        context: Context,
        file: StackFile,
        snapshot: ClusterSnapshot,
        options: DeployOptions,
        scope: HintScope | None,
        output: TextIO | None,
        plan: Callable[[StackFile, Programs], Awaitable[DeploymentPlan]],
    ) -> tuple[DeploymentPlan, BuiltImages]:
        """Build and upload the images. ``plan`` precedes the upload, so that a rejected deployment uploads nothing."""

    async def predict_builds(
        self, context: Context, file: StackFile, snapshot: ClusterSnapshot, options: DeployOptions
    ) -> tuple[tuple[ServiceSpec, ...], list[str]]:
        """Return the specs for a dry run, and the names of the services that would be rebuilt. Builds nothing."""


class DeploymentPlanner:
    """Plans one deployment."""

    def __init__(
        self,
        context: Context,
        options: DeployOptions,
        nodes: tuple[Node, ...],
        snapshot: ClusterSnapshot,
        expiry: StackEnd | None,
        providers: tuple[ProviderPlan, ...],
    ) -> None:
        self._context = context
        self._options = options
        self._nodes = nodes
        self.expiry = expiry
        self.snapshot = snapshot
        self.providers = providers

    async def build_plan(self, file: StackFile) -> DeploymentPlan:
        """Return the plan, or raise the error that rejects the deployment. Changes nothing."""
        prune, payloads, networks = (
            self._options.prune,
            select_current_versions(self.snapshot.payloads),
            self.snapshot.networks,
        )
        await check_no_retained_objects(self._context, file, payloads, networks)
        missing = [each for each in file.payloads if each.data is None and (each.noun, each.name) not in payloads]
        if missing:
            raise errors.NotFound(f"external {missing[0].noun} {missing[0].name!r} from the stack file does not exist")
        wanted = {(each.noun, each.name) for each in file.payloads} | {("config", expiry_record_name(file.name))}
        gone = filter_keys_by_stack(payloads, STACK_LABEL, file.name) - wanted if prune else set()
        steps = await asyncio.to_thread(self._plan_services, file)
        steps = tuple(step for step in steps if step.spec is not None or prune or step.name in file.retired)
        new = tuple(step.name for step in steps if step.verb is PlanAction.CREATE)
        if taken := await self._context.client.services.list(Filters(names=new)) if new else ():
            if taken[0].spec.annotations.labels.get(STACK_LABEL) == file.name:
                raise concurrent_change_error(taken[0].name, "created")
            raise errors.AlreadyExists(f"service {taken[0].name!r} already exists and does not belong to this stack")
        joined = select_networks_to_create(file.networks, steps, networks)
        before = plan_network_changes(joined, networks, STACK_LABEL, file.name, prune=prune)
        untrusted = self.snapshot.admin_only.newly_trusted
        changes = await asyncio.to_thread(plan_secret_or_config_changes, file.payloads, payloads, gone, untrusted)
        promoted = self.snapshot.admin_only.find_promoted(file.services, self.snapshot.service_specs)
        await check_login_services(self._context, file.name, promoted, self.snapshot.admin_only)
        warnings = await check_dropped_settings(self._context, steps, is_allowed=self._options.drops_settings) + [
            f"{name} becomes admin-only, so it keeps no image digest, registry login, or earlier versions from its "
            "current spec, which operators can change"
            for name in sorted(promoted)
        ]
        provided = tuple(*each.steps for each in self.providers)
        if prune:
            retained = await list_retained_objects(self._context, file.name)
            if unused := select_unused_objects(retained, file, {step.name for step in provided}):
                warnings.append(describe_retained_objects(file.name, unused))
        plan = DeploymentPlan(
            stack=file.name,
            steps=steps,
            payloads=(*before, *changes),
            provided=provided,
            remarks=(*describe_driver_choices(joined, networks, self._nodes), *warnings),
            versions={each.id: each.number for each in self.snapshot.payloads},
        )
        return await self._order_and_check(plan, file)

    async def plan_again(self, file: StackFile) -> DeploymentPlan:
        """Return a plan from a new snapshot. The providers' plans stay the same."""
        before, self.snapshot = self.snapshot, await read_snapshot(self._context, file)
        if before.variables.attachments != self.snapshot.variables.attachments:
            raise errors.Conflict(f"the attachments of {file.name} were changed during the deployment: deploy again")
        return await self.build_plan(file)

    def _plan_services(self, file: StackFile) -> tuple[ServiceStep, ...]:
        ids = {key: each.id for key, each in select_current_versions(self.snapshot.payloads).items()}
        # `stack deploy` doesn't label a service as a process, but keeps the label from an earlier `deploy`.
        processes = {each.name: each.spec for each in self.snapshot.services if is_app_process(each.spec)}
        variables, admin_only = self.snapshot.variables, self.snapshot.admin_only
        _check_used_variables(file.used_variables, variables.environment)

        def with_variables(spec: ServiceSpec) -> ServiceSpec:
            if (current := processes.get(spec.annotations.name)) is not None:
                labels = {PROGRAM: current.annotations.labels[PROGRAM], **spec.annotations.labels}
                spec = replace_labels(spec, labels)
                spec = keep_chosen_size(spec, current, is_generated=bool(file.retired))
            trusted = select_trusted_specs(spec, processes.values(), variables.environment, admin_only)
            return render_variables(retain_generated_secrets(spec, trusted), variables, admin_only)

        wanted = (
            with_variables(spec) if is_app_process(spec) or spec.annotations.name in processes else spec
            for spec in resolve_service_references(file.services, ids, self.snapshot.networks)
        )
        promoted = admin_only.find_promoted(file.services, self.snapshot.service_specs)
        names = _name_directories(file, self.snapshot.service_specs)
        wanted = (with_directory(each, names.get(each.annotations.name, "")) for each in wanted)
        routed = render_routes(list(wanted), variables, admin_only)
        return plan_services(routed, self.snapshot.services, prune=True, by_default=file.by_default, promoted=promoted)

    async def _order_and_check(self, plan: DeploymentPlan, file: StackFile) -> DeploymentPlan:
        """Put the plan's steps in order, and add its warnings. Raises the error that would reject one of its writes."""
        client = self._context.client
        changed = [step.spec for step in plan.steps if step.verb is not PlanAction.LEAVE and step.spec is not None]
        errors.reject(find_unresolvable_names(file, changed))
        errors.reject(find_unverifiable_paths(changed))
        planned = {step.name for step in plan.steps}
        unlisted = [each.spec for each in self.snapshot.services if each.name not in planned]
        await check_unlisted_writers(client, file, plan.steps, unlisted)
        notices = await fetch_volume_notices(client, plan.steps)
        leftovers = (
            f"{each.name} is not in the file, and keeps running its old version; use --prune to remove it"
            for each in self.snapshot.services
            if each.name not in planned and is_in_builtin_registry(each.spec.task.container.image)
        )
        bypasses = port_policies.find_bypass_warnings(changed, self._nodes)
        warnings = (*await list_scaling_warnings(client, changed), *bypasses, *find_differences(changed, file.services))
        is_first = not any(get_stored_fingerprint(each.spec) for each in self.snapshot.services)
        coming = {each.name for each in file.payloads if each.noun == "secret" and each.data is not None}
        steps = order_steps(plan.steps, file, await self._list_running_services(file))
        plan = replace(
            plan,
            steps=create_login_services_late(steps, self.snapshot.admin_only.newly_trusted),
            backups=await plan_backups(self._context, file, coming),
            notices=(*file.remarks, *notices, *warnings, *leftovers, *_describe_overridden_sizes(plan, file)),
            swarm_differences=tuple(find_file_differences(file)) if is_first else (),
        )
        expiry = self._plan_expiry_write(file.name)
        return await admit_plan(client, plan, file, expiry, is_confirmed=self._options.drops_settings)

    async def _list_running_services(self, file: StackFile) -> set[str]:
        """Return the names of the services that have a running task, if that matters for the order of the steps."""
        names = {each.id: each.name for each in self.snapshot.services}
        statuses = (
            await fetch_listed_statuses(self._context.client.services, tuple(names))
            if names and find_release_job(file)
            else ()
        )
        return {names[each.service_id] for each in statuses if each.running}

    def _plan_expiry_write(self, stack: str) -> PlannedConfig | None:
        if self.expiry is None:
            return None
        name = expiry_record_name(stack)
        exists = ("config", name) in select_current_versions(self.snapshot.payloads)
        spec = ConfigSpec(annotations=Annotations(name=name, labels=self.expiry.labels))
        return PlannedConfig(action="update" if exists else "create", spec=spec)


def _check_used_variables(used: Mapping[str, str], environment: Mapping[str, str]) -> None:
    """Raise Conflict if a variable has changed since a stack file was generated from it.

    An operator could otherwise set a command, and remove it again before ``render_variables`` checks who set it.
    """
    if changed := sorted(name for name, value in used.items() if environment.get(name) != value):
        raise errors.Conflict(f"{', '.join(changed)} was changed during the deployment: deploy again")


def _describe_overridden_sizes(plan: DeploymentPlan, file: StackFile) -> list[str]:
    declared = {each.annotations.name: each for each in file.services}
    return [
        f"{step.name} keeps its current scale, which overrides the stack file until you change the replicas there"
        for step in plan.steps
        if step.spec is not None and not is_same_size(step.spec, declared.get(step.name, step.spec))
    ]


def _name_directories(file: StackFile, current: Mapping[str, ServiceSpec]) -> dict[str, str]:
    """Return the directory of each service that runs an application or an uploaded directory."""
    builds = {
        name: (build.options, get_sharing_key(spec.task))
        for spec in file.services
        if (build := file.built.get(name := spec.annotations.name))
        if build.is_directory or is_app_process(spec) or is_app_process(current.get(name, spec))
    }
    return name_directories(file.name, builds, current.values())


async def resolve_stack(context: Context, file: StackFile, options: DeployOptions) -> tuple[StackFile, StackEnd | None]:
    """Return the file with its logins, image digests, and network drivers, and its expiry. Only a command calls this."""
    existing = {service.name: service.spec for service in await list_stack_services(context, file.name)}
    file, end = await with_expiry(context, await confine_native_processes(context, file, existing), options.ttl)
    specs = file.services
    for name in (await fetch_admin_only(context, specs)).find_promoted(specs, existing):
        del existing[name]
    if options.with_registry_auth:
        specs = await asyncio.to_thread(lambda: tuple(map(add_registry_auth, file.services)))
    pulled = [each for each in specs if each.annotations.name not in file.builds]
    by_name = {
        each.annotations.name: each
        for each in (
            *specs,
            *await resolve_image_digests(context, pulled, existing, options.resolve_image, must_exist=True),
        )
    }
    nodes = await context.client.nodes.list()
    check_nodes_can_confine(file, nodes)
    if options.updates_runtimes:
        file = replace(file, builds={name: replace(x, updates_runtimes=True) for name, x in file.builds.items()})
    file = replace(file, services=tuple(by_name.values()), networks=select_network_drivers(file.networks, nodes))
    return replace(file, built=identify_builds(file.builds)), end


async def create_planner(
    context: Context, file: StackFile, options: DeployOptions, end: StackEnd | None
) -> tuple[StackFile, DeploymentPlanner]:
    """Return a resolved file with its attachments, and its planner. This reads nothing but the cluster."""
    snapshot = await read_snapshot(context, file)
    file = replace(file, services=with_chosen_port(file.services, snapshot.variables.environment))
    file = with_used_variables(file, snapshot.variables.environment, [PUBLISHED_PORT])
    stack = StackState(file.name, snapshot.service_specs, snapshot.variables, is_preview=end is not None)
    file, providers = await plan_provided_services(context, file, stack)
    if end is not None:
        directories = (
            f"{NODE_ENGINE_NAME}/{each}" for each in _name_directories(file, snapshot.service_specs).values()
        )
        volumes = (*end.volumes, *directories, *(*each.volumes for each in providers))
        end = replace(end, volumes=tuple(dict.fromkeys(volumes)))
    return file, DeploymentPlanner(context, options, await context.client.nodes.list(), snapshot, end, providers)


async def plan_stack(context: Context, file: StackFile, options: DeployOptions) -> tuple[StackFile, DeploymentPlan]:
    """Return the file with the images that it would run, and the plan. Changes nothing, and builds nothing."""
    file, end = await resolve_stack(context, file, options)
    file, planner = await create_planner(context, file, options, end)
    rebuilt: list[str] = []
    if file.builds:
        builder: Builder = load_builder()
        specs, rebuilt = await builder.predict_builds(context, file, planner.snapshot, options)
        file = replace(file, services=specs)
    plan = await planner.build_plan(file)
    plan = replace(plan, by_hand=await find_manual_changes(context, plan))
    if rebuilt:
        notice = f"would rebuild {', '.join(rebuilt)}; a build that produces the same image replaces no task"
        plan = replace(plan, notices=(notice, *plan.notices))
    stacks = await context.get_permitted_stacks()
    check_stack_access(file.name, stacks)
    return file, replace(plan, effects=None) if stacks else plan
