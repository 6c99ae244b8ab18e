"""Loads a Django project's settings on the deploying host, with the runtime, files, and variables of its build."""

from __future__ import annotations

import asyncio
import json
import subprocess
from collections.abc import Mapping
from importlib.resources import files
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event

from swarmbus.features.applications.builders.build_request import create_build_request
from swarmbus.features.applications.builders.build_step import build_environment
from swarmbus.features.applications.builders.packaging import mask_variables, select_build_variables
from swarmbus.features.applications.builders.python.django import find_manage_script
from swarmbus.features.applications.builders.python.toolchain import prepare_python
from swarmbus.features.applications.builders.source_files import copy_files
from swarmbus.features.applications.builders.toolchain import BuildRequest
from swarmbus.features.applications.core.app_settings import EffectiveSettings
from swarmbus.features.applications.core.setup.django_needs import TRIAL_HOST, observe_needs
from swarmbus.features.applications.core.setup.model import AppState
from swarmbus.features.applications.detection.command_tokens import list_command_lines
from swarmbus.features.applications.detection.needs.model import AppNeeds
from swarmbus.features.applications.detection.source_tree import find_source_files
from swarmbus.features.applications.workflows.checks.settings_check import parse_probe_output
from swarmbus.kit.model.workloads.chosen_port import find_site
from swarmbus.operations.context import Context
from swarmbus.operations.variables_record import AppVariables
from swarmbus.spec.stack.file import StackFile


async def fetch_django_needs(
    context: Context, file: StackFile, stored: AppVariables, declared: AppNeeds, state: AppState
) -> AppNeeds:
    """Return the needs that the site's settings show, or ``declared`` if they can't be loaded. Raises as a build does."""
    site = find_site(file.services)
    if site is None or (build := file.builds.get(site.annotations.name)) is None or build.folder is None:
        return declared
    allowed = mask_variables(stored.environment, stored.by_operators, is_operator=await context.is_operator())
    is_masked = "DJANGO_SETTINGS_MODULE" in stored.environment.keys() - allowed.keys()
    if is_masked or not await asyncio.to_thread(find_source_files, build.folder, "manage.py"):
        return declared
    env, canceled = select_build_variables([site], allowed, dict(build.args)), Event()
    loop = asyncio.get_running_loop()

    def report(message: str) -> None:
        loop.call_soon_threadsafe(context.output.print_to_stderr, message)

    nodes = await context.client.nodes.list(stale=True)
    request = await asyncio.to_thread(create_build_request, build, env, [site], nodes, context.clock, report, canceled)
    try:
        return await asyncio.to_thread(load_django_needs, request, declared, state) or declared
    finally:
        canceled.set()


def load_django_needs(request: BuildRequest, declared: AppNeeds, state: AppState) -> AppNeeds | None:
    script = None if request.is_set("DISABLE_COLLECTSTATIC") else find_manage_script(request)
    if script is None or (toolchain := prepare_python(request)) is None or not toolchain.build_path:
        return None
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
    argv = (toolchain.build_path[0] / "python", "-Bc", source, json.dumps(query), "")
    with TemporaryDirectory(prefix="swarmbus-settings-", ignore_cleanup_errors=True) as home:
        copy = Path(home, "app").resolve()
        copy_files(request.directory, request.files, copy)
        own = build_environment([toolchain], {**toolchain.build_env, **request.env}, copy, home)

        def load(trial: Mapping[str, str]) -> EffectiveSettings:
            if request.canceled.is_set():
                return EffectiveSettings(kind="unloadable")
            env = {**trial, **own, "SWARMBUS_PROBE_BASE": str(copy)}
            result = subprocess.run(
                argv, cwd=copy / script.parent, env=env, input=b"", capture_output=True, check=False
            )
            return parse_probe_output(result.stdout) or EffectiveSettings(kind="unloadable")

        if (needs := observe_needs(load, declared, has_worked=state.has_worked)) is None:
            request.report("warning: Django's settings failed to load on this computer, so the setup may be incomplete")
        return needs
