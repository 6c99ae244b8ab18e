"""Formats the issues that need attention for the dashboard, each with the object that it links to."""

from __future__ import annotations

from collections.abc import Iterable

from swarmbus.kit.model.status.display_text import format_status_message
from swarmbus.kit.model.status.health_summary import BAD, WARN, format_count
from swarmbus.kit.model.status.issues import Need
from swarmbus.spec.json import Json


def build_dashboard_issue_fields(issues: Iterable[Need], state: Json) -> Json:
    """Return the parts of the dashboard state that depend on issues, which can also concern disks and backups."""
    issues = tuple(issues)
    found, verdict = format_issues(issues, state), state["verdict"]
    if found and verdict["standing"] not in {BAD, WARN}:
        summary = f"{format_count(len(found), 'issue')} {'needs' if len(found) == 1 else 'need'} attention"
        verdict = {**verdict, "standing": found[0]["severity"], "text": f"{verdict['text']}, {summary}"}
    return {
        "needs": found,
        "verdict": verdict,
        "certificates": _add_certificate_warnings(issues, state["certificates"]),
    }


def _add_certificate_warnings(issues: Iterable[Need], health: Json) -> Json:
    """Add expiry warnings from the issues to each certificate's status.

    The dashboard state can't determine expiry itself, because it doesn't include the certificates' contents.
    """
    warnings = {issue.id: {"standing": WARN, "why": issue.text} for issue in issues if issue.kind == "certificate"}
    return {name: {**each, **warnings.get(name.lower(), {})} for name, each in health.items()}


def format_issues(issues: Iterable[Need], state: Json) -> list[Json]:
    """Format issues for the dashboard. An issue whose object isn't in ``state`` has no link."""
    found = []
    for issue in issues:
        kind, obj = _find_linked_object(issue, state)
        # Remove the object's name from the start of the text, because the dashboard shows the name next to it.
        prefixes = (f"{noun} {issue.name}{colon} " for noun in ("service", "node") for colon in ("", ":"))
        found.append(
            {
                "key": f"{issue.kind}-{issue.id}",
                "kind": kind,
                "id": obj,
                "name": issue.name,
                "severity": issue.severity,
                "since": issue.since,
                "text": format_status_message(
                    issue.text.removeprefix(next(filter(issue.text.startswith, prefixes), ""))
                ),
                "words": issue.words,
                "mend": issue.mend,
            }
        )
    return found


def _find_linked_object(issue: Need, state: Json) -> tuple[str, str]:
    """Return the kind and ID of the object that an issue links to."""
    # For a port or disk issue, the part of the ID before the colon is the ID of its service or node.
    first = issue.id.partition(":")[0]
    by_id = {obj["id"]: kind for kind, name in _KINDS for obj in state[name]}
    if issue.kind == "certificate":
        first = next((each["id"] for each in state["services"] if each["certificate"].lower() == issue.id), first)
    if issue.kind == "backup":
        saved = (each for each in state["volumes"] if each["backup"] and each["backup"]["job"] == issue.id)
        first = next((each["id"] for each in saved), first)
    if issue.kind == "volume":
        named = (each for each in state["volumes"] if each["name"] == issue.name)
        first = next((each["id"] for each in sorted(named, key=lambda each: not each["kept"])), first)
    return by_id.get(first, ""), first


_KINDS = (("service", "services"), ("node", "nodes"), ("volume", "volumes"))
