"""Serves the methods of followed branches, and keeps each record's follower running."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import find_cluster
from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.permissions.users import find_user
from swarmbus.dispatcher.shell.requests import RequestProcessor
from swarmbus.features.applications.core import follow_messages as messages
from swarmbus.features.applications.git.follow import decisions, provisioning
from swarmbus.features.applications.git.follow.records import FOLLOWS, Follow, Proposal, list_app_services, list_follows
from swarmbus.features.applications.git.follow.settings import merge_settings
from swarmbus.features.applications.git.follow.status import Contact, Contacts, build_status
from swarmbus.kit.bus.api import Context
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, NotFound, PermissionDenied, SwarmError
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.releases.records import Release, decode_releases, get_release_stack
from swarmbus.kit.model.security.users import UserRole, parse_caller_name
from swarmbus.kit.model.stacks import matches_any_stack
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.syntax.image_names import is_stack_name
from swarmbus.kit.state.transaction import Op, build_remove_op, build_write_op

PROPOSAL_S: Final = 900.0


class FollowLeader:
    def __init__(self, requests: RequestProcessor, contacts: Contacts) -> None:
        self._requests = requests
        self._state = requests.state
        self._contacts = contacts

    async def follow(self, context: Context, request: messages.FollowRequest) -> Empty:
        ids, app = self._requests.runtime.ids, request.stack
        if not is_stack_name(app):
            raise InvalidArgument.at("APP", "is not a valid name", app)
        settings_id = request.settings_id or ids.new("request")
        name = f"git-{app[:40].lower().replace('_', '-')}-{ids.generate_secret('follower', 3).hex()}"
        new = Follow(app=app, name=name, webhook_secret=ids.generate_secret("webhook", 24).hex())

        def propose() -> Follow:
            old = FOLLOWS.read(self._state, app) or new
            settings = merge_settings(old.settings, request, settings_id)
            provisioning.check_cluster(self._state, old, settings.webhook_host)
            return replace(old, proposal=Proposal(settings=settings, expires_at=self._requests.now() + PROPOSAL_S))

        await self._change(context, app, propose)
        return Empty()

    async def unfollow(self, context: Context, request: messages.UnfollowRequest) -> Empty:
        def withdraw() -> Follow | None:
            old = self._find(request.stack)
            if old.proposal and old.proposal.settings.id == request.settings_id:
                return replace(old, proposal=None) if old.settings else None
            for each in () if request.settings_id or request.force else self._list_releases(old.app, old.name):
                if each.state.is_active:
                    raise FailedPrecondition(
                        f"cannot unfollow {old.app} while the follower's release {each.number} is {each.state}: try "
                        "again when it has finished, or use --force, which can leave it partly applied"
                    )
            return old if request.settings_id else None

        await self._change(context, request.stack, withdraw)
        return Empty()

    async def retry(self, context: Context, request: messages.RetryFollowRequest) -> Empty:
        await self._change(context, request.stack, lambda: decisions.request_retry(self._find(request.stack)))
        return Empty()

    async def report(self, context: Context, report: messages.FollowerReport) -> messages.FollowerWork:
        await self._requests.readable(stale=False, remaining_s=context.remaining_s)
        state, now = self._state, self._requests.now()

        def find_own() -> Follow:
            follow, task = self._find(report.stack), state.tasks.get(TaskId(report.task_id))
            service = state.find_service_by_name(follow.name)
            is_current = task and service and (task.service_id, task.slot) == (service.id, 1)
            is_running = task and task.desired_state <= TaskState.RUNNING
            if parse_caller_name(context.caller.addr) != follow.name or not (is_current and is_running):
                raise PermissionDenied(f"only the current follower of {report.stack} can report its polls")
            return follow

        def apply() -> Follow:
            return decisions.apply_report(find_own(), report, self._list_releases(report.stack), now)

        if apply() != find_own():
            await self._change(context, report.stack, apply)
        follow = find_own()
        if report.poll is not None:
            contact = self._contacts.setdefault(follow.name, Contact(now))
            contact.poll, contact.polled_at = report.poll, now - report.poll_age_s
        return decisions.assign_work(follow, report.task_id)

    async def list_follows(self, context: Context, request: messages.ListFollowsRequest) -> messages.FollowList:
        await self._requests.readable(stale=request.stale, remaining_s=context.remaining_s)
        user, now = find_user(self._state, context.caller.addr), self._requests.now()
        named = (each for each in list_follows(self._state) if request.stack in {"", each.app})
        found = [each for each in named if not (user and user.stacks) or matches_any_stack(each.app, user.stacks)]
        reply = messages.FollowList(follows=tuple(build_status(each, self._contacts, now) for each in found))
        if not (request.stack and found) or (user and user.role is UserRole.VIEWER):
            return reply
        settings, proposal = found[0].settings, found[0].proposal
        reply = replace(reply, settings_id=settings.id if settings else "", output=found[0].attempt.output)
        reply = replace(reply, webhook_secret="" if user else found[0].webhook_secret)
        if proposal is None:
            return reply
        is_waiting = proposal.is_verified and not provisioning.is_app_shared(self._state, request.stack)
        return replace(reply, proposal_id=proposal.settings.id, rejection=proposal.rejection, needs_sharing=is_waiting)

    async def reconcile(self) -> bool:
        """Return whether work remains. Each write is planned from the current state, as requests run in between."""
        state, requests = self._state, self._requests
        for app in [each.app for each in list_follows(state)]:
            if follow := FOLLOWS.read(state, app):
                is_verified = follow.proposal is not None and follow.proposal.is_verified
                advanced = decisions.advance_follow(
                    follow,
                    requests.now(),
                    has_app=bool(list_app_services(state, app)),
                    is_shared=is_verified and provisioning.is_app_shared(state, app),
                    is_releasing=any(each.state.is_active for each in self._list_releases(app)),
                )
                await requests.commit(self._build_writes(app, advanced), "git follow")
            await self._provision(app)
        needed = {each.name for each in list_follows(state) if each.needs_follower}
        for name in self._contacts.keys() - needed:
            del self._contacts[name]
        for op in (removals := provisioning.plan_removals(state, needed)):
            await requests.commit((op,), "git follow")
        return bool(removals or list_follows(state))

    async def _provision(self, app: str) -> None:
        requests, now = self._requests, self._requests.now()
        if (follow := FOLLOWS.read(self._state, app)) is None or not follow.needs_follower:
            return
        contact = self._contacts.setdefault(follow.name, Contact(now))
        is_busy = follow.attempt.state is messages.FollowState.DEPLOYING and not contact.is_silent(now)
        try:
            ops = provisioning.plan_follower(self._state, follow, requests.runtime.ids, now, is_busy=is_busy)
            await requests.commit(ops, "git follow")
            contact.problem = ""
        except SwarmError as error:
            contact.problem = f"cannot run the follower: {error}"

    def _find(self, app: str) -> Follow:
        if (follow := FOLLOWS.read(self._state, app)) is None:
            raise NotFound(f"application {app!r} follows no branch: see `swarmctl git ls`")
        return follow

    def _list_releases(self, app: str, author: str = "") -> list[Release]:
        own = (each for each in self._state.resources.values() if get_release_stack(each) == app)
        return [x.release for x in decode_releases(own) if not author or (x.author and x.author.name == author)]

    async def _change(self, context: Context, app: str, change: Callable[[], Follow | None]) -> None:
        def evaluate() -> RequestResult:
            return RequestResult(ops=tuple(self._build_writes(app, change())), obj=find_cluster(self._state, ""))

        await self._requests.change(context, evaluate)

    def _build_writes(self, app: str, follow: Follow | None) -> Sequence[Op]:
        """A record is removed together with its user, so that the access is revoked when ``unfollow`` returns."""
        state, old = self._state, FOLLOWS.read(self._state, app)
        if follow == old:
            return ()
        if follow is not None:
            return [build_write_op(x) for x in FOLLOWS.build(state, app, follow)]
        user = state.resources.get(provisioning.get_user_id(old.name)) if old else None
        return [build_remove_op(each) for each in (FOLLOWS.find(state, app), user) if each is not None]
