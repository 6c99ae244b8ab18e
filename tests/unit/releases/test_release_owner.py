"""Which releases belong to an operator whose role has changed."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.dispatcher.core.releases.control import describe_release, start_release
from swarmbus.kit.messages.releases import StartReleaseRequest
from swarmbus.kit.model.releases.records import ReleasePlan, decode_releases
from swarmbus.kit.model.security.users import UserRole
from tests.support.components.user_requests import OPERATOR, build_state


def test_demoted_admin_cannot_read_backup_settings_of_earlier_release() -> None:
    state, plan = build_state(), ReleasePlan(stack="site", backups=b"destination")
    result = start_release(state, StartReleaseRequest(plan=plan), "r1", replace(OPERATOR, role=UserRole.ADMIN), "", 1.0)
    (record,) = decode_releases([result.obj])
    assert describe_release(state, record, None).plan.backups == plan.backups
    assert describe_release(state, record, OPERATOR).plan.backups == b""
