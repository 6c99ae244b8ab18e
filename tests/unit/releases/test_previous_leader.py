"""Starts releases on a leader of 0.5.0, which doesn't know the plan's field ``drops_protections``."""

from __future__ import annotations

from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from swarmbus.client.releases import Releases
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.releases.records import ReleasePlan
from swarmbus.kit.wire.codec import decode_strict, encode
from tests.support.running import run_async

FIELDS = ReleasePlan.__struct_fields__[: ReleasePlan.__struct_fields__.index("drops_protections")]
PreviousPlan = msgspec.defstruct("PreviousPlan", [(name, object, None) for name in FIELDS])
PreviousRequest = msgspec.defstruct("StartReleaseRequest", [("plan", PreviousPlan)])


def test_release_starts_with_every_field_that_leader_knows() -> None:
    async def create(_, request, _request_id):
        decode_strict(PreviousRequest, encode(request))
        return SimpleNamespace(release=request.plan)

    plan = ReleasePlan(stack="shop", backups=b"settings", follows=3)
    assert run_async(Releases(SimpleNamespace(create=create)).start(replace(plan, drops_protections=True))) == plan


def test_invalid_plan_is_not_sent_again() -> None:
    requests = []

    async def reject(_, request, _request_id):
        requests.append(request)
        raise InvalidArgument.at("StartReleaseRequest.plan.backups", "is too large")

    with pytest.raises(InvalidArgument, match="is too large"):
        run_async(Releases(SimpleNamespace(create=reject)).start(ReleasePlan(stack="shop", backups=b"settings")))
    assert len(requests) == 1
