"""Starts releases on a leader that knows only the plan fields of an earlier version."""

from __future__ import annotations

from types import SimpleNamespace

import msgspec
import pytest

from swarmbus.features.releases.client import Releases
from swarmbus.features.releases.records import HintScope, ReleasePlan, Sharing
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.workloads.app_variables import VariableChanges
from swarmbus.kit.wire.codec import decode_strict, encode
from tests.support.running import run_async

FIELDS_OF_0_3_0 = (
    "stack", "source", "file", "restores", "is_rollback", "steps", "removals", "rotated", "rollback_targets",
    "built", "is_app", "rolls_back", "previous_variables", "timeout_s", "idle_s", "watch_s", "check_path", "quiet",
)  # fmt: skip  # several items per line
OlderPlan = msgspec.defstruct("OlderPlan", [(name, object, None) for name in FIELDS_OF_0_3_0])
OlderRequest = msgspec.defstruct("StartReleaseRequest", [("plan", OlderPlan)])
VALUES_OF_0_4_0 = {
    "follows": 3,
    "is_path_chosen": True,
    "is_detached": True,
    "backups": b"settings",
    "pruned": (("secret", "key"),),
    "public_hosts": {"node": "example.org"},
    "hint_scope": HintScope(has_default_name=True),
}
NEWER_VALUES = VALUES_OF_0_4_0 | {
    "runtimes": {"shop_web": "Python 3.12.4"},
    "undoes": (2,),
    "input_digests": ("digest",),
    "commit": "abc",
    "commit_message": "Fix",
    "commit_path": "web",
    "is_dirty": True,
    "notices": (1,),
    "drops_protections": True,
}
ESSENTIAL_VALUES = {"variables": VariableChanges(values={"A": "1"}), "sharing": Sharing()}
"""A release that omitted one of these would report a change that it didn't make."""


async def create_on_older_leader(_, request):
    return SimpleNamespace(release=decode_strict(OlderRequest, encode(request)).plan)


@pytest.mark.parametrize(
    "field", [each for each in ReleasePlan.__struct_fields__ if each not in {*FIELDS_OF_0_3_0, *ESSENTIAL_VALUES}]
)
def test_release_starts_on_older_leader_when_plan_has_newer_field(field: str) -> None:
    plan = ReleasePlan(stack="shop", check_path="/health", **{field: NEWER_VALUES[field]})
    started = run_async(Releases(SimpleNamespace(create=create_on_older_leader)).start(plan))
    assert (started.stack, started.check_path) == ("shop", "/health")


@pytest.mark.parametrize("field", ESSENTIAL_VALUES)
def test_essential_field_is_not_omitted_for_older_leader(field: str) -> None:
    plan = ReleasePlan(stack="shop", **{field: ESSENTIAL_VALUES[field]})
    with pytest.raises(InvalidArgument, match=field):
        run_async(Releases(SimpleNamespace(create=create_on_older_leader)).start(plan))


def test_leader_of_0_4_0_gets_every_field_that_it_knows() -> None:
    known = [(name, object, None) for name in (*FIELDS_OF_0_3_0, *VALUES_OF_0_4_0)]
    request_type = msgspec.defstruct("StartReleaseRequest", [("plan", msgspec.defstruct("Plan", known))])

    async def create(_, request):
        return SimpleNamespace(release=decode_strict(request_type, encode(request)).plan)

    plan = ReleasePlan(stack="shop", **NEWER_VALUES)
    started = run_async(Releases(SimpleNamespace(create=create)).start(plan))
    assert (started.backups, started.follows) == (b"settings", 3)
    assert run_async(Releases(SimpleNamespace(create=create_on_older_leader)).start(plan)).stack == "shop"


def test_invalid_plan_is_not_sent_again() -> None:
    requests = []

    async def reject(_, request):
        requests.append(request)
        raise InvalidArgument.at("StartReleaseRequest.plan.backups", "is too large")

    with pytest.raises(InvalidArgument, match="is too large"):
        run_async(Releases(SimpleNamespace(create=reject)).start(ReleasePlan(stack="shop", backups=b"settings")))
    assert len(requests) == 1
