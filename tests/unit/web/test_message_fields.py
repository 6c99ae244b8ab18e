"""Tests that the web process uses the fields of a message, and its text only for earlier leaders."""

from __future__ import annotations

import pytest

from swarmbus.kit.errors import Dependents, Details, InvalidArgument
from swarmbus.kit.model.releases.remedies import suggest_rollback
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.status.remedy import Remedy, suggest, swarmctl
from swarmbus.web.core.errors import make_in_use_error, to_http_error
from swarmbus.web.core.issues import format_issues


@pytest.mark.parametrize(
    ("remedy", "stack"),
    [
        (swarmctl("stack rollback", "shop", backticks=False), "shop"),
        (swarmctl("stack rollback --to", "2", "shop"), "shop"),
        (suggest_rollback("shop", is_app=True), "shop"),
        (suggest_rollback("shop", is_app=True, to=2), "shop"),
        (suggest("the service suggests: `swarmctl stack rollback shop`"), ""),
    ],
)
def test_rollback_link_follows_commands_of_remedy(remedy: Remedy, stack: str) -> None:
    issue = Issue(kind="update", id="a", name="shop_web", severity="warn", text="failed", stack="shop", **remedy.fields)
    (row,) = format_issues([issue], {"services": [], "nodes": [], "volumes": []})
    assert row["rollback_stack"] == stack


def test_docker_in_use_errors_ignore_wording_when_details_name_dependents() -> None:
    def build_error(kind: str) -> InvalidArgument:
        dependents = Dependents(target_type=kind, target="x", noun="services", names="a, b")
        return InvalidArgument("reworded", Details(dependents=dependents))

    assert to_http_error(build_error("network"))[1].endswith("network x is in use by service a, b")
    assert str(make_in_use_error("secret", "x", build_error("secret"))).endswith("the following services: a, b")
