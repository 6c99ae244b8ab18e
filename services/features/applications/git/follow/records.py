"""The stored record of a followed branch. It has the token, so its payload is never returned."""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.dispatcher.core.base.records import RecordKind
from swarmbus.features.applications.core.follow_messages import FollowSettings, FollowState
from swarmbus.features.applications.objects import FOLLOW_KIND
from swarmbus.kit.model.objects import Object, Resource, Service, get_stack_name
from swarmbus.kit.model.retained_objects import is_retained
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.one_off_tasks import is_one_off
from swarmbus.kit.model.workloads.system_tasks import is_system_service
from swarmbus.kit.state.view import StoreView


class Proposal(Value):
    """Settings that replace the current ones once they work, so that a typo never stops deployments."""

    settings: FollowSettings
    expires_at: float
    is_verified: bool = False
    rejection: str = ""


class Attempt(Value):
    number: int = 0
    state: FollowState = FollowState.WAITING
    commit: str = ""
    path: str = ""
    task_id: str = ""
    after_release: int = 0
    """The number of the stack's last release when the attempt started."""
    has_failed_release: bool = False
    retries: int = 0
    finished_at: float = 0.0
    error: str = ""
    output: str = ""


class Follow(Value):
    app: str
    name: str
    """The name of the follower's user, service, and secret. It is partly random, so no operator can take it first."""
    webhook_secret: str
    settings: FollowSettings | None = None
    proposal: Proposal | None = None
    attempt: Attempt = Attempt()
    poll_error: str = ""
    """The first error of consecutive failed polls."""
    failing_since: float = 0.0
    has_app: bool = False
    """Whether the application has existed, so that its absence means that it was removed."""
    is_paused: bool = False

    @property
    def effective_settings(self) -> FollowSettings:
        found = self.settings or (self.proposal.settings if self.proposal else None)
        assert found is not None, "a record without any settings is removed"
        return found

    @property
    def needs_follower(self) -> bool:
        return bool((self.settings and not self.is_paused) or (self.proposal and not self.proposal.rejection))


FOLLOWS: Final = RecordKind(FOLLOW_KIND, "followed branches; see `swarmctl git ls`", Follow)


def list_follows(view: StoreView) -> list[Follow]:
    apps = sorted(filter(None, map(FOLLOWS.get_key, view.resources.values())))
    return [found for app in apps if (found := FOLLOWS.read(view, app)) and (found.settings or found.proposal)]


def list_app_services(view: StoreView, app: str) -> list[Service]:
    own = (each for each in view.services.values() if get_stack_name(each) == app)
    return [x for x in own if not (is_system_service(x.spec) or is_one_off(x.spec) or is_retained(x.spec.annotations))]


def pause_restored_follow(obj: Object, _: float) -> Object:
    """Pause a backup's record, because its access may have been revoked, or a later commit may have destroyed data."""
    if not isinstance(obj, Resource) or not FOLLOWS.get_key(obj):
        return obj
    try:
        follow = msgspec.json.decode(obj.spec.payload, type=Follow)
    except msgspec.DecodeError:
        return obj
    proposal = None if follow.proposal is None else replace(follow.proposal, rejection="the cluster was restored")
    paused = replace(follow, is_paused=True, has_app=False, proposal=proposal)
    return replace(obj, spec=replace(obj.spec, payload=msgspec.json.encode(paused)))
