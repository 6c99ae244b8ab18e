"""Serves the dashboard's overview of an application. Its actions are the workflows of ``swarmctl app``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from aiohttp import web

from swarmbus.features.applications.core.domain_names import parse_domain
from swarmbus.features.applications.workflows import domains
from swarmbus.features.applications.workflows.app_info import fetch_app_info
from swarmbus.features.applications.workflows.app_lookup import fetch_app_processes
from swarmbus.features.applications.workflows.domain_status import list_domains
from swarmbus.features.applications.workflows.promotion import promote_app
from swarmbus.features.applications.workflows.settings import restart_app, scale_app
from swarmbus.kit.errors import FailedPrecondition, NotFound, PermissionDenied
from swarmbus.kit.messages.control import CallerInfo
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.syntax.flatten import to_json_value
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.operations.context import CallbackReporter, Context, ProgressReporter
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.rollout.observer import DeploymentObserver
from swarmbus.releases.workflows.stack.options import DeployOptions
from swarmbus.spec.json import BadRequest, JsonObjectReader, read_object_strictly
from swarmbus.web.shell.background_commands import BackgroundCommands, CommandRequest
from swarmbus.web.shell.context import HandlerContext, json_response, read_json_body
from swarmbus.web.shell.web_part import Route

if TYPE_CHECKING:
    from swarmbus.features.applications.workflows.removal import RemovalPlan


class _Action(NamedTuple):
    title: str
    arguments: tuple[str, ...]
    """The equivalent arguments of ``swarmctl app``, without the application."""
    run: Callable[[Deployment, str], Awaitable[object]]
    target: str = ""
    """The application that gets the release, if that is another one."""


class AppHandlers:
    def __init__(self, context: HandlerContext, owner: TaskOwner) -> None:
        self._context = context
        self._commands = BackgroundCommands(owner, context.clock, context.ids, context.running_operations)

    def routes(self) -> tuple[Route, ...]:
        return (
            ("GET", "/ui/apps/{app}", self.get),
            ("GET", "/ui/apps/{app}/removal", self.preview_removal),
            ("POST", "/ui/apps/{app}/removal", self.remove),
            ("POST", "/ui/apps/{app}/{verb}", self.change),
        )

    def _create_workflow_context(self, output: ProgressReporter | None = None) -> Context:
        return Context(self._context.client, output or CallbackReporter(None), self._context.clock)

    async def get(self, request: web.Request) -> web.StreamResponse:
        """Return the output of ``app info --json``, and the last action that the caller may see."""
        self._context.require_write_access(request, "details of an application")
        app, commands = request.match_info["app"], self._commands.list(self._context.require_caller(request))
        operation = next((each for each in commands if app in each["subjects"]), None)
        try:
            info = await fetch_app_info(self._create_workflow_context(), app)
        except NotFound:
            if operation is None:
                raise
            info = None  # The outcome of a removal outlives the application.
        return json_response({"app": to_json_value(info), "operation": operation})

    def _require_operator(self, request: web.Request) -> CallerInfo:
        if (caller := self._context.require_caller(request)).role is UserRole.VIEWER:
            raise PermissionDenied("viewers cannot change applications: ask an operator or an admin")
        return caller

    async def _plan_removal(self, app: str) -> tuple[RemovalPlan, list[str]]:
        from swarmbus.features.applications.workflows import removal  # noqa: PLC0415 - slow to import

        plan = await removal.plan_removal(self._create_workflow_context(), app)
        return plan, list(removal.describe_removal(plan, self._context.clock.wall()))

    async def preview_removal(self, request: web.Request) -> web.StreamResponse:
        """Return the lines that ``app rm`` prints before its prompt, and the data that the user then confirms."""
        self._require_operator(request)
        plan, lines = await self._plan_removal(request.match_info["app"])
        return json_response({"lines": lines, "data": _list_deleted_data(plan)})

    async def remove(self, request: web.Request) -> web.StreamResponse:
        """Start ``app rm``, unless it would delete data that its preview didn't list."""
        from swarmbus.features.applications.workflows.removal import remove_app  # noqa: PLC0415 - slow to import

        app, caller = request.match_info["app"], self._require_operator(request)
        with read_object_strictly(await read_json_body(request)) as body:
            typed, seen = body.get_str("confirm"), body.texts("data")
        if typed != app:
            raise BadRequest(f"the confirmation must be {app}, so nothing was removed")
        plan, lines = await self._plan_removal(app)
        if unseen := [name for name in _list_deleted_data(plan) if name not in seen]:
            raise FailedPrecondition(f"{app} now also has {', '.join(unseen)}, so nothing was removed: start again")

        async def run(output: ProgressReporter) -> str:
            try:
                await remove_app(self._create_workflow_context(output), plan)
            except BaseException:
                output.print_to_stderr("\n".join(lines))  # A second attempt can't describe what is already gone.
                raise
            return "\n".join(lines)

        command = CommandRequest(title=f"Remove {app}", arguments=("app", "rm", app), subjects=(app,))
        return json_response(self._commands.start(caller, command, run), status=202)

    async def change(self, request: web.Request) -> web.StreamResponse:
        """Start an action, which continues even if the user leaves the dashboard."""
        app, caller = request.match_info["app"], self._require_operator(request)
        with read_object_strictly(await read_json_body(request)) as body:
            action = _read_action(request.match_info["verb"], body)
        target = action.target or app
        for name in {app, target}:
            await fetch_app_processes(self._create_workflow_context(), name)

        async def run(output: ProgressReporter) -> str:
            context = self._create_workflow_context(output)
            deployment = Deployment(context, DeployOptions(name=target), DeploymentObserver())
            await action.run(deployment, app)
            for error in deployment.failures.values():
                raise error
            for name in deployment.status.awaiting_promotion:
                output.print_to_stderr(f"warning: the canary of {name} awaits its promotion")
            return f"release {deployment.number} of {target}: {deployment.status.state}" if deployment.number else ""

        arguments = ("app", *action.arguments, "--app", app)
        command = CommandRequest(title=action.title, arguments=arguments, subjects=(app, target))
        return json_response(self._commands.start(caller, command, run), status=202)


def _list_deleted_data(plan: RemovalPlan) -> list[str]:
    return [*(f"database {each.name}" for each in plan.databases), *(f"volume {key.name}" for key in plan.volumes)]


def _read_action(verb: str, body: JsonObjectReader) -> _Action:
    match verb:
        case "restart":
            return _Action("Restart", (verb,), restart_app)
        case "scale":
            process, count = body.get_str("process"), body.get_int("replicas", -1, bits=31)
            if count < 0:
                raise BadRequest("replicas must be 0 or more")
            scale = partial(scale_app, replicas={process: count})
            return _Action(f"Scale {process} to {count}", (verb, f"{process}={count}"), scale)
        case "add-domain":
            host = parse_domain(body.get_str("host"))
            return _Action(f"Add {host}", ("domain", "add", host), partial(_add_domain, host=host))
        case "remove-domain":
            host = parse_domain(body.get_str("host"))
            return _Action(f"Remove {host}", ("domain", "rm", host), partial(domains.remove_domains, hosts=(host,)))
        case "maintenance":
            mode = "on" if body.get_bool("on") else "off"
            return _Action(f"Turn maintenance {mode}", (verb, mode), partial(domains.set_maintenance, on=mode == "on"))
        case "promote":
            if not (target := body.get_str("to")):
                raise BadRequest("name the application that receives the build")
            return _Action(f"Promote to {target}", (verb, "--to", target), partial(promote_app, target=target), target)
        case "share":
            from swarmbus.features.applications.workflows.sharing import share_app  # noqa: PLC0415 - loads the leader's rules

            return _Action("Share with operators", (verb,), share_app)
        case _:
            raise BadRequest(f"unknown action {verb!r}")


async def _add_domain(deployment: Deployment, app: str, host: str) -> None:
    await domains.add_domains(deployment, app, (host,))
    for each in () if deployment.failures else await list_domains(deployment.context, app, awaited=(host,)):
        if each.name == host and each.problem:
            record = "" if each.dns == "ok" else f"; it needs this DNS record: `{each.record}`"
            deployment.context.output.print_to_stderr(f"warning: {host} has no certificate yet: {each.problem}{record}")
