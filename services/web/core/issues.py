"""Formats the issues that need attention for the dashboard, each with the object that it links to."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from swarmbus.kit.model.status.display_text import format_status_message
from swarmbus.kit.model.status.health_summary import BAD, RANKS, WARN
from swarmbus.kit.model.status.issues import Issue, order_by_cause
from swarmbus.spec.json import Json
from swarmbus.web.core.cluster_health import format_attention_count


def build_dashboard_issue_fields(issues: Iterable[Issue], state: Json) -> Json:
    """Return the parts of the dashboard state that depend on issues, which can also concern disks and backups."""
    issues = tuple(issues)
    found, verdict = format_issues(issues, state), state["verdict"]
    found = [*format_issues(_explain_managers(issues, state), state), *found]
    found += format_issues(_explain_other_warnings(found, state), state)
    if found and verdict["standing"] not in {BAD, WARN}:
        # Replace the text, because "all services are healthy" would contradict an issue such as 5xx responses.
        severity = min((each["severity"] for each in found), key=RANKS.__getitem__)
        verdict = {**verdict, "standing": severity, "text": format_attention_count(len(found), "issue")}
    return {
        "needs": found,
        "verdict": verdict,
        "certificates": _add_certificate_warnings(issues, state["certificates"]),
    }


def _explain_managers(issues: Sequence[Issue], state: Json) -> Iterator[Issue]:
    """Yield the reason for a headline about the leader or unreachable managers, unless an issue gives it."""
    if not state["leader"]:
        text = f"the cluster has no leader, and {state['reachable']} of {state['managers']} managers are reachable"
        remedy = "start the managers that are down, or restore the network between them"
        yield Issue(kind="node", id="leader", name="cluster", severity=BAD, text=text, remedy=remedy)
        return
    reported = {issue.id for issue in issues if issue.kind == "node"}
    for node in state["nodes"]:
        if node["unreachable"] and node["standing"] != BAD and node["id"] not in reported:
            text = "is a manager that the leader cannot reach"
            yield Issue(kind="node", id=node["id"], name=node["name"], severity=WARN, text=text)


def _explain_other_warnings(found: Sequence[Json], state: Json) -> Iterator[Issue]:
    """Yield a reason for each object that the headline counts and no issue covers.

    The leader reports some problems only after they have lasted a while, and never reports a volume without a backup.
    """
    covered = {each["id"] for each in found}
    volumes = [each for each in state["volumes"] if each["id"] in covered]
    covered |= {each["backup"]["job"] for each in volumes if each["backup"]}
    for node in state["nodes"]:
        if node["standing"] == BAD and node["id"] not in covered:
            text = ": ".join(filter(None, (f"is {node['state']}", node["message"])))
            yield Issue(kind="node", id=node["id"], name=node["name"], severity=BAD, text=text)
    for service in state["services"]:
        if service["standing"] in {BAD, WARN} and service["id"] not in covered:
            name, text = service["name"], service["why"] or f"runs {service['running']} of {service['desired']} tasks"
            remedy = f"run `swarmctl why {name}`"
            yield Issue(
                kind="service", id=service["id"], name=name, severity=service["standing"], text=text, remedy=remedy
            )
    texts = {each["text"] for each in found}
    for number, problem in enumerate(state["data"]):
        if not problem["waits"] and format_status_message(problem["what"]) not in texts:
            name, text = problem["volumes"][0], problem["what"]
            yield Issue(
                kind="volume", id=f"{name}#{number}", name=name, severity=WARN, text=text, remedy=problem["mend"]
            )


def _add_certificate_warnings(issues: Iterable[Issue], health: Json) -> Json:
    """Add expiry warnings from the issues to each certificate's status.

    The dashboard state can't determine expiry itself, because it doesn't include the certificates' contents.
    """
    warnings = {issue.id: {"standing": WARN, "why": issue.text} for issue in issues if issue.kind == "certificate"}
    return {name: {**each, **warnings.get(name.lower(), {})} for name, each in health.items()}


def format_issues(issues: Iterable[Issue], state: Json) -> list[Json]:
    """Format issues for the dashboard, each root cause before its effects.

    An issue whose object isn't in ``state`` has no link.
    """
    found = []
    for issue, is_effect in order_by_cause(tuple(issues)):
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
                "effect": is_effect,
                "since": issue.since,
                "text": format_status_message(
                    issue.text.removeprefix(next(filter(issue.text.startswith, prefixes), ""))
                ),
                "words": issue.last_log_lines,
                "mend": issue.remedy,
            }
        )
    return found


def _find_linked_object(issue: Issue, state: Json) -> tuple[str, str]:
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
