"""Turns an application's definition and its platform manifests into a stack file."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path
from shutil import which

from msgspec.structs import replace

from swarmbus.features.applications.core.build_hints import hints_for_app
from swarmbus.features.applications.detection.manifests.reader import read_app_manifest
from swarmbus.features.applications.detection.manifests.unsupported import warn_about_unsupported_manifests
from swarmbus.features.applications.detection.procfile import (
    PROCFILE,
    WEB,
    find_packages_process,
    read_scheduled_processes,
    render_stack_file,
)
from swarmbus.features.applications.special_variables import PYTHON_PACKAGE_CHANGES, RELEASE_COMMAND
from swarmbus.features.applications.workflows.source.app_detection import (
    AppDefinition,
    detect_app_definition,
    needs_other_language,
    read_app_definition,
)
from swarmbus.features.applications.workflows.source.declared_commands import (
    add_declared_commands,
    define_manifest_app,
    without_remote_release,
)
from swarmbus.features.applications.workflows.source.declared_variables import add_declared_variables
from swarmbus.features.applications.workflows.source.manifest_adoption import fetch_adoption, with_manifest_label
from swarmbus.features.applications.workflows.source.stack_files import default_stack_name
from swarmbus.kit.errors import (
    InvalidArgument,
    PermissionDenied,
)
from swarmbus.kit.model.attachments import list_attachments
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import HintScope
from swarmbus.kit.model.security.generated_secrets import select_trusted_specs
from swarmbus.kit.model.security.host_access import task_host_access
from swarmbus.kit.model.security.secret_fingerprints import REDACTED_VALUE
from swarmbus.kit.model.spec_edits import replace_ports
from swarmbus.kit.model.specs import Replicated, ServiceSpec
from swarmbus.kit.model.workloads.app_variables import PROGRAM, RELEASE, is_app_process
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.operations.admin_only import fetch_admin_only
from swarmbus.operations.apps import fetch_app
from swarmbus.operations.confinement import confine_native_processes
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_stack_services
from swarmbus.releases.workflows.planning.providers import StackState
from swarmbus.spec.stack.file import StackFile, with_used_variables

_NO_LOCAL_DOCKER = "the docker command is not installed on this computer, and --build cluster is not set"


async def find_stack_file(
    context: Context,
    directory: Path,
    name: str,
    *,
    is_offline: bool = False,
    is_preview: bool = False,
    build: str = "auto",
) -> AppDefinition:
    """Return the stack file of a directory. For a Procfile, the text is that of the equivalent stack file.

    That file has the replica counts and the scaling settings from the cluster, unless ``is_offline`` is set.
    """
    found = await asyncio.to_thread(read_app_definition, directory)
    if found is not None and not found.programs:
        return found
    for warning in warn_about_unsupported_manifests(directory):
        context.output.print_to_stderr(warning)
    name = name or require_stack_name(directory)
    existing = () if is_offline else await list_stack_services(context, name)
    scheduled = await asyncio.to_thread(read_scheduled_processes, directory)
    has_site = any(each.name == f"{name}_{WEB}" for each in existing)
    if found and scheduled and has_site and found.programs.keys() <= {RELEASE, *scheduled}:
        hint = f"add the line `{WEB}: COMMAND`, because a {PROCFILE} replaces the detected command"
        raise InvalidArgument.at(PROCFILE, f"has only scheduled lines, but {name} has a {WEB} process", hint=hint)
    if retained := await asyncio.to_thread(find_packages_process, directory, name, [each.spec for each in existing]):
        found = AppDefinition(PROCFILE, "", {**(found.programs if found else {}), **retained})
    # A Procfile that already runs as native processes keeps doing so, because the nodes may have its language.
    is_native = any(each.spec.task.driver == "process" and is_app_process(each.spec) for each in existing)
    if is_offline:
        manifest = await asyncio.to_thread(read_app_manifest, directory)
    else:
        manifest = (await fetch_adoption(context, directory, name, existing)).manifest
    is_container = not is_native and any(is_app_process(each.spec) for each in existing)
    if found is None and manifest.processes and not is_container:
        found = define_manifest_app(manifest)
    elif found is None or (not is_native and await asyncio.to_thread(needs_other_language, directory, found.programs)):
        no_docker = "" if is_offline else await _explain_no_docker(context, existing)
        env = {} if is_offline else (await fetch_app(context.client, name)).environment
        has_packages = bool(env.get(PYTHON_PACKAGE_CHANGES, "").strip())
        again = HintScope(has_default_name=name == default_stack_name(directory)).format_deploy_command(name)
        with hints_for_app(name, again):
            detect = partial(detect_app_definition, directory, has_packages=has_packages)
            try:
                found = await asyncio.to_thread(
                    detect, "" if no_docker == _NO_LOCAL_DOCKER and "cluster" in build else no_docker
                )
            except InvalidArgument:
                if no_docker != _NO_LOCAL_DOCKER or build != "auto":
                    raise
                found = await asyncio.to_thread(detect, "")  # A node can build the Dockerfile instead.
        found = found._replace(programs={**found.programs, **retained})
    variable = None if is_offline else await _fetch_release_command(context, name, found, existing)
    if is_preview and variable is None:
        stored = await fetch_app(context.client, name)
        checked = await asyncio.to_thread(without_remote_release, directory, name, found, manifest, stored)
        found, manifest = checked
    app, declared = await asyncio.to_thread(add_declared_commands, directory, name, found, manifest, variable)
    replicas = {**manifest.replicas, **_get_current_replica_counts(name, existing)}
    scaling = _get_current_scaling(context, name, existing, is_native=not app.container_port)
    text = await asyncio.to_thread(
        render_stack_file, name, app.programs, replicas, app.container_port, scaling, declared
    )
    return app._replace(text=text)


async def _fetch_release_command(
    context: Context, app: str, found: AppDefinition, existing: Sequence[Service]
) -> str | None:
    """Return the value of ``RELEASE_COMMAND``, or None if it isn't set.

    Raises PermissionDenied if an operator's command would get access to the host. Planning checks this too, but it
    follows the build, and ``deploy --print`` plans nothing.
    """
    stored = await fetch_app(context.client, app)
    value = stored.environment.get(RELEASE_COMMAND)
    if value == REDACTED_VALUE:
        context.output.print_to_stderr(f"warning: {RELEASE_COMMAND} is omitted, because your role cannot read it")
        return None
    if RELEASE_COMMAND in stored.unapproved and RELEASE not in found.programs and not await context.is_operator():
        if not found.container_port and not any(is_confined(each.spec.task) for each in existing):
            raise PermissionDenied(
                f"the processes of {app} can access their host, so an admin must set {RELEASE_COMMAND}",
                hint=f"as an admin, review `swarmctl env ls {app}`, and then set or unset this variable",
            )
        context.output.print_to_stderr(f"note: {RELEASE_COMMAND}, which {RELEASE} runs, was not set by an admin")
    return value


async def _explain_no_docker(context: Context, existing: Sequence[Service]) -> str:
    """Return the reason not to use a Dockerfile, or an empty string. A deployed application keeps its driver."""
    if drivers := {each.spec.task.driver for each in existing if PROGRAM in each.spec.annotations.labels}:
        return "the application already runs as a native process" if "process" in drivers else ""
    if not any("docker" in node.description.drivers for node in await context.client.nodes.list(stale=True)):
        return "no node runs Docker"
    return "" if await asyncio.to_thread(which, "docker") else _NO_LOCAL_DOCKER


async def apply_app_manifest(
    context: Context, directory: Path, file: StackFile, existing: Sequence[Service], *, has_stack_file: bool
) -> StackFile:
    """Return the stack with the variables and the volumes of the application's manifest, and report what is ignored."""
    manifest, is_first, label = await fetch_adoption(context, directory, file.name, existing)
    stored = await fetch_app(context.client, file.name)
    already_set = stored.environment
    file = with_used_variables(file, already_set, (each.name for each in manifest.variables))
    if already_set.get(RELEASE_COMMAND) and has_stack_file:
        context.output.print_to_stderr(
            f"warning: {RELEASE_COMMAND} is ignored, because the application has a stack file; define a job named "
            f"{RELEASE} there, and run `swarmctl env unset {file.name} {RELEASE_COMMAND}`"
        )
    # A manifest's default would take precedence over an attachment, and a required variable would seem to be missing.
    attached = {*found.variables for each in existing for found in list_attachments(each.spec)}
    attached |= StackState(file.name, {}, stored).list_attached_variables(file)
    manifest = manifest._replace(variables=tuple(each for each in manifest.variables if each.name not in attached))
    deployed = [each.spec for each in existing if is_app_process(each.spec)]
    if generated := [each.name for each in manifest.variables if each.is_generated]:
        # Confine the processes first, because that determines which of them are admin-only.
        file = await confine_native_processes(context, file, {each.name: each.spec for each in existing})
        admin_only = await fetch_admin_only(context, file.services)
        specs = filter(is_app_process, file.services)
        choices = [select_trusted_specs(each, deployed, already_set, admin_only, generated) for each in specs]
        deployed = [spec for spec in deployed if all(spec in trusted for trusted in choices)]
    file, lines = add_declared_variables(file, manifest, deployed, already_set, is_first=is_first)
    for line in lines:
        context.output.print_to_stderr(line)
    mounted = {mount.target for each in file.services if is_app_process(each) for mount in each.task.container.mounts}
    file = replace(file, persistent_paths=tuple(each for each in manifest.persistent_paths if each not in mounted))
    return replace(file, services=tuple(with_manifest_label(each, label) for each in file.services))


def require_stack_name(directory: Path) -> str:
    # There is no default name, because all such directories would then deploy to the same stack.
    if not (name := default_stack_name(directory)):
        reason = "is required because the directory name contains no letters from a to z"
        raise InvalidArgument.at("--name", reason, directory.absolute().name)
    return name


def _get_current_replica_counts(name: str, existing: Iterable[Service]) -> dict[str, int]:
    """Return the current replica counts, which are preserved because a Procfile can't specify them."""
    return {
        each.name.removeprefix(f"{name}_"): each.spec.mode.replicas
        for each in existing
        if isinstance(each.spec.mode, Replicated)
    }


def _get_current_scaling(
    context: Context, name: str, existing: Iterable[Service], *, is_native: bool
) -> dict[str, ServiceSpec]:
    """Return the specs whose autoscaling, metrics, canary steps, and access controls are preserved, by process type."""
    specs = {}
    for service in existing:
        spec = service.spec
        # An operator may have written the metric commands, so they must not gain a native process's host access.
        if spec.metrics and is_native and not is_confined(spec.task) and not task_host_access(spec.task):
            warning = f"warning: the metrics of {service.name} are not kept, because it gains access to its host"
            context.output.print_to_stderr(warning)
            spec = replace(spec, metrics={})
        # The same applies to a login service or a trusted proxy. ``check_dropped_settings`` reports their loss.
        if is_native and spec.task.driver != "process":
            spec = replace_ports(spec, ())
        specs[service.name.removeprefix(f"{name}_")] = spec
    return specs
