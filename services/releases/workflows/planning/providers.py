"""Delegates a stack's provided services and its attachments to the features that provide them.

A provided object isn't part of a release. A deployment creates or updates it after the plan is accepted and before the
release starts, and nothing here removes it. A feature's planner is imported only for a stack that uses the feature.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from importlib import import_module
from typing import NamedTuple, Protocol, cast

from msgspec.structs import replace

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.apps.app import App, AttachmentRequest
from swarmbus.kit.model.attachments import list_attachments
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.kit.model.specs import NetworkSpec, SecretSpec, ServiceSpec
from swarmbus.kit.model.workloads.app_variables import PROGRAM, is_same_origin
from swarmbus.kit.model.workloads.stack_expiry import EXPIRY_LABEL, has_stack_prefix
from swarmbus.operations.apps import fetch_app
from swarmbus.operations.context import Context
from swarmbus.releases.core.database_needs import DatabaseNeed, DatabaseSetup, KnownDatabase
from swarmbus.spec.stack.file import StackFile
from swarmbus.spec.stack.secret_changes import ObjectDeployStep
from swarmbus.spec.stack.stack_part import list_service_providers


class StackState(NamedTuple):
    """The current state of a stack."""

    name: str
    specs: Mapping[str, ServiceSpec]
    """The current specs of its services, by name."""
    variables: App
    is_preview: bool = False
    """Whether the stack expires after this deployment."""
    inherited: App = App()
    """For a preview, the original's requests. The preview gets objects of its own in their place."""

    @classmethod
    async def fetch(
        cls, context: Context, file: StackFile, existing: Iterable[Service], *, is_preview: bool
    ) -> StackState:
        variables = await fetch_app(context.client, file.name)
        inherited = await _fetch_inherited_requests(context, file) if is_preview else App()
        return cls(file.name, {each.name: each.spec for each in existing}, variables, is_preview, inherited)

    def list_attached_variables(self, file: StackFile) -> set[str]:
        """Return the names of the variables that the file's attachments and the stored requests will set."""
        providers = _load_providers(self, (), {each.noun for each in file.provided})
        return {*each.list_variables(file, self.variables.attachments) for each in providers}


class ProviderPlan(NamedTuple):
    """A feature's part of a deployment."""

    services: tuple[ServiceSpec, ...]
    """The file's services, with their attachments. They refer to objects that don't exist yet by name."""
    steps: tuple[ObjectDeployStep, ...]
    notices: tuple[str, ...]
    objects: tuple[SecretSpec | NetworkSpec | ServiceSpec, ...]
    """The objects that ``apply`` writes, so that the cluster can check them with the rest of the plan."""
    volumes: tuple[str, ...]
    """For a preview, the volumes that expire with it, in the format of the expiry record."""
    upload: Callable[[], Awaitable[Mapping[str, str]]]
    """Uploads the images that the steps need, which the runner can't download, and returns their names."""
    apply: Callable[[Mapping[str, str]], Awaitable[None]]
    """Applies the steps with those images, and returns when the services can use the objects."""


class Provider(Protocol):
    """The module that ``ServiceProvider.planner`` names."""

    async def plan_deployment(self, context: Context, file: StackFile, stack: StackState) -> ProviderPlan:
        """Return the feature's plan, or raise the error that rejects the deployment. Changes nothing."""

    async def plan_rollback(
        self, context: Context, restored: Sequence[ServiceSpec], stack: StackState
    ) -> Sequence[ServiceSpec]:
        """Return an earlier release's specs with the attachments that they must have now."""

    def list_variables(self, file: StackFile, requests: Iterable[AttachmentRequest]) -> Iterable[str]:
        """Return the names of the variables that attachments are expected to set, without querying the cluster."""


class DatabaseSetupPlan(NamedTuple):
    """The changes that give an application its missing databases. The fields are as in ``ProviderPlan``."""

    objects: tuple[SecretSpec | NetworkSpec | ServiceSpec, ...]
    volumes: tuple[str, ...]
    requests: tuple[AttachmentRequest, ...]
    """They are stored after ``create``."""
    create: Callable[[], Awaitable[None]]


class SetupProvider(Protocol):
    """The module that ``ServiceProvider.app_setup`` names."""

    def restrict_need(self, need: DatabaseNeed) -> DatabaseNeed:
        """Return a need without the versions, extensions, and templates that aren't supported."""

    async def list_databases(self, context: Context, file: StackFile, stack: StackState) -> tuple[KnownDatabase, ...]:
        """Return the databases that the user can see, and those that the deployment attaches."""

    async def plan_databases(
        self,
        context: Context,
        file: StackFile,
        stack: StackState,
        wanted: Sequence[DatabaseSetup],
        taken_ports: Collection[int],
    ) -> DatabaseSetupPlan:
        """Return the changes, or raise the error that rejects them. Changes nothing."""


def load_setup_provider() -> SetupProvider | None:
    """Return the feature that creates databases, or None if this installation lacks it."""
    names = (each.app_setup for each in list_service_providers() if each.app_setup)
    return next((cast("SetupProvider", import_module(name)) for name in names), None)


async def plan_provided_services(
    context: Context, file: StackFile, stack: StackState
) -> tuple[StackFile, tuple[ProviderPlan, ...]]:
    """Return the file with its attachments, and the plan of each feature that the stack uses."""
    if stack.is_preview:
        stack = stack._replace(inherited=await _fetch_inherited_requests(context, file))
    plans = []
    for provider in _load_providers(stack, (), {each.noun for each in file.provided}):
        plans.append(plan := await provider.plan_deployment(context, file, stack))
        file = replace(
            file,
            services=plan.services,
            remarks=(*file.remarks, *plan.notices),
            provided_objects=(*file.provided_objects, *plan.objects),
        )
    return file, tuple(plans)


async def restore_attachments(
    context: Context, restored: Sequence[ServiceSpec], stack: StackState
) -> Sequence[ServiceSpec]:
    """Return an earlier release's specs with the attachments that they must have now."""
    for provider in _load_providers(stack, restored, set()):
        restored = await provider.plan_rollback(context, restored, stack)
    return restored


def _load_providers(stack: StackState, specs: Iterable[ServiceSpec], nouns: set[str]) -> list[Provider]:
    nouns = nouns | {each.noun for spec in (*specs, *stack.specs.values()) for each in list_attachments(spec)}
    nouns |= {each.noun for each in (*stack.variables.attachments, *stack.inherited.attachments)}
    planners = {each.noun: each.planner for each in list_service_providers()}
    if unknown := sorted(nouns - planners.keys()):
        raise FailedPrecondition(f"stack {stack.name} uses a {unknown[0]!r}, which this installation doesn't support")
    return [cast("Provider", import_module(planners[noun])) for noun in sorted(nouns)]


async def _fetch_inherited_requests(context: Context, file: StackFile) -> App:
    """Return the requests of the stack that a preview is a copy of, with the names of the preview's services.

    That stack has the name in the file or the directory's name, or else the same source code.
    """
    origins = {origin for each in file.services if (origin := each.annotations.labels.get(PROGRAM))}
    processes = await context.client.services.list(Filters(labels={PROGRAM: ""})) if origins else ()
    related = {
        get_stack_name(each)
        for each in processes
        if EXPIRY_LABEL not in (labels := each.spec.annotations.labels)
        and any(is_same_origin(labels[PROGRAM], origin) for origin in origins)
    }
    ranked = sorted(related, key=lambda name: (not has_stack_prefix(file.name, name), name))
    for original in dict.fromkeys((file.default_name, *ranked)):
        if original not in {"", file.name} and (found := await fetch_app(context.client, original)).attachments:
            copies = (
                replace(request, service=request.service and file.name + request.service.removeprefix(original))
                for request in found.attachments
            )
            return App(attachments=tuple(copies))
    return App()
