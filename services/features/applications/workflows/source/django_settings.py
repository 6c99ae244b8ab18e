"""Loads a Django project's settings on the host that builds it, with the runtime, files, and variables of its build."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from importlib.resources import files
from typing import Final

from msgspec.structs import replace

from swarmbus.features.applications.builders.python.django import find_manage_script
from swarmbus.features.applications.builders.python.settings_probe import Probe, open_settings_probe
from swarmbus.features.applications.builders.toolchain import BuildRequest
from swarmbus.features.applications.cluster_builds.build_requests import SourceBuild
from swarmbus.features.applications.cluster_builds.jobs import ProbeOutput
from swarmbus.features.applications.cluster_builds.location import run_where_possible
from swarmbus.features.applications.cluster_builds.source_jobs import open_request, select_variables, start_source_job
from swarmbus.features.applications.core.app_settings import EffectiveSettings
from swarmbus.features.applications.core.setup.django_needs import TRIAL_HOST, may_switch_database, observe_needs
from swarmbus.features.applications.core.setup.model import AppState
from swarmbus.features.applications.detection.command_tokens import list_command_lines
from swarmbus.features.applications.detection.needs.model import AppNeeds
from swarmbus.features.applications.detection.procfile import find_packages_process
from swarmbus.features.applications.detection.source_tree import find_source_files
from swarmbus.features.applications.workflows.checks.settings_check import parse_probe_output
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.apps.app import App
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.workloads.chosen_port import find_site
from swarmbus.operations.confinement import confine_native_processes
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.operations.stacks import list_stack_services
from swarmbus.releases.workflows.stack.options import DeployOptions
from swarmbus.spec.stack.file import StackFile

_NOT_LOADED: Final = "warning: Django's settings failed to load before the build, so the setup may be incomplete"


class _MissingOutput(Exception):
    """The probe hasn't run with these variables yet."""


async def fetch_django_needs(
    context: Context,
    file: StackFile,
    stored: App,
    declared: AppNeeds,
    state: AppState,
    options: DeployOptions,
    *,
    is_dry_run: bool,
) -> AppNeeds:
    """Return the needs that the site's settings show, or ``declared`` if they can't be loaded. Raises as a build does."""
    site = find_site(file.services)
    build = None if site is None else file.builds.get(site.annotations.name)
    if (
        build is None
        or build.folder is None
        or not await asyncio.to_thread(find_source_files, build.folder, "manage.py")
    ):
        return declared
    if is_dry_run:
        context.output.print_to_stderr("note: a dry run doesn't load Django's settings, so the setup may differ")
        return declared
    source, report = (
        SourceBuild(build, [await _confine_site(context, file)], stored, options),
        context.output.print_to_stderr,
    )
    has_used_cluster = False

    async def is_masked(*, on_cluster: bool) -> bool:
        return "DJANGO_SETTINGS_MODULE" in (await select_variables(context, source, on_cluster=on_cluster))[1]

    async def load_locally() -> AppNeeds | None:
        if await is_masked(on_cluster=False):
            return None
        return await asyncio.to_thread(load_django_needs, request, declared, state)

    async def load_on_cluster() -> AppNeeds | None:
        nonlocal has_used_cluster
        has_used_cluster = True
        if await is_masked(on_cluster=True):
            return None
        outputs: dict[tuple[tuple[str, str], ...], bytes | None] = {}

        def replay(trial: Mapping[str, str]) -> bytes | None:
            if (variables := tuple(trial.items())) not in outputs:
                raise _MissingOutput(variables)
            return outputs[variables]

        report("loading Django's settings on the cluster")
        arguments = await asyncio.to_thread(_build_probe_arguments, request, state)
        async with start_source_job(context, source, request, report, arguments) as job:
            while True:  # The decision can't await, so it is repeated after each new output.
                try:
                    return _observe(replay, request, declared, state)
                except _MissingOutput as missing:
                    (variables,) = missing.args
                await job.program.send(dict(variables))
                outputs[variables] = (await job.read(ProbeOutput)).output

    async with open_request(context, source, report) as opened:
        process = await asyncio.to_thread(find_packages_process, build.folder, file.name, file.services)
        request = replace(opened, packages=()) if process and not build.packages else opened
        if request.is_set("DISABLE_COLLECTSTATIC") or await asyncio.to_thread(find_manage_script, request) is None:
            return declared
        try:  # The build that follows reports why it runs where it does.
            return await run_where_possible(options, load_locally, load_on_cluster, lambda _: None) or declared
        except FailedPrecondition:
            if has_used_cluster:  # The build may succeed, as when a node only lacked memory.
                report(_NOT_LOADED)
            raise


async def _confine_site(context: Context, file: StackFile) -> ServiceSpec:
    """Return the site with the isolation that the deployment will give it, which selects the build's variables."""
    existing = {each.name: each.spec for each in await list_stack_services(context, file.name)}
    quiet = Context(context.client, CallbackReporter(None), context.clock, context.ssh_targets)
    site = find_site((await confine_native_processes(quiet, file, existing)).services)
    assert site is not None, "confinement doesn't change ports"
    return site


def load_django_needs(request: BuildRequest, declared: AppNeeds, state: AppState) -> AppNeeds | None:
    with open_settings_probe(request, _build_probe_arguments(request, state)) as probe:
        return _observe(probe, request, declared, state)


def _build_probe_arguments(request: BuildRequest, state: AppState) -> tuple[str, ...]:
    # Default settings often allow a loopback host, which would hide the variable that a domain needs later.
    host = (
        TRIAL_HOST
        if state.host in {"", "localhost", "127.0.0.1"} and not state.has_worked
        else state.host or TRIAL_HOST
    )
    arguments = [
        each.strip("'\"")
        for line in list_command_lines(request.directory, request.start_commands)
        for each in line.split()
    ]
    query = {"command": arguments, "hosts": [host], "url": f"https://{host}", "has_tls": True}
    query["is_new"] = not (state.has_worked or state.has_volumes)
    source = files("swarmbus.features.applications.programs").joinpath("django_probe.py").read_text()
    return "-Bc", source, json.dumps(query), ""


def _observe(probe: Probe, request: BuildRequest, declared: AppNeeds, state: AppState) -> AppNeeds | None:
    if (first := probe({})) is None:
        return None

    def load(trial: Mapping[str, str]) -> EffectiveSettings:
        return parse_probe_output((probe(trial) or b"") if trial else first) or EffectiveSettings(kind="unloadable")

    needs = observe_needs(load, declared, has_worked=state.has_worked, may_switch=may_switch_database(state))
    if needs is None:
        request.report(_NOT_LOADED)
    return needs
