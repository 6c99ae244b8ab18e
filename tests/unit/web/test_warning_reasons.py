"""Every warning in the dashboard's headline has a reason below it, and root causes come first."""

from __future__ import annotations

from typing import Any

from swarmbus.kit.messages.volumes import VolumeProblem
from swarmbus.kit.model.status.issues import Issue
from swarmbus.web.core.issues import build_dashboard_issue_fields
from swarmbus.web.core.storage_view import StorageObjects
from tests.support.sample_cluster import sample_cluster


def list_reasons(state: dict[str, Any], *issues: Issue) -> list[tuple[str, str]]:
    return [(each["name"], each["text"]) for each in build_dashboard_issue_fields(issues, state)["needs"]]


def test_dashboard_shows_reasons_for_failures_before_leader_reports_issues() -> None:
    reasons = list_reasons(sample_cluster(failing=True).dashboard_state())
    assert [name for name, _ in reasons] == ["delta", "report", "shop_db"]
    assert "insufficient memory" in dict(reasons)["report"]


def test_volume_warning_is_listed_only_once() -> None:
    swarm, text = sample_cluster(), "never backed up: data (db.1)"
    swarm.data = StorageObjects(problems=(VolumeProblem(volume="data", node="", what=text),))
    state = swarm.dashboard_state()
    assert (state["verdict"]["text"], list_reasons(state)) == ("1 volume needs attention", [("data", text)])
    assert list_reasons(state, Issue(kind="volume", id="data@", name="data", severity="warn", text=text)) == [
        ("data", text)
    ]


def test_dashboard_lists_missing_leader_as_first_warning_reason() -> None:
    state = {**sample_cluster(failing=True).dashboard_state(), "leader": "", "reachable": 1}
    assert list_reasons(state)[0] == ("cluster", "the cluster has no leader, and 1 of 3 managers are reachable")


def test_root_cause_precedes_its_effects() -> None:
    effect = Issue(kind="service", id="s0", name="shop_web", severity="bad", text="waits", caused_by="node:n1")
    cause = Issue(kind="node", id="n1", name="beta", severity="bad", text="is down")
    found = build_dashboard_issue_fields((effect, cause), sample_cluster().dashboard_state())["needs"]
    assert [(each["name"], each["effect"]) for each in found] == [("beta", False), ("shop_web", True)]
