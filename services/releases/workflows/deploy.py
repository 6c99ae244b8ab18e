"""The Python API for deployments. docs/reference/python-workflows.md describes the options."""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Literal

from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition, InvalidArgument, SwarmError, get_hints
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.published_addresses import choose_main_address, describe_address
from swarmbus.kit.model.releases.records import PlanAction
from swarmbus.kit.model.releases.verify_settings import parse_check_path
from swarmbus.kit.model.status.progress import Progress
from swarmbus.kit.model.syntax.value_parsing import format_duration
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.app_variables import has_app_process
from swarmbus.operations.context import CallbackReporter, Context, ProgressCallback, Workflow
from swarmbus.operations.images.resolution import ALWAYS, CHANGED, NEVER
from swarmbus.operations.path_arguments import StrPath, to_absolute_paths
from swarmbus.operations.stacks import list_stack_services
from swarmbus.releases.workflows.deploying.deploy_output import format_dangers, format_warnings
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.planning.apply import with_failed_jobs
from swarmbus.releases.workflows.planning.plan import DeploymentPlan
from swarmbus.releases.workflows.planning.planner import plan_stack
from swarmbus.releases.workflows.rollback.rollback_target import deploy_sources, report_rejection
from swarmbus.releases.workflows.rollout.observer import DeploymentObserver
from swarmbus.releases.workflows.stack.options import (
    DeployOptions,
    load_stack,
    parse_failure_action,
    read_stack_file,
)
from swarmbus.spec.stack.file import StackFile
from swarmbus.spec.stack.secret_changes import ObjectDeployStep

AS_BEFORE = "as-before"


class DeployChange(Value):
    """One object that a deployment changes."""

    action: str
    """``create``, ``update``, ``rotate``, or ``remove``."""
    kind: str
    """``service``, ``network``, ``secret``, ``config``, or the type of an object that a feature provides."""
    name: str


class DeployResult(Value):
    """The result of ``deploy_stack`` or ``deploy_directory``."""

    stack: str
    changes: tuple[DeployChange, ...]
    """Empty if the stack was up to date. Backup jobs are not included."""
    services: tuple[Service, ...]
    """The stack's services when the call returned."""
    converged: bool
    """Whether the call waited until all services converged. False with ``wait=False`` or ``dry_run=True``, and if a
    service awaits promotion.
    """
    awaiting_promotion: tuple[str, ...] = ()
    """The names of the services whose canary release is at a manual step, so that their update is not complete."""
    release: int = 0
    """The number of the release. 0 for a dry run, and if the cluster recorded no release."""


class DeployFailed(FailedPrecondition):
    """A service failed to start or doesn't work, or its update was paused or rolled back."""

    failures: Mapping[str, SwarmError]
    """The error of each service that did not converge, by service name."""


@Workflow
async def deploy_stack(
    client: Client,
    files: StrPath | Sequence[StrPath] = (),
    *,
    content: str | None = None,
    name: str | None = None,
    environment: Mapping[str, str] | None = None,
    allow_unset_variables: bool = False,
    env_files: StrPath | Sequence[StrPath] = (),
    profiles: str | Sequence[str] = (),
    prune: bool = False,
    resolve_image: Literal["always", "changed", "never"] = "always",
    with_registry_auth: bool = False,
    ttl_s: float | None = None,
    dry_run: bool = False,
    wait: bool = True,
    timeout_s: float | None = None,
    stable_s: float | None = None,
    check_path: str | None = AS_BEFORE,
    failure_action: Literal["rollback", "pause"] = "pause",
    drop_settings: bool = False,
    update_runtimes: bool = False,
    build: Literal["auto", "cluster", "local"] = "auto",
    build_memory_bytes: int | None = None,
    build_secrets: str | Sequence[str] = (),
    no_cache: bool = False,
    progress: ProgressCallback | None = None,
) -> DeployResult:
    """Deploy Compose files as ``swarmctl stack deploy`` does, and wait until every service has converged.

    Later ``files`` override earlier ones. ``content`` is the text of another Compose file, which overrides them all.
    Variables come from ``environment`` (default: ``os.environ``) and ``env_files``. ``timeout_s`` applies to each
    service. ``stable_s`` is how long tasks must run without crashing (default: 15 seconds). ``check_path`` is requested
    from each HTTP port, unless it is None. It defaults to the path of the last deployment, and "default" resets it.
    ``failure_action`` selects whether the leader rolls back a failed release. ``update_runtimes`` bundles the newest
    patch release of each runtime. ``build`` selects where images are built, and ``build_secrets`` implies the cluster.

    Raises DeployFailed if a service fails or rolls back, DeadlineExceeded after ``timeout_s``, InvalidArgument for an
    invalid file or option, and Conflict if another client changes a service during the deployment.
    """
    if update_runtimes and dry_run:
        raise InvalidArgument.at("update_runtimes", "cannot be combined with dry_run")
    options = DeployOptions(
        name=name or "",
        timeout_s=timeout_s,
        watch_s=stable_s,
        drops_settings=drop_settings,
        allows_unset_variables=allow_unset_variables,
        env_files=to_absolute_paths(env_files),
        profiles=(profiles,) if isinstance(profiles, str) else tuple(profiles),
        prune=prune,
        updates_runtimes=update_runtimes,
        resolve_image=resolve_image,
        with_registry_auth=with_registry_auth,
        wait=wait and not dry_run,
    )
    inline = [] if content is None else [(str(Path.cwd() / "<content>"), content)]
    deployment = create_api_deployment(
        client,
        options.with_build(build, build_memory_bytes, build_secrets, no_cache=no_cache),
        progress,
        environment=environment,
        ttl_s=ttl_s,
        check_path=check_path,
        failure_action=failure_action,
    )
    async with report_rejection(deployment, "" if dry_run else options.name):
        sources = [await asyncio.to_thread(read_stack_file, str(path)) for path in to_absolute_paths(files)] + inline
    if not sources:
        raise InvalidArgument.at("files", "must name a stack file", hint="pass a path, or the file's text as content")
    if not dry_run:
        return await deployment.build_result(await deploy_sources(deployment, sources))
    return await deployment.predict_result(await load_stack(deployment.context, sources, deployment.options))


def _check_resolve_mode(mode: str) -> str:
    if mode not in {ALWAYS, CHANGED, NEVER}:
        raise InvalidArgument.at("resolve_image", f"must be {ALWAYS}, {CHANGED}, or {NEVER}", str(mode))
    return mode


class _ProgressObserver(DeploymentObserver):
    def __init__(self, reporter: CallbackReporter) -> None:
        self._reporter = reporter

    def make_progress_callback(self, name: str) -> Callable[[Progress], None]:
        def report_progress(step: Progress) -> None:
            reasons = dict.fromkeys(filter(None, (step.message, *(slot.reason for slot in step.slots))))
            self._reporter.print_to_stderr(
                "; ".join((f"{step.name}: {step.done} of {step.desired} tasks, {step.stage}", *reasons))
            )

        return report_progress


class ApiDeployment(Deployment):
    """A deployment whose outcome is a result or an exception of the Python API."""

    async def build_result(self, plan: DeploymentPlan) -> DeployResult:
        """Return the result, or raise the error if a service did not converge."""
        for line in (*format_warnings(self.status), *format_dangers(self.status)):
            self.context.output.print_to_stderr(line)
        if errors := list(self.failures.values()):
            if isinstance(errors[0], DeadlineExceeded):
                raise errors[0]
            failed = DeployFailed(f"failed to deploy stack {plan.stack!r}: {'; '.join(map(str, errors))}")
            failed.failures = self.failures
            failed.__notes__ = [*get_hints(error) for error in errors]
            raise failed
        steps = [(each.verb, each.noun, each.name) for each in (*plan.provided, *plan.payloads)]
        steps += [(step.verb.value, "service", step.name) for step in plan.steps]
        changes = tuple(
            DeployChange(action=verb, kind=kind, name=name) for verb, kind, name in steps if verb != PlanAction.LEAVE
        )
        services = await list_stack_services(self.context, plan.stack)
        site = choose_main_address(plan.stack, self.status.addresses)
        if site is not None and site.problem and has_app_process(services):
            self.context.output.print_to_stderr(f"warning: {describe_address(site, plan.stack, is_ready=True)}")
        awaiting = self.status.awaiting_promotion
        is_converged = self.options.wait and not awaiting
        return DeployResult(
            stack=plan.stack,
            changes=changes,
            services=services,
            converged=is_converged,
            awaiting_promotion=awaiting,
            release=self.number,
        )

    async def predict_result(self, file: StackFile, setup: Sequence[ObjectDeployStep] = ()) -> DeployResult:
        """Return the changes that a deployment would make, after the steps in ``setup``."""
        _, plan = await plan_stack(self.context, file, self.options)
        plan = replace(plan, provided=(*setup, *plan.provided))
        return await self.build_result(await with_failed_jobs(self.context, plan))


def create_api_deployment(
    client: Client,
    options: DeployOptions,
    progress: ProgressCallback | None,
    *,
    environment: Mapping[str, str] | None,
    ttl_s: float | None,
    check_path: str | None,
    failure_action: str,
) -> ApiDeployment:
    """Return a deployment whose options include the API's other arguments. Raises InvalidArgument."""
    for option, seconds in ("ttl_s", ttl_s), ("timeout_s", options.timeout_s), ("stable_s", options.watch_s):
        if seconds is not None and not 0 <= seconds < math.inf:
            raise InvalidArgument.at(option, "must be a finite number of seconds, and not negative", str(seconds))
    options = replace(
        options,
        environment=dict(os.environ if environment is None else environment),
        ttl=None if ttl_s is None else format_duration(ttl_s),
        check_path=None if check_path == AS_BEFORE else parse_check_path(check_path, "check_path"),
        rolls_back=parse_failure_action(failure_action, "failure_action"),
        resolve_image=_check_resolve_mode(options.resolve_image),
    )
    reporter = CallbackReporter(progress)
    return ApiDeployment(Context(client, reporter), options, _ProgressObserver(reporter))
