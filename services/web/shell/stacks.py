"""Serves the dashboard's releases, and runs its stack operations by calling ``swarmctl``.

A preview returns ``follows`` and ``running``, which identify the state that it is based on. A change that repeats them
is rejected if that state is out of date.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Sequence
from typing import Final

import msgspec
from aiohttp import web

from swarmbus.kit.errors import Conflict, FailedPrecondition, PermissionDenied
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.actors import format_actor
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.changes import list_changes
from swarmbus.kit.model.releases.records import (
    Release,
    ReleaseState,
    check_is_latest,
    find_current_release,
    find_last_applied_release,
    get_latest_number,
)
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.syntax.image_names import format_image, is_in_builtin_registry
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.app_variables import has_app_process
from swarmbus.kit.model.workloads.one_off_tasks import is_one_off
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.releases.core.editable_file import (
    describe_unreadable,
    find_defaulted_variables,
    list_replaced_variables,
    set_images,
)
from swarmbus.releases.workflows.deploying.stack_removal import describe_stack_removal
from swarmbus.releases.workflows.planning import change_text
from swarmbus.releases.workflows.rollback import rollback_choices
from swarmbus.spec.json import BadRequest, Json
from swarmbus.web.shell.commands import validate_name
from swarmbus.web.shell.context import HandlerContext, json_response, read_json_body
from swarmbus.web.shell.leader_reads import read_from_leader
from swarmbus.web.shell.role_queue import RoleQueue
from swarmbus.web.shell.web_part import Route

_OUTCOMES: Final = {
    ReleaseState.SUCCEEDED: ("good", "succeeded"),
    ReleaseState.SUPERSEDED: ("done", "was superseded by another change before it was verified"),
    ReleaseState.FAILED: ("bad", "failed, and some of its changes remain"),
    ReleaseState.ROLLED_BACK: ("bad", "failed and was rolled back"),
}
"""The icon of each final state, and the text that follows "Release N"."""


class _StackRequest(Value):
    stack: str = ""
    prune: bool = False
    drop_settings: bool = False
    follows: int | None = None
    running: str | None = None

    @property
    def flags(self) -> tuple[str, ...]:
        flags = {
            "--prune": self.prune,
            "--drop-settings": self.drop_settings,
            f"--follows={self.follows}": self.follows is not None,
        }
        return tuple(flag for flag, is_set in flags.items() if is_set)


class _DeployRequest(_StackRequest):
    file: str = ""
    keep_images: bool = False
    """Whether a service keeps its digest if the file doesn't change its tag."""
    replaces: bool = False
    """Whether the user knows that the stack exists."""

    @property
    def arguments(self) -> tuple[str, ...]:
        images = ("--resolve-image=changed",) if self.keep_images else ()
        return ("--no-environment", "--compose-file", "-", *self.flags, *images, self.stack)


class _RollbackRequest(_StackRequest):
    to: int | None = None
    """None for the rollback that the command chooses."""
    restore_volumes: bool = False

    @property
    def arguments(self) -> tuple[str, ...]:
        target = () if self.to is None else (f"--to={self.to}",)
        return (*target, *self.flags, *(("--restore-volumes",) if self.restore_volumes else ()), self.stack)


async def _parse_request[RequestT: _StackRequest](request: web.Request, kind: type[RequestT]) -> RequestT:
    body = await read_json_body(request)
    try:
        parsed = msgspec.convert({key: body[key] for key in kind.__struct_fields__ if key in body}, kind)
    except msgspec.ValidationError as error:
        raise BadRequest(f"the request is not valid: {error}") from None
    validate_name(parsed.stack, "stack")
    return parsed


def _check_follows(wanted: _StackRequest, history: Sequence[Release]) -> None:
    try:
        check_is_latest(wanted.follows, history)
    except Conflict as error:  # The response to a Conflict has Docker's fixed text, which doesn't name the cause.
        raise FailedPrecondition(error.message) from None


def _describe_state(state: ReleaseState) -> Json:
    standing, outcome = ("wait", f"is {state}…") if state.is_active else _OUTCOMES[state]
    return {
        "state": state,
        "standing": standing,
        "outcome": outcome,
        "may_have_errors": state is ReleaseState.ROLLING_BACK or standing in {"bad", "done"},
        "is_undone": state is ReleaseState.ROLLED_BACK,
    }


def _describe_existing(services: Sequence[Service]) -> str:
    return "" if not services else "application" if has_app_process(services) else "stack"


def _hash_versions(services: Sequence[Service]) -> str:
    versions = sorted((each.id, each.spec_version, each.spec.task.container.image) for each in services)
    return hashlib.sha256(msgspec.msgpack.encode(versions)).hexdigest()


class StackHandlers:
    def __init__(self, context: HandlerContext, owner: TaskOwner) -> None:
        self._context = context
        self._owner = owner
        self._parsing = RoleQueue("stack files to read")

    def routes(self) -> tuple[Route, ...]:
        return (
            ("GET", "/ui/releases/{ref}", self.list_releases),
            ("GET", "/ui/releases/{ref}/{number:[0-9]{1,9}}", self.get_release),
            ("GET", "/ui/releases/{ref}/{number:[0-9]{1,9}}/file", self.get_editable_file),
            ("GET", "/ui/releases/{ref}/{number:[0-9]{1,9}}/build", self.get_build_log),
            ("GET", "/ui/releases/{ref}/targets", self.list_rollback_targets),
            ("GET", "/ui/releases/{ref}/failure", self.get_undoable_failure),
            ("POST", "/ui/stack/rollback-options", self.list_rollback_options),
            ("POST", "/ui/stack/plan-rollback", self.preview_rollback),
            ("POST", "/ui/stack/rollback", self.roll_back),
            ("POST", "/ui/stack/plan", self.preview_deploy),
            ("POST", "/ui/stack/deploy", self.deploy),
            ("POST", "/ui/stack/plan-remove", self.preview_removal),
            ("POST", "/ui/stack/remove", self.remove),
        )

    async def list_releases(self, request: web.Request) -> web.StreamResponse:
        """Return a stack's releases, newest first."""
        self._context.require_write_access(request, "releases of a stack")
        client, stack = self._context.client, request.match_info["ref"]
        history = await read_from_leader(client.releases.list(stack))
        history = await client.releases.list(stack, stale=True) if history is None else history
        names = {node.id: node.name for node in await client.nodes.list(stale=True)}
        code, last = find_current_release(history), find_last_applied_release(history)
        may_read_builds = self._context.require_caller(request).role is not UserRole.VIEWER
        rows = [
            {
                "id": each.id,
                "number": each.number,
                "at": each.started_at,
                "by": format_actor(each.by, names, each.account),
                "source": each.source,
                "commit_message": "" if each.is_partial else each.commit_message,
                **_describe_state(each.state),
                "failed_services": each.failed_services,
                "has_build": may_read_builds
                and not each.is_partial
                and any(map(is_in_builtin_registry, each.images.values())),
                "is_current": each is last,
                "has_current_file": each is code,
                "summary": change_text.summarize_changes(changes, stack),
                "changes": [change_text.describe_change(change, stack) for change in changes or ()],
                "images": {name: format_image(image) for name, image in each.images.items() if image},
            }
            for each, changes in zip(history, list_changes(history), strict=True)
        ]
        return json_response(rows[::-1])

    async def list_rollback_targets(self, request: web.Request) -> web.StreamResponse:
        self._require_operator(request)
        history = await self._context.client.releases.list(request.match_info["ref"])
        return json_response({"numbers": await rollback_choices.list_rollback_targets(self._context.client, history)})

    async def get_undoable_failure(self, request: web.Request) -> web.StreamResponse:
        self._require_operator(request)
        history = await self._context.client.releases.list(request.match_info["ref"])
        return json_response({"number": await rollback_choices.find_undoable_failure(self._context.client, history)})

    async def list_rollback_options(self, request: web.Request) -> web.StreamResponse:
        self._require_operator(request)
        wanted, client = await self._parse_rollback(request), self._context.client
        return json_response(await rollback_choices.list_rollback_options(client, wanted.stack, str(wanted.to or "")))

    async def get_release(self, request: web.Request) -> web.StreamResponse:
        """Return a release's errors and stack file. The leader omits what the user may not read."""
        self._context.require_write_access(request, "releases of a stack")
        reply = await self._context.client.releases.get(request.match_info["ref"], int(request.match_info["number"]))
        assert reply.plan is not None, "a release that is read by its number has a plan"
        errors = ["\n".join((each.message, *each.notes)) for each in reply.errors] + list(reply.warnings)
        return json_response({"errors": errors, "file": reply.plan.file})

    async def get_build_log(self, request: web.Request) -> web.StreamResponse:
        """Return the build log of a release or, for the number 0, that of a failed build. It is empty if none exists."""
        self._context.require_write_access(request, "releases of a stack")
        releases, stack = self._context.client.releases, request.match_info["ref"]
        number = int(request.match_info["number"])
        release = next((each for each in await releases.list(stack) if each.number == number), None)
        text = await releases.read_build_log(stack, release) if release or not number else ""
        return json_response({"text": text})

    async def get_editable_file(self, request: web.Request) -> web.StreamResponse:
        """Return a release's stack file with the running images or, with ``?images=recorded``, with its own."""
        self._context.require_write_access(request, "releases of a stack")
        stack = request.match_info["ref"]
        reply = await self._context.client.releases.get(stack, int(request.match_info["number"]))
        assert reply.plan is not None, "a release that is read by its number has a plan"
        specs = reply.plan.specs
        if request.query.get("images") != "recorded":
            specs |= {each.name: each.spec for each in await self._list_services(stack)}
        by_key = {name.removeprefix(f"{stack}_"): spec for name, spec in specs.items()}
        caller = self._context.require_caller(request)
        file, unset = await self._parsing.run_in_thread(caller, set_images, reply.plan.file, by_key)
        replaced = await self._parsing.run_in_thread(caller, list_replaced_variables, reply.plan.file, file, by_key)
        problem = await self._parsing.run_in_thread(caller, describe_unreadable, file) if unset else ""
        return json_response(
            {
                "file": file,
                "has_new_images": file != reply.plan.file,
                "replaced_variables": replaced,
                "unset_images": unset,
                "problem": problem,
                "built": reply.plan.built,
                "untrusted_author": reply.untrusted_author,
            }
        )

    async def preview_deploy(self, request: web.Request) -> web.StreamResponse:
        """Return the changes that deploying a file would make, without applying them."""
        wanted = await _parse_request(request, _DeployRequest)
        preview = await self._preview(request, wanted, ("plan", *wanted.arguments), wanted.file)
        caller = self._context.require_caller(request)
        defaults = await self._parsing.run_in_thread(caller, find_defaulted_variables, wanted.file)
        return json_response({**preview, "defaults": defaults})

    async def deploy(self, request: web.Request) -> web.StreamResponse:
        """Deploy a stack file, and return when its services are changed. Its release then shows the outcome."""
        wanted = await _parse_request(request, _DeployRequest)
        self._context.require_write_access(request)
        if not wanted.replaces and (noun := _describe_existing(await self._list_services(wanted.stack))):
            raise FailedPrecondition(
                f"{noun} {wanted.stack} already exists: choose another name, or preview the changes and confirm them"
            )
        # A local build would run as the node's user, without a sandbox.
        return await self._start_release(request, wanted, ("deploy", "--build=cluster", *wanted.arguments), wanted.file)

    async def preview_rollback(self, request: web.Request) -> web.StreamResponse:
        """Return the changes and the warnings of a rollback, without applying it."""
        wanted = await self._parse_rollback(request)
        return json_response(await self._preview(request, wanted, ("rollback", "--dry-run", *wanted.arguments)))

    async def roll_back(self, request: web.Request) -> web.StreamResponse:
        """Start a previewed rollback. Its release then shows the outcome."""
        wanted = await self._parse_rollback(request)
        if wanted.follows is None or wanted.running is None:
            raise BadRequest("a rollback requires the fields follows and running from its preview")
        return await self._start_release(request, wanted, ("rollback", *wanted.arguments))

    async def preview_removal(self, request: web.Request) -> web.StreamResponse:
        """Return the objects that ``stack rm`` would remove and keep."""
        self._require_operator(request)
        stack = (await _parse_request(request, _StackRequest)).stack
        running = _hash_versions(await self._list_services(stack))
        effects = await describe_stack_removal(Context(self._context.client, CallbackReporter(None)), stack)
        return json_response({**effects._asdict(), "running": running})

    async def remove(self, request: web.Request) -> web.StreamResponse:
        """Remove a stack and its objects."""
        wanted = await _parse_request(request, _StackRequest)
        await self._check_running(wanted)
        arguments = ("stack", "rm", wanted.stack)
        return await asyncio.shield(self._owner.spawn("remove", self._context.run_command(request, arguments)))

    def _require_operator(self, request: web.Request) -> None:
        if self._context.require_caller(request).role is UserRole.VIEWER:
            raise PermissionDenied("viewers cannot change stacks: ask an operator or an admin")

    async def _parse_rollback(self, request: web.Request) -> _RollbackRequest:
        self._context.require_write_access(request)
        wanted = await _parse_request(request, _RollbackRequest)
        if wanted.to is None:
            return wanted
        if not 0 < wanted.to < 10**9:
            raise BadRequest("the request field to must be the number of a release")
        # The command would read the number of a release that no longer exists as an image's tag.
        await self._context.client.releases.get(wanted.stack, wanted.to)
        return wanted

    async def _preview(
        self, request: web.Request, wanted: _StackRequest, command: tuple[str, ...], file: str = ""
    ) -> Json:
        self._context.require_write_access(request)
        # Read the state first, so that a change during the preview makes the preview out of date.
        history = await self._context.client.releases.list(wanted.stack)
        services = await self._list_services(wanted.stack)
        _check_follows(wanted, history)
        context, arguments = self._context, ("stack", *command, "--for-dashboard")
        output = await context.commands.run(context.client, context.require_caller(request), arguments, file)
        notes, _, result = output.rpartition("\n")
        preview = msgspec.json.decode(result, type=change_text.Preview)
        images = [
            {
                "service": each.service.removeprefix(f"{wanted.stack}_"),
                "text": change_text.format_image_change(each.old, each.new),
                "earlier_release": change_text.find_earlier_release(each, history),
            }
            for each in preview.images
        ]
        return {
            "notes": notes.splitlines(),
            "lines": preview.lines,
            "images": images,
            "has_changes": preview.has_changes,
            # A name without a value takes it from the environment of swarmctl, and this command has none.
            "dropped_variables": [name for name in preview.removed_variables if name in file],
            "existing": _describe_existing(services),
            "follows": get_latest_number(history),
            "running": _hash_versions(services),
        }

    async def _start_release(
        self, request: web.Request, wanted: _StackRequest, command: tuple[str, ...], file: str = ""
    ) -> web.StreamResponse:
        """Run a command that starts a release. It completes even if the user leaves the dashboard."""
        self._context.require_write_access(request)
        if wanted.follows is not None:
            _check_follows(wanted, await self._context.client.releases.list(wanted.stack))
        await self._check_running(wanted)
        running = self._context.run_command(request, ("stack", *command, "--detach"), file)
        return await asyncio.shield(self._owner.spawn(command[0], running))

    async def _check_running(self, wanted: _StackRequest) -> None:
        if wanted.running is not None and wanted.running != _hash_versions(await self._list_services(wanted.stack)):
            raise FailedPrecondition(
                f"a service of stack {wanted.stack} has changed since the preview: preview the changes again"
            )

    async def _list_services(self, stack: str) -> list[Service]:
        services = await self._context.client.services.list(Filters(labels={STACK_LABEL: stack}))
        return [each for each in services if not is_one_off(each.spec)]
