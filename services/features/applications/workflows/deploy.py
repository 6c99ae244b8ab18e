"""The Python API for source directories. docs/reference/python-workflows.md describes the options."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Literal

from swarmbus.client.client import Client
from swarmbus.features.applications.core.setup.model import DeployCommands
from swarmbus.features.applications.workflows.source.app_setup import SetupOffer
from swarmbus.features.applications.workflows.source.directory_deploy import (
    check_app_name,
    deploy_app,
    load_app_directory,
    roll_back,
)
from swarmbus.kit.errors import InvalidArgument, SwarmError
from swarmbus.operations.context import ProgressCallback, Workflow
from swarmbus.operations.path_arguments import StrPath, to_absolute_paths
from swarmbus.releases.workflows.deploy import AS_BEFORE, DeployResult, create_api_deployment
from swarmbus.releases.workflows.stack.options import DeployOptions


def _check_rollback(rollback: bool | str, *, has_other_options: bool) -> None:
    if rollback == "":
        raise InvalidArgument.at("rollback", "must be a version or True")
    if rollback and has_other_options:
        raise InvalidArgument.at(
            "rollback", "cannot be combined with prune, replace_existing, setup, ttl_s, or dry_run"
        )


async def _resolve_app_directory(directory: StrPath, name: str | None) -> Path:
    """Return the absolute path. Raises InvalidArgument if it or the application's name is invalid."""
    path = await asyncio.to_thread(Path.resolve, to_absolute_paths(directory)[0])
    if not path.is_dir():
        raise InvalidArgument.at("directory", "must be a directory", str(path))
    if name is not None:
        check_app_name(name)
    return path


@Workflow
async def deploy_directory(
    client: Client,
    directory: StrPath,
    *,
    name: str | None = None,
    environment: Mapping[str, str] | None = None,
    env_files: StrPath | Sequence[StrPath] = (),
    allow_unset_variables: bool = False,
    prune: bool = False,
    resolve_image: Literal["always", "changed", "never"] = "always",
    with_registry_auth: bool = False,
    replace_existing: bool = False,
    setup: bool = False,
    ttl_s: float | None = None,
    rollback: bool | str = False,
    dry_run: bool = False,
    wait: bool = True,
    timeout_s: float | None = None,
    stable_s: float | None = None,
    check_path: str | None = AS_BEFORE,
    failure_action: Literal["rollback", "pause"] = "rollback",
    drop_settings: bool = False,
    update_runtimes: bool = False,
    build: Literal["auto", "cluster", "local"] = "auto",
    build_memory_bytes: int | None = None,
    build_secrets: str | Sequence[str] = (),
    no_cache: bool = False,
    progress: ProgressCallback | None = None,
) -> DeployResult:
    """Deploy a directory with a Procfile or stack file as ``swarmctl deploy`` does, and wait until it converges.

    ``replace_existing`` replaces a different application that has the same name. With ``rollback``, nothing is
    uploaded: True restores the previous release, and a string restores the release with that number or version name.
    ``setup`` first provides the databases, variables, migration, and volume that the application lacks.
    The other options and the errors are the same as for ``deploy_stack``.
    """
    path = await _resolve_app_directory(directory, name)
    _check_rollback(rollback, has_other_options=prune or replace_existing or setup or dry_run or ttl_s is not None)
    if update_runtimes and (dry_run or rollback):
        raise InvalidArgument.at("update_runtimes", "cannot be combined with dry_run or rollback")
    options = DeployOptions(
        name=name or "",
        timeout_s=timeout_s,
        watch_s=stable_s,
        drops_settings=drop_settings,
        env_files=to_absolute_paths(env_files),
        allows_unset_variables=allow_unset_variables,
        prune=prune,
        updates_runtimes=update_runtimes,
        resolve_image=resolve_image,
        with_registry_auth=with_registry_auth,
        take_over=replace_existing,
        wait=wait and not dry_run,
    )
    deployment = create_api_deployment(
        client,
        options.with_build(build, build_memory_bytes, build_secrets, no_cache=no_cache),
        progress,
        environment=environment,
        ttl_s=ttl_s,
        check_path=check_path,
        failure_action=failure_action,
    )
    if rollback:
        return await deployment.build_result(await roll_back(deployment, path, "" if rollback is True else rollback))
    call = "deploy_directory(..., setup=True)"
    offer = SetupOffer(is_accepted=setup, commands=DeployCommands(call, call))
    if dry_run:
        file, _ = await load_app_directory(deployment.context, path, deployment.options, offer, is_dry_run=True)
        return await deployment.predict_result(file, offer.planned_steps)
    try:
        result = await deployment.build_result(await deploy_app(deployment, path, offer))
    except SwarmError as error:
        if reminder := offer.format_reminder(has_failed=True):
            error.add_note(reminder)
        raise
    if reminder := offer.format_reminder(has_failed=False):
        deployment.context.output.print_to_stderr(reminder)
    return result
