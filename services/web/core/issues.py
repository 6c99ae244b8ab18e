"""Presents the leader's issues as the headline and the issue list of the dashboard and ``swarmctl top``.

Invariant: the headline reports a problem exactly if the list has one. The only issues that don't come from the leader
are the two that it can't report: that there is no leader, and that its list can't be read.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from swarmbus.kit.model.status.health_summary import BAD, DONE, GOOD, RANKS, WAIT, WARN
from swarmbus.kit.model.status.issues import SAFE_MODE_ID, Issue, order_by_cause
from swarmbus.kit.model.status.remedy import host_command, suggest
from swarmbus.kit.model.status.status_text import format_status_message
from swarmbus.kit.model.syntax.flatten import to_json_value
from swarmbus.kit.model.text import format_count, format_names
from swarmbus.spec.json import Json

UNREADABLE_ISSUES = Issue(
    kind="node",
    id="issues",
    name="cluster",
    severity=WARN,
    text="the leader's list of issues cannot be read, so the cluster may have problems that aren't shown",
    **suggest("run ", host_command("supervisor doctor"), " on the leader").fields,
)
UNKNOWN_HEALTH_IDS = frozenset({"leader", UNREADABLE_ISSUES.id, SAFE_MODE_ID})
"""The IDs of the issues during which other issues may be missing."""
_SERVICE_NOUNS = ("service", "job", "system service")
_KINDS = (("service", "services"), ("node", "nodes"), ("volume", "volumes"))


def list_dashboard_issues(issues: Sequence[Issue], state: Json) -> list[Json]:
    """Return the issue list, which starts with the lack of a leader if there is none."""
    if not state["leader"]:
        text = f"the cluster has no leader, and {state['reachable']} of {state['managers']} managers are reachable"
        remedy = suggest("start the managers that are down, or restore the network between them")
        issues = (Issue(kind="node", id="leader", name="cluster", severity=BAD, text=text, **remedy.fields), *issues)
    return format_issues(issues, state)


def format_issues(issues: Sequence[Issue], state: Json) -> list[Json]:
    """Format issues, each root cause before its effects. An issue whose object isn't in ``state`` has no link."""
    kinds = {obj["id"]: kind for kind, name in _KINDS for obj in state[name]}
    return [
        {
            "key": format_issue_key(issue),
            "id": (linked := _find_linked_object(issue, state)),
            "kind": kinds.get(linked, ""),
            "name": issue.name,
            "severity": issue.severity,
            "effect": is_effect,
            "is_backup": issue.kind == "backup",
            "since": issue.since,
            "text": format_status_message(issue.short_text),
            "words": issue.last_log_lines,
            "mend": issue.remedy,
            "commands": to_json_value(issue.commands),
            "rollback_stack": _find_rollback_stack(issue),
        }
        for issue, is_effect in order_by_cause(issues)
    ]


def format_issue_key(issue: Issue) -> str:
    return f"{issue.kind}-{issue.id}"


def _find_rollback_stack(issue: Issue) -> str:
    """Return the stack that the remedy rolls back, or an empty string."""
    for command in issue.commands:
        if (
            command.argv[1:3] in {("stack", "rollback"), ("deploy", "--rollback"), ("deploy", "--to")}
            and len(command.argv) > 3
        ):
            return command.argv[-1]
    return ""


def _find_linked_object(issue: Issue, state: Json) -> str:
    found = []
    if issue.kind == "backup":
        found = [each for each in state["volumes"] if each["backup"] and each["backup"]["job"] == issue.id]
    elif issue.kind == "volume":
        found = [each for each in state["volumes"] if each["name"] == issue.name]
        found.sort(key=lambda each: not each["kept"])
    return str(found[0]["id"]) if found else issue.object_id


def build_headline(state: Json) -> Json:
    """Return the severity of the worst issue, a sentence that counts the affected objects, and facts about the cluster.

    Services, jobs, and system services are counted separately, because the dashboard lists them separately.
    """
    groups = {
        "node": [node for node in state["nodes"] if node["standing"] != DONE],
        **{noun: [each for each in state["services"] if _classify_row(each) == noun] for noun in _SERVICE_NOUNS},
        "volume": state["volumes"],
    }
    if state["needs"]:
        health = min((each["severity"] for each in state["needs"]), key=RANKS.__getitem__)
        text = ", ".join(_describe_issues(state["needs"], groups))
    elif converging := sum(each["standing"] == WAIT for each in groups["service"]):
        health, text = WAIT, f"{format_count(converging, 'service')} {'is' if converging == 1 else 'are'} converging"
    elif releasing := [each["name"] for each in state["stacks"] if each["is_releasing"]]:
        health, text = WAIT, f"a release of {format_names(releasing, 3)} is in progress"
    else:
        health, text = GOOD, describe_healthy_services(groups["service"])
    facts = [
        f"{state['leader']} is the leader" if state["leader"] else "",
        f"{state['reachable']} of {format_count(state['managers'], 'manager')} reachable",
        *(format_count(len(groups[noun]), noun) for noun in ("node", "service")),
        *(format_count(len(groups[noun]), noun) for noun in ("job", "system service") if groups[noun]),
    ]
    return {"standing": health, "text": text[:1].upper() + text[1:], "facts": " · ".join(filter(None, facts))}


def describe_healthy_services(rows: Sequence[Json]) -> str:
    """Describe services without issues. A service that is scaled to 0 doesn't count as healthy."""
    stopped = sum(row["standing"] == DONE for row in rows)
    if not stopped:
        texts = {0: "no services yet", 1: "the service is healthy"}
        return texts.get(len(rows), f"all {len(rows)} services are healthy")
    counts = ((len(rows) - stopped, "healthy"), (stopped, "stopped"))
    return ", ".join(f"{format_count(n, 'service')} {'is' if n == 1 else 'are'} {text}" for n, text in counts if n)


def rate_pages(state: Json) -> Json:
    """Return the worst severity on each page that has an issue, for the navigation."""
    services = state["services"]
    backups = [each["severity"] for each in state["needs"] if each["is_backup"]]
    levels = {
        "": [row["standing"] for row in services if row["system"] or not row["schedule"]],
        "jobs": [row["standing"] for row in services if row["schedule"]],
        "data": [*(row["standing"] for row in state["volumes"]), *backups],
        "nodes": [row["standing"] for row in state["nodes"]],
    }
    return {page: BAD if BAD in found else WARN for page, found in levels.items() if BAD in found or WARN in found}


def _describe_issues(issues: Sequence[Json], groups: dict[str, list[Json]]) -> Iterator[str]:
    """Yield phrases that together cover every issue. An object counts once, with its worst issue."""
    severities = {each["id"]: each["severity"] for each in sorted(issues, key=lambda each: -RANKS[each["severity"]])}
    count = len(severities)
    if severities.pop("leader", ""):
        yield "no leader: tasks keep running, but changes are blocked"
    if severities.pop(UNREADABLE_ISSUES.id, ""):
        yield "the cluster's health is unknown"
    for severity in (BAD, WARN):
        for noun, rows in groups.items():
            found = [row for row in rows if severities.get(row["id"]) == severity]
            for row in found:
                del severities[row["id"]]
            if found and severity == BAD:
                how = "down" if all(row.get("state") == "down" for row in found) else "failing"
                yield f"{len(found)} of {format_count(len(rows), noun)} {'is' if len(found) == 1 else 'are'} {how}"
            elif found:
                yield _format_attention_count(len(found), noun)
    if severities:
        yield _format_attention_count(len(severities), "issue" if len(severities) == count else "other issue")


def _format_attention_count(count: int, noun: str) -> str:
    return f"{format_count(count, noun)} {'needs' if count == 1 else 'need'} attention"


def _classify_row(service: Json) -> str:
    if service["system"]:
        return "system service"
    if service["schedule"]:
        return "job"
    return "service"
