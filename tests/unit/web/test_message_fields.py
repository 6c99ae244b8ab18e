"""Tests that the web process uses the fields of a message, and its text only for earlier leaders."""

from __future__ import annotations

import pytest

from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.status.remedy import Remedy, suggest, swarmctl
from swarmbus.web.core.issues import format_issues


@pytest.mark.parametrize(
    ("remedy", "stack"),
    [
        (swarmctl("stack rollback", "shop", backticks=False), "shop"),
        (suggest("run `swarmctl stack rollback shop`"), "shop"),
        (suggest("run `swarmctl stack rollback other`"), ""),
        (suggest("the service suggests: `swarmctl stack rollback shop`"), ""),
    ],
)
def test_rollback_link_follows_remedy_of_any_leader(remedy: Remedy, stack: str) -> None:
    issue = Issue(kind="update", id="a", name="shop_web", severity="warn", text="failed", stack="shop", **remedy.fields)
    (row,) = format_issues([issue], {"services": [], "nodes": [], "volumes": []})
    assert row["rollback_stack"] == stack
